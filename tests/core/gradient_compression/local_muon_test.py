"""`muloco` against the Muon of optax, and in the programs of users."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from ..mesh_nodes import programs


def final_weights(program, num_steps):
    return jax.device_get(jax.tree.leaves(program.weights(program.train(range(num_steps))[0])))


@pytest.mark.release
def test_with_a_rate_of_1_a_program_gives_what_it_gave_with_the_muon_of_optax():
    mesh, clip = programs.make_mesh(2, 2), optax.clip_by_global_norm(0.1)
    muon = optax.contrib.muon(1e-2, weight_decay=0.1, adam_weight_decay=0.1, consistent_rms=0.2)
    ours = gossamer.muloco(1e-2, weight_decay=0.1, rate=1)
    expected = programs.plain(optax.chain(clip, muon), mesh, dense=True, spec=("fsdp",))
    found = programs.plain(optax.chain(clip, ours), mesh, spec=("fsdp",))
    # Newton-Schulz multiplies the rounding of a gradient of low rank by up to 3.4^5 = 500.
    chex.assert_trees_all_close(final_weights(found, 3), final_weights(expected, 3), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("weight_decay", [0.1, optax.constant_schedule(0.1)])
def test_four_learners_decay_half_as_fast_as_dense_training(weight_decay):
    optimizer = gossamer.muloco(1e-2, weight_decay=weight_decay, rate=15)

    def step(carry, gradient):
        updates, state = optimizer.update(gradient, carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    def train(weights):
        return jax.lax.scan(step, (weights, optimizer.init(weights)), jnp.zeros((1000, 3)))[0][0]

    found = jax.jit(jax.vmap(train, axis_name="learner"))(jnp.ones((4, 3)))
    np.testing.assert_allclose(
        found, (1 - 1e-3 / 2) ** 1000, rtol=0.01
    )  # the momentum lags a little


@pytest.mark.release
@pytest.mark.parametrize(
    ("build", "sizes", "kind", "overlap"),
    [
        (programs.linen, (2, 2), "Auto", True),
        (programs.with_nnx, (2, 2, 2), "Explicit", False),
        (programs.equinox, (4, 2), "Auto", True),
    ],
)
def test_programs_learn_with_a_hundredth_of_the_bytes(build, sizes, kind, overlap):
    program = build(gossamer.muloco(1e-2, overlap=overlap), programs.make_mesh(*sizes, kind=kind))
    traffic = program.traffic()
    assert 100 < traffic.dense_bytes / traffic.num_bytes < 106
    _, history = program.train(range(60))
    assert history[-1]["loss"] < history[0]["loss"] / 2


@pytest.mark.release
@pytest.mark.parametrize("overlap", [False, True])
def test_sharded_nodes_move_as_simulated_learners_do(overlap):
    mesh, draw = programs.make_mesh(2, 4), np.random.default_rng(0).normal
    shapes = {"kernel": (32, 64), "odd": (9, 15), "bias": (5,), "scalar": ()}
    gradients = {name: draw(size=(2, *shape)).astype("f4") for name, shape in shapes.items()}
    start = {name: np.zeros(shape, "f4") for name, shape in shapes.items()}
    optimizer = gossamer.muloco(0.1, rate=20, overlap=overlap)

    def train(optimizer, weights, state, rows):
        gradient = jax.tree.map(lambda x: x.mean(axis=0), rows)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state

    on_nodes = gossamer.across_nodes(optimizer, mesh)
    sharded = jax.jit(gossamer.per_node(lambda w, s, x: train(on_nodes, w, s, x), mesh, batch="x"))
    simulated = jax.jit(jax.vmap(lambda *x: train(optimizer, *x), axis_name="learner"))
    found = start, on_nodes.init(start)
    expected = gossamer.replicate((start, optimizer.init(start)), 2)
    for _ in range(120):
        found = jax.block_until_ready(sharded(*found, gradients))
        expected = simulated(*expected, jax.tree.map(lambda x: x[:, None], gradients))
    # Blocks and pieces follow the shards, so they differ by a part of one round in forty, and by
    # the last rounding: half a level of AdamW's 0.9 in a round, times the momentum's 5.
    for name, mean in gossamer.average(expected[0]).items():
        np.testing.assert_allclose(found[0][name], mean, rtol=0.04, atol=0.9 / 7 / 2 * 5)


@pytest.mark.release
def test_with_local_metrics_only_every_fourteenth_step_sends_a_message():
    program = programs.plain(gossamer.muloco(1e-2), programs.make_mesh(2, 1), local_metrics=True)
    assert program.traffic().num_messages == pytest.approx(1 / 14)


@pytest.mark.release
@pytest.mark.parametrize(("engine", "overlap"), [("shard_map", False), ("pmap", True)])
def test_learners_on_devices_are_the_simulated_ones(engine, overlap):
    build = optax.inject_hyperparams(gossamer.muloco, static_args="rate")
    optimizer = build(0.1, rate=15, overlap=overlap)
    weights = {"kernel": np.ones((8, 16), "f4"), "bias": np.ones(16, "f4")}
    draw = np.random.default_rng(0).normal
    gradients = jax.tree.map(lambda x: draw(size=(4, 4, *x.shape)).astype("f4"), weights)

    def step(carry, gradient):
        updates, state = optimizer.update(gradient, carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    def train(engine):
        run = gossamer.parallelize(lambda *x: jax.lax.scan(step, *x)[0], 4, engine=engine)
        return run(gossamer.replicate((weights, optimizer.init(weights)), 4), gradients)[0]

    chex.assert_trees_all_close(train(engine), train("vmap"), atol=1e-5)


@pytest.mark.parametrize(
    ("options", "error", "match"),
    [
        ({"rate": 0.5}, ValueError, "`rate` must be at least 1"),
        ({"rate": {"kernel": 10}}, TypeError, "`rate` must be one number"),
        ({"outer_momentum": 1.0}, ValueError, "`outer_momentum` must be"),
        ({"matrix_axes": lambda name, shape: False}, TypeError, "got False for kernel"),
    ],
)
def test_bad_options_are_refused(options, error, match):
    with pytest.raises(error, match=match):
        jax.eval_shape(gossamer.muloco(0.1, **options).init, {"kernel": np.ones((8, 8), "f4")})


@pytest.mark.slow
def test_a_balanced_first_step_is_dense_muons_for_matrices_and_half_longer_for_vectors():
    draw = np.random.default_rng(0).normal
    weights = {"kernel": draw(size=(1, 8, 16)).astype("f4"), "bias": np.ones((1, 16), "f4")}

    def first_step(**options):
        optimizer = gossamer.muloco(1e-2, weight_decay=0, nesterov=False, **options)
        step = gossamer.parallelize(lambda x: optimizer.update(x, optimizer.init(x), x)[0], 1)
        return step(weights)

    dense = first_step(rate=1)
    expected = dense | {"bias": 1.5 * dense["bias"]}
    chex.assert_trees_all_close(first_step(balanced=True), expected, atol=1e-6)
