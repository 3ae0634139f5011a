"""Meshes of several machines, whose devices are stand-ins, and the choice of the slow axis."""

import dataclasses
import itertools
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.mesh_nodes import meshes


@dataclasses.dataclass(frozen=True)
class Gpu:
    id: int
    process_index: int
    slice_index: int
    platform: str = "gpu"
    device_kind: str = "NVIDIA H100"
    core_count: int = 132


def pretend(monkeypatch, machines):
    """Lets JAX list one GPU, with a process of its own, on each of these machines."""
    gpus, cpus = [Gpu(i, i, machine) for i, machine in enumerate(machines)], jax.devices()
    monkeypatch.setattr(jax, "devices", lambda backend=None: cpus if backend else gpus)


@dataclasses.dataclass(frozen=True)
class Tpu:
    id: int
    process_index: int
    slice_index: int
    coords: tuple[int, int, int]
    device_kind: str
    platform: str = "tpu"
    core_on_chip: int = 0
    num_cores: int = 1


def pretend_slices(monkeypatch, number, sides, kind="TPU v5 lite"):
    """Lets JAX list slices of TPUs, with four chips to a process."""
    chips = enumerate(itertools.product(range(number), np.ndindex(sides[::-1])))
    tpus = [Tpu(i, i // 4, index, place[::-1], kind) for i, (index, place) in chips]
    monkeypatch.setattr(jax, "devices", lambda: tpus)


def read(mesh, attribute):
    return np.vectorize(lambda device: getattr(device, attribute))(mesh.devices)


@pytest.mark.parametrize(("shape", "machines"), [((2, 4), [0, 1]), ((4, 2), [0, 0, 1, 1])])
def test_no_node_reaches_over_two_machines(monkeypatch, shape, machines):
    pretend(monkeypatch, [0, 1] * 4)
    mesh = gossamer.make_mesh(shape, ("x", "data"))
    assert [{gpu.slice_index for gpu in node} for node in mesh.devices] == [{x} for x in machines]
    assert meshes.find_slow_axis(mesh) == "x"
    assert meshes.find_slow_axis(jax.sharding.Mesh(mesh.devices.T, ("data", "y"))) == "y"


@pytest.mark.parametrize("shape", [(1, 8), (2, 2), (2,), (-1, 4)])
def test_shapes_that_do_not_fit_the_machines_are_refused(monkeypatch, shape):
    pretend(monkeypatch, [0, 1] * 4)
    with pytest.raises(ValueError, match="`axis_shapes` must"):
        gossamer.make_mesh(shape, ("data", "fsdp"))


@pytest.mark.parametrize(
    ("shape", "machines"),
    [
        ((2, 4), [[0, 0, 1, 1], [2, 2, 3, 3]]),
        ((2, 2, 2), [[[0, 0], [1, 1]], [[2, 2], [3, 3]]]),
        ((2, 1, 4), [[[0, 0, 1, 1]], [[2, 2, 3, 3]]]),
    ],
)
def test_a_node_takes_several_whole_machines(monkeypatch, shape, machines):
    pretend(monkeypatch, [0, 1, 2, 3] * 2)
    mesh = gossamer.make_mesh(shape, ("replica", "data", "tensor")[: len(shape)])
    assert read(mesh, "slice_index").tolist() == machines
    assert len(set(mesh.devices.flat)) == 8
    assert meshes.find_slow_axis(mesh) == "replica"


def test_an_inner_axis_that_would_pass_for_the_slow_one_is_named(monkeypatch):
    pretend(monkeypatch, [0, 1, 2, 3] * 2)
    with pytest.warns(UserWarning, match="Pass 'site' to `across_nodes`"):
        gossamer.make_mesh((2, 4), ("site", "data"))


def test_machines_may_be_unequal_but_no_two_nodes_share_one_and_a_part(monkeypatch):
    pretend(monkeypatch, [0, 0, 1, 1, 1, 1])
    mesh = gossamer.make_mesh((3, 2), ("data", "fsdp"))
    assert read(mesh, "slice_index").tolist() == [[0, 0], [1, 1], [1, 1]]
    pretend(monkeypatch, [0, 1, 2] * 2)
    with pytest.raises(ValueError, match=r"got \(2, 3\) for 3 machines"):
        gossamer.make_mesh((2, 3), ("data", "fsdp"))


@pytest.mark.parametrize(
    ("kind", "sides", "shape"),
    [
        ("TPU v5 lite", (4, 4, 1), (1, 8, 2)),
        ("TPU v5 lite", (4, 4, 1), (1, 16, 1)),
        ("TPU v5 lite", (4, 4, 1), (2, 4, 2)),
        ("TPU v5 lite", (16, 16, 1), (1, 64, 4)),
        ("TPU v4", (2, 2, 4), (4, 2, 2)),
    ],
)
def test_each_of_two_slices_is_laid_out_as_jax_lays_out_one(monkeypatch, kind, sides, shape):
    names = ("data", "fsdp", "tensor")
    pretend_slices(monkeypatch, 2, sides, kind)
    size = len(jax.devices()) // 2
    first = read(jax.make_mesh(shape, names, devices=jax.devices()[:size]), "id")
    mesh = gossamer.make_mesh((2 * shape[0], *shape[1:]), names)
    np.testing.assert_array_equal(read(mesh, "id"), np.concatenate([first, first + size]))


def test_hosts_of_a_slice_are_not_left_out_in_silence(monkeypatch):
    pretend_slices(monkeypatch, 1, (4, 4, 1))
    assert gossamer.make_mesh((2, 8), ("data", "fsdp")).size == 16
    with pytest.warns(UserWarning, match="leaves 2 of 4 processes .* the product 16"):
        gossamer.make_mesh((2, 4), ("data", "fsdp"))


def test_one_machine_takes_its_devices_or_simulates_them(monkeypatch):
    expected = jax.make_mesh((2, 4), ("data", "fsdp"), (jax.sharding.AxisType.Auto,) * 2)
    assert gossamer.make_mesh((2, 4), ("data", "fsdp")) == expected
    with pytest.raises(ValueError, match="JAX_NUM_CPU_DEVICES=16"):
        gossamer.make_mesh((16,), ("data",))
    pretend(monkeypatch, [0])
    with pytest.warns(UserWarning, match="simulated on the CPU"):
        assert gossamer.make_mesh((2, 4), ("data", "fsdp")) == expected


@pytest.mark.release
def test_a_new_process_needs_no_setting():
    code = "import gossamer; print(gossamer.make_mesh((2, 3), ('a', 'b')).size)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "6\n"


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("axes", "of_optimizer", "of_across_nodes"),
    [
        (("x", "data"), "learner", "learner"),
        (("x", "y"), "y", "learner"),
        (("x", "y"), "learner", "y"),
    ],
)
def test_the_slow_axis_is_named_once_or_not_at_all(axes, of_optimizer, of_across_nodes):
    mesh, weights = gossamer.make_mesh((1, 4), axes), np.ones((64, 64), "f4")
    sparse = gossamer.sparse_sgd(0.1, axis_name=of_optimizer)
    optimizer = gossamer.across_nodes(sparse, mesh, of_across_nodes)

    def step(state, rows):
        return optimizer.update(jax.grad(lambda w: jnp.mean(rows @ w))(weights), state)

    step = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
    traffic = gossamer.measure_traffic(step, optimizer.init(weights), weights, mesh=mesh)
    assert traffic.dense_bytes == 1.5 * weights.nbytes  # of four nodes
    assert 0 < traffic.num_bytes < traffic.dense_bytes / 50
