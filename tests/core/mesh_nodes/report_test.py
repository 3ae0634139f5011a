"""The report on a step's traffic, against counts by hand and against dense programs."""

import functools

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.mesh_nodes import Traffic

from ...logs import logs
from . import programs, small_steps
from .programs import make_mesh


def test_only_what_leaves_a_node_counts():
    mesh = make_mesh(2, 4)
    array = jax.device_put(
        np.ones((2, 4, 100), "f4"), jax.NamedSharding(mesh, jax.P("learner", "fsdp"))
    )
    across, inside = (
        gossamer.measure_traffic(jax.jit(lambda x, axis=axis: x.sum(axis)), array, mesh=mesh)
        for axis in (0, 1)
    )
    assert isinstance(across, Traffic)
    assert (across.num_bytes, across.num_messages, across.dense_bytes) == (4 * 400, 1, None)
    assert "this is dense training" in str(across)
    assert (inside.num_bytes, inside.num_messages) == (0, 0)


@pytest.mark.release
def test_dense_bytes_are_those_of_the_dense_program():
    mesh = make_mesh(4, 1)
    dense = programs.plain(optax.adam(0.1), mesh, dense=True).traffic()
    # The dense start is no part of a long training's steps.
    sparse = programs.plain(gossamer.scalecom(128, warmup_steps=5), mesh).traffic()
    assert dense.num_bytes == sparse.dense_bytes + 1.5 * 4  # and the loss
    assert sparse.num_bytes == 1.5 * (5 * 2 * 256 * 256 / 128 + 4 * 256 + 4)
    assert str(sparse).splitlines()[1:] == [
        "dense training: 787,968 bytes, 85.4 times as many",
        "       1,536  bias: sent whole",
    ]


@pytest.mark.release
def test_arrays_that_miss_their_rate_are_named():
    optimizer = gossamer.sparse_adamw(0.1, rate=1000, compressor=gossamer.power_sgd())
    misses = programs.plain(optimizer, make_mesh(2, 1)).traffic().misses
    assert [(miss.name, miss.reason) for miss in misses] == [
        ("out", "reaches a rate of 128, not 1000"),
        ("table", "reaches a rate of 128, not 1000"),
        ("bias", "sent whole"),
    ]


@pytest.mark.slow
def test_residuals_that_the_users_shardings_gather_are_named():
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(gossamer.sparse_adamw(0.1), mesh)
    program = programs.plain(gossamer.sparse_adamw(0.1), mesh)
    step = gossamer.per_node(functools.partial(programs.plain_step, optimizer), mesh, batch=2)
    step = jax.jit(step, out_shardings=jax.NamedSharding(mesh, jax.P()))
    with pytest.warns(UserWarning, match="its `out_shardings` gather .*residual/out"):
        traffic = program._replace(step=step).traffic()
    assert "why so many: `out_shardings` give each node" in str(traffic)
    assert traffic.num_bytes > traffic.dense_bytes
    assert "residual/out" in traffic.misses[0].name
    assert traffic.misses[0].reason.startswith("gathered from all nodes")


@pytest.mark.slow
def test_steps_that_are_not_those_of_the_training_are_refused():
    with pytest.raises(TypeError, match="`step` must be compiled"):
        gossamer.measure_traffic(np.sum, np.ones(2), mesh=make_mesh(2, 1))
    with pytest.raises(
        ValueError, match="must run on the 2 devices of `mesh`, got a program for 1"
    ):
        gossamer.measure_traffic(jax.jit(lambda x: x + 1), np.ones(2), mesh=make_mesh(2, 1))


@pytest.mark.release
def test_a_step_of_equinox_is_counted():
    traffic = programs.equinox(gossamer.sparse_adamw(0.1, rate=128), make_mesh(2, 1)).traffic()
    assert traffic.dense_bytes == 4 * 2 * (256 * 256 + 256)
    assert traffic.num_bytes == 5 * 2 * 256 * 256 / 128 + 4 * 2 * 256 + 4


@pytest.mark.slow
@pytest.mark.parametrize("keeps_pmean", [False, True])
def test_a_step_of_pmap_is_counted_and_a_forgotten_pmean_named(keeps_pmean):
    optimizer, weights = gossamer.sparse_sgd(0.1, rate=128), np.ones((64, 64), np.float32)

    def step(gradient, state, averages):
        return optimizer.update(jax.lax.pmean(gradient, "learner") if averages else gradient, state)

    mapped = jax.pmap(step, "learner", static_broadcasted_argnums=2)
    arguments = gossamer.replicate((weights, optimizer.init(weights)), 4)
    traffic = gossamer.measure_traffic(mapped, *arguments, keeps_pmean)
    assert traffic.dense_bytes == 1.5 * weights.nbytes
    assert traffic.num_bytes == 1.5 * (5 * weights.size / 128 + keeps_pmean * weights.nbytes)
    assert ("most is sent by the all-reduce of 16,384 bytes" in str(traffic)) == keeps_pmean


@pytest.mark.release
def test_messages_outside_the_optimizer_are_named():
    mesh = make_mesh(2, 1)
    program = programs.plain(gossamer.sparse_adamw(0.1), mesh)

    def step(weights, state, tokens):
        large = jax.nn.one_hot(tokens, 1000)  # [16, 5, 1000]
        gather = functools.partial(jax.lax.all_gather, axis_name="learner", tiled=True)
        on_nodes = jax.shard_map(gather, in_specs=jax.P("learner"), out_specs=jax.P("learner"))
        return program.step(weights, state, tokens), on_nodes(large)

    (cause,) = program._replace(step=jax.jit(step)).traffic().causes
    assert "outside the optimizer, most by the all-gather of 320,000 bytes" in cause


@pytest.mark.slow
def test_a_result_that_the_program_drops_is_not_listed():
    def step(tx, params, state, other, rows):
        return *small_steps.update(tx, params, state, rows)[:2], rows.mean(0)

    training = small_steps.Training(gossamer.local_steps(small_steps.SGD, 4), step)
    assert [miss.name for miss in training.traffic().misses] == ["result/2"]
    with_result = training.step
    training.step = jax.jit(lambda *arguments: with_result(*arguments)[:2])
    assert not training.traffic().misses


@pytest.mark.release
def test_machines_of_several_nodes_get_a_notice_and_a_count_of_their_own(monkeypatch):
    for module in "meshes", "report":
        name = f"gossamer.core.mesh_nodes.{module}.number_machines"
        monkeypatch.setattr(name, lambda devices: np.array([x.id // 2 for x in devices]))
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:4]), ("data",))
    monkeypatch.setattr(small_steps, "make_mesh", lambda *_, kind: mesh)
    with logs(match=r"4 nodes .* 2 machines.*\(2, 2\), \('learner', 'data'\)"):
        training = small_steps.Training(gossamer.diloco(0.1, inner="adamw"))
    traffic = training.traffic()
    # Two nodes each send half of their codes across, and then half of the means cross once.
    assert traffic.machine_bytes == pytest.approx(traffic.dense_machine_bytes * 1.5 * 34 / 256 / 14)
    assert "in dense training 70.3 times as many" in str(traffic)
