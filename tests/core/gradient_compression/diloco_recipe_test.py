"""`diloco` against a loop over workers that run the optimizers of optax."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from ..mesh_nodes import programs

DRAW = np.random.default_rng(0).normal
SHAPES = {"up": (3, 16, 32), "down": (3, 32, 16), "gain": (3, 16)}  # three scanned layers
START = {name: DRAW(0, 0.2, shape).astype("f4") for name, shape in SHAPES.items()}
BATCHES = DRAW(size=(10, 64, 16)).astype("f4")
PERIOD, RATE, DECAY, EPS = 3, 0.01, 0.5, 1e-3


def loss(params, batch):
    def layer(x, w):
        return x + jnp.tanh(x * w["gain"][None] @ w["up"]) @ w["down"], None

    return jnp.mean(jax.lax.scan(layer, batch, params)[0] ** 2)


def by_loop(inner):
    """The loss, the synchronized weights and the workers' mean after each step."""
    momentum, matrix_scale, other_scale = {
        "muon": (0.6, 1.0, 3.0),
        "adamw": (0.7, 0.5, 2.0),
        "adamw_fine_tuning": (0.3, 1.0, 1.0),
    }[inner]
    of_matrix = optax.nadam(RATE * matrix_scale, 0.9**6, eps=EPS)
    if inner == "muon":
        of_matrix = optax.contrib.muon(RATE * matrix_scale, beta=0.9, consistent_rms=0.2)
    kinds = {2: of_matrix, 1: optax.nadam(RATE * other_scale, 0.9**6, eps=EPS)}
    of_layer = optax.partition(kinds, lambda tree: jax.tree.map(jnp.ndim, tree))
    outer = optax.sgd(1.0, momentum, nesterov=True)

    @jax.jit
    def local_step(params, state, batch):
        value, gradient = jax.value_and_grad(loss)(params, batch)
        updates, state = jax.vmap(of_layer.update)(gradient, state, params)
        kept = 1 - RATE * DECAY * (1 - momentum) / 2**0.5
        return jax.tree.map(lambda x, u: kept * x + u, params, updates), state, value

    anchor, outer_state = START, outer.init(START)
    own, states = [START] * 2, [jax.vmap(of_layer.init)(START)] * 2
    for number, batch in enumerate(BATCHES, 1):
        own, states, values = zip(*map(local_step, own, states, np.split(batch, 2)), strict=True)
        mean = jax.tree.map(lambda a, b: (a + b) / 2, *own)
        if number % PERIOD == 0:
            moves, outer_state = outer.update(optax.tree.sub(anchor, mean), outer_state)
            mean = anchor = optax.apply_updates(anchor, moves)
            own = [anchor] * 2
        yield np.mean(values), anchor, mean


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize("inner", ["muon", "adamw", "adamw_fine_tuning"])
@pytest.mark.parametrize("local_batch", [False, True])
def test_nodes_train_as_a_loop_over_workers_does(inner, local_batch, caplog):
    mesh = programs.make_mesh(2, 2)
    options = {"inner": inner, "sync_every": PERIOD, "bits": 32, "eps": EPS}
    tx = gossamer.across_nodes(gossamer.diloco(RATE, weight_decay=DECAY, **options), mesh)

    def step(params, state, batch):
        value, gradient = jax.value_and_grad(loss)(params, batch)
        updates, state = tx.update(gradient, state, params)
        return optax.apply_updates(params, updates), state, value

    step = jax.jit(gossamer.per_node(step, mesh, batch="batch", local_batch=local_batch))
    params = jax.device_put(START, jax.NamedSharding(mesh, jax.P(None, "fsdp")))
    state = tx.init(params)
    for batch, expected in zip(BATCHES, by_loop(inner), strict=True):
        params, state, value = step(params, state, batch)
        found = jax.device_get((value, params, gossamer.mean_model(params, state)))
        # Ten steps of 0.01, in which Newton-Schulz multiplies a rounding by up to 500.
        chex.assert_trees_all_close(found, jax.device_get(expected), atol=1e-5)
    assert "mean_model" not in caplog.text


