"""The README's first program, and the edits that a new user makes first."""

import re
from pathlib import Path

import jax
import numpy as np
import optax
import pytest

import gossamer

from ..logs import logs, logs_nothing

README = Path(__file__).parents[2] / "README.md"
GRADIENT = "jax.grad(loss)(params, x, y)"


def start(old="", new=""):
    """Runs the program, with one edit, up to its loop; returns its names and a step's arguments."""
    program = re.findall(r"```python\n(.*?)```", README.read_text("utf-8"), re.DOTALL)[0]
    assert old in program
    names = {}
    exec(program.replace(old, new).partition("\nfor ")[0], names)
    return names, (names["replicas"], names["x"][:256], names["y"][:256])


@pytest.mark.release
@pytest.mark.checkout
def test_each_replica_starts_on_its_device_and_the_step_compiles_once():
    names, (replicas, *batch) = start()
    for array in jax.tree.leaves(replicas):
        assert [len(shard.data) for shard in array.addressable_shards] == [1] * 8
    with logs_nothing():
        for _ in range(3):
            replicas = names["step"](replicas, *batch)
    assert names["step"]._cache_size() == 1


@pytest.mark.release
@pytest.mark.checkout
def test_without_gossip_the_log_names_the_hosts():
    names, arguments = start("tx = gossamer.dpsgd(", "# ")
    with logs(match="nothing over the mesh axis 'host'"):
        names["step"].trace(*arguments)


@pytest.mark.release
@pytest.mark.checkout
def test_a_leftover_pmean_is_blamed_and_not_the_gossip_inside_a_site():
    names, arguments = start(GRADIENT, f'jax.lax.pmean({GRADIENT}, ("site", "host"))')
    traffic = gossamer.measure_traffic(
        names["step"], *arguments, mesh=names["mesh"], axis_name="site"
    )
    (cause,) = traffic.causes
    assert re.search("all-reduce .* Do not average the gradients", cause)


@pytest.mark.slow
@pytest.mark.parametrize("has_pmean", [False, True])
def test_a_leftover_pmean_is_named_beside_gossip_on_the_same_axis(has_pmean):
    optimizer = gossamer.dpsgd(optax.sgd(0.1), gossamer.topology.ring(4))

    def step(weights):
        gradient = jax.lax.pmean(weights**2, "learner") if has_pmean else weights**2
        return optimizer.update(gradient, optimizer.init(weights), weights)[0]

    traffic = gossamer.measure_traffic(jax.pmap(step, "learner"), np.ones((4, 4096), np.float32))
    assert traffic.causes[0].startswith("gossip sends")
    assert ("Do not average the gradients" in str(traffic)) == has_pmean


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("kind", [jax.sharding.AxisType.Auto, jax.sharding.AxisType.Explicit])
@pytest.mark.parametrize(("axis_name", "count"), [("learner", 8), ("site", 2)])
def test_a_mesh_gives_the_values_of_its_number_of_replicas(kind, axis_name, count):
    mesh = gossamer.make_mesh((2, 4), ("site", "host"), (kind, kind))
    tree = {"weights": np.arange(6.0, dtype=np.float32), "step": 3, "key": jax.random.key(0)}
    found = gossamer.replicate(tree, mesh, axis_name=axis_name)
    for name, expected in gossamer.replicate(tree, count).items():
        read = jax.random.key_data if name == "key" else np.asarray
        np.testing.assert_array_equal(read(found[name]), read(expected))
        assert found[name].sharding.shard_shape(expected.shape) == (1, *expected.shape[1:])


@pytest.mark.slow
def test_a_replica_keeps_its_sharding_and_a_wrong_axis_is_refused():
    mesh = gossamer.make_mesh((2, 4), ("site", "fsdp"))
    weights = jax.device_put(np.ones((8, 3), np.float32), jax.NamedSharding(mesh, jax.P("fsdp")))
    replicas = gossamer.replicate(weights, mesh, axis_name="site")
    assert replicas.sharding.shard_shape(replicas.shape) == (1, 2, 3)
    with pytest.raises(ValueError, match="`axis_name` must name axes of the mesh"):
        gossamer.replicate(weights, mesh, axis_name="host")