def test_fine_tuning_steps_are_those_of_adamw_for_matrices_and_vectors_alike():
    tx = gossamer.diloco(RATE, eps=EPS, weight_decay=0, nesterov=False, inner="adamw_fine_tuning")
    gradient = jax.jit(jax.grad(loss))(START, BATCHES[0])
    replicas = gossamer.replicate((gradient, tx.init(START), START), 2)
    updates, _ = jax.jit(jax.vmap(tx.update, axis_name="learner"))(*replicas)
    dense = optax.adam(RATE, eps=EPS)
    expected, _ = dense.update(gradient, dense.init(START))
    # The two bias corrections, 1 - 0.999 in float32 among them, are rounded differently.
    chex.assert_trees_all_close(gossamer.average(updates), expected, rtol=1e-4)


@pytest.mark.release
@pytest.mark.parametrize(
    ("build", "sizes", "kind"),
    [
        (programs.linen, (2, 2), "Auto"),
        (programs.with_nnx, (2, 2, 2), "Explicit"),
        (programs.equinox, (4, 2), "Auto"),
        (lambda *x: programs.plain(*x, dtype=jnp.bfloat16), (2, 2), "Auto"),
    ],
)
def test_programs_learn_with_a_hundredth_of_the_bytes(build, sizes, kind):
    program = build(gossamer.diloco(1e-2), programs.make_mesh(*sizes, kind=kind))
    traffic = program.traffic()
    element_bytes = jax.tree.leaves(program.weights(program.state))[0].dtype.itemsize
    assert 100 < traffic.dense_bytes / traffic.num_bytes * 4 / element_bytes < 106
    _, history = program.train(range(60))
    assert history[-1]["loss"] < history[0]["loss"] / 2


@pytest.mark.slow
def test_with_overlap_each_step_synchronizes_one_chunk_under_pmap():
    options = {"inner": "adamw_fine_tuning", "outer_momentum": 0.0, "weight_decay": 0.0}
    optimizer = gossamer.diloco(1.0, sync_every=4, bits=32, overlap=True, **options)

    @functools.partial(jax.pmap, axis_name="learner")
    def step(weights, state):
        updates, state = optimizer.update(jnp.zeros(8), state, weights)
        return weights + updates, state

    weights, state = step(*gossamer.replicate((jnp.zeros(8), optimizer.init(jnp.zeros(8))), 2))
    apart = np.float32([[1] * 8, [3] * 8])  # as if local steps had moved the replicas
    weights, state = step(weights + apart, state)
    np.testing.assert_array_equal(weights, np.where([0, 0, 1, 1, 0, 0, 0, 0], 2, apart))
    for _ in range(3):
        weights, state = step(weights, state)
    np.testing.assert_array_equal(weights, np.full((2, 8), 2))


def test_all_engines_agree_with_injected_hyperparameters():
    build = optax.inject_hyperparams(gossamer.diloco, static_args=("sync_every", "bits"))
    optimizer = build(RATE, sync_every=2, bits=32, eps=EPS)

    def step(carry, batch):
        updates, state = optimizer.update(jax.grad(loss)(carry[0], batch), carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    def train(engine):
        run = gossamer.parallelize(lambda *x: jax.lax.scan(step, *x)[0][0], 2, engine=engine)
        first = gossamer.replicate((START, optimizer.init(START)), 2)
        return jax.device_get(run(first, BATCHES.reshape(2, 5, 64, 16)))

    chex.assert_trees_all_close(*map(train, ["vmap", "shard_map", "pmap"]), atol=1e-5)


@pytest.mark.parametrize(
    ("options", "error", "match"),
    [
        ({"inner": optax.sgd(0.1)}, ValueError, "local_steps"),
        ({"sync_every": 0}, ValueError, "`sync_every` must be at least 1"),
        ({"sync_every": 2.5}, TypeError, "`sync_every` must be a Python integer"),
        ({"bits": 8}, ValueError, "`bits` must be 4"),
        ({"outer_momentum": 1}, ValueError, "`outer_momentum` must be"),
        ({"axis_name": None}, ValueError, "for a single replica"),
    ],
)
def test_bad_options_are_refused(options, error, match):
    with pytest.raises(error, match=match):
        gossamer.diloco(0.1, **options)
