"""What the report tells of a step: its differences from the unchanged one, and its bytes."""

import functools

import chex
import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.wire import volume

from .programs import make_mesh

pytestmark = pytest.mark.slow

WEIGHTS, ROWS = np.random.default_rng(0).normal(0, 0.2, (2, 64, 64)).astype("f4")
SPARSE = gossamer.sparse_sgd(1.0, rate=128)


def squares(weights, rows):
    return jnp.mean((rows @ weights) ** 2)


def build(loss, optimizer, mesh, weights=WEIGHTS, rows=ROWS, log=lambda x: None, batch="rows"):
    """The results of one step, and its report."""
    optimizer = gossamer.across_nodes(optimizer, mesh)

    def step(weights, state, rows):
        value, gradient = jax.value_and_grad(loss)(weights, rows)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state, value, log(gradient)

    step = jax.jit(gossamer.per_node(step, mesh, batch=batch))
    with jax.set_mesh(mesh):
        arguments = weights, optimizer.init(weights), rows
        return jax.device_get(step(*arguments)), gossamer.measure_traffic(
            step, *arguments, mesh=mesh
        )


def standardized(x):
    return (x - x.mean(0, keepdims=True)) / x.std(0, keepdims=True)


@pytest.mark.parametrize("remat", [False, pytest.param(True, marks=pytest.mark.release)])
def test_batch_normalization_is_that_of_each_node_and_is_named(remat):
    """The statistics of the loss, a correlation, are still those of the whole batch."""
    layers = nn.Dense(8), nn.BatchNorm(False), jnp.sin, nn.BatchNorm(False), jnp.cos, nn.Dense(4)
    model = nn.Sequential(layers)
    variables = jax.jit(model.init)(jax.random.key(0), ROWS)

    def network(params, rows):
        return model.apply(variables | {"params": params}, rows, mutable="batch_stats")[0]

    def loss(params, rows):
        outputs = (jax.checkpoint(network) if remat else network)(params, rows)
        return (standardized(outputs) * standardized(rows[:, :4])).mean()

    def in_halves(params):
        outputs = jnp.concatenate([network(params, half) for half in np.split(ROWS, 2)])
        return (standardized(outputs) * standardized(ROWS[:, :4])).mean()

    weights, whole = variables["params"], gossamer.sparse_sgd(1.0, dense=True)
    (found, *_), traffic = build(loss, whole, make_mesh(2, 1), weights)
    gradient = jax.jit(jax.grad(in_halves))(weights)
    chex.assert_trees_all_close(found, jax.device_get(optax.tree.sub(weights, gradient)), atol=1e-6)
    (difference,) = traffic.differences
    assert difference.startswith("batch statistics are those of a node's examples, at normaliz")


@pytest.mark.release
def test_batch_normalization_of_equinox_waits_for_no_message():
    norm, statistics = eqx.nn.make_with_state(eqx.nn.BatchNorm)(8, "batch", mode="batch")

    def loss(weights, rows):  # with as many examples as channels
        def of_example(x):
            return norm(x @ weights, jax.tree.map(jnp.copy, statistics))[0] @ weights

        return jnp.sin(jax.vmap(of_example, axis_name="batch")(rows)).mean()

    whole, rows = gossamer.sparse_sgd(1.0, dense=True), ROWS.reshape(8, 8, 64)
    with jax.numpy_rank_promotion("allow"):
        (found, *_), traffic = build(loss, whole, make_mesh(2, 1), rows=rows)
        gradient = jax.jit(jax.grad(lambda w: loss(w, rows[:4]) + loss(w, rows[4:])))(WEIGHTS) / 2
    np.testing.assert_allclose(found, WEIGHTS - gradient, atol=1e-6)
    assert traffic.num_bytes == WEIGHTS.nbytes + 4  # and the loss


@pytest.mark.release
def test_clips_and_norms_of_a_nodes_gradient_are_named():
    clipped = optax.chain(optax.clip_by_global_norm(1.0), SPARSE)
    (*_, norm), traffic = build(squares, clipped, make_mesh(2, 1), log=optax.tree.norm)
    of_nodes = [np.linalg.norm(jax.grad(squares)(WEIGHTS, part)) for part in np.split(ROWS, 2)]
    assert norm == pytest.approx(np.mean(of_nodes), rel=1e-5)  # 4,096 terms in float32
    assert traffic.num_bytes < traffic.dense_bytes / 50
    for phrase in "the optimizer clips", "a norm, a clip", "is returned for result/3":
        assert phrase in str(traffic)


def test_a_rate_of_1_sends_the_gradient_once_and_differs_in_nothing():
    clipped = optax.chain(optax.clip_by_global_norm(1.0), gossamer.sparse_adamw(1.0, rate=1))
    _, traffic = build(squares, clipped, make_mesh(2, 1), log=optax.tree.norm)
    assert (traffic.num_bytes, traffic.differences) == (WEIGHTS.nbytes + 4, ())


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_a_generator_divides_what_it_shards(kind):
    shard = jax.reshard if kind == "Explicit" else jax.lax.with_sharding_constraint
    noise = jax.random.normal(jax.random.key(0), ROWS.shape)

    def loss(weights, key):
        return squares(weights, shard(jax.random.normal(key, ROWS.shape), jax.P("learner")))

    mesh = make_mesh(2, 2, kind=kind)
    found, traffic = build(loss, SPARSE, mesh, rows=jax.random.key(0), batch=None)
    chex.assert_trees_all_close(found, build(squares, SPARSE, mesh, rows=noise)[0], atol=1e-6)
    assert traffic.num_bytes < traffic.dense_bytes / 50
    assert not traffic.differences


@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_a_shard_map_over_the_examples_sends_nothing(kind):
    mesh = make_mesh(2, 2, kind=kind)
    examples = jax.P(mesh.axis_names)

    def loss(weights, rows):
        return jax.shard_map(jnp.sin, in_specs=examples, out_specs=examples)(rows @ weights).mean()

    rows = jax.device_put(ROWS, jax.NamedSharding(mesh, examples))
    (_, _, value, _), traffic = build(loss, SPARSE, mesh, rows=rows)
    assert value == pytest.approx(np.sin(ROWS @ WEIGHTS).mean(), abs=1e-7)
    assert traffic.num_bytes < traffic.dense_bytes / 50


@pytest.mark.release
def test_logits_of_a_sharded_vocabulary_stay_in_their_node():
    mesh = make_mesh(2, 4)
    table = jax.device_put(np.ones((1024, 32), "f4"), jax.NamedSharding(mesh, jax.P("fsdp")))
    tokens = jax.device_put(
        np.ones((32, 33), "i4"), jax.NamedSharding(mesh, jax.P(mesh.axis_names))
    )

    def loss(table, tokens):
        logits = jnp.tanh(table[tokens[:, :-1]]) @ table.T
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()

    _, traffic = build(loss, SPARSE, mesh, table, tokens)
    assert traffic.num_bytes < traffic.dense_bytes / 50


@pytest.mark.release
def test_images_stay_in_their_node():
    layers = nn.Conv(32, (4, 4), 2), nn.Conv(32, (1, 1)), nn.ConvTranspose(4, (4, 4), (2, 2))
    model, images = nn.Sequential(layers), ROWS.reshape(16, 8, 8, 4)
    weights = jax.jit(model.init)(jax.random.key(0), images)

    def loss(weights, images):
        return jnp.mean(model.apply(weights, images) ** 2)

    _, traffic = build(loss, SPARSE, make_mesh(2, 2), weights, images)
    assert traffic.num_bytes < traffic.dense_bytes / 15  # with the biases, which are sent whole


def test_dense_training_is_counted_for_every_update_of_a_call():
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(gossamer.sparse_sgd(1.0, dense=True), mesh)

    def update(carry, rows):
        updates, state = optimizer.update(jax.grad(squares)(carry[0], rows), carry[1])
        return (carry[0] + updates, state), None

    def step(twins, batches):  # [steps, examples, ...], which nothing tells `per_node`
        return [jax.lax.scan(update, twin, batches)[0] for twin in twins]

    step, twins = (
        jax.jit(gossamer.per_node(step, mesh, batch=1)),
        [(WEIGHTS, optimizer.init(WEIGHTS))] * 2,
    )
    batches = ROWS[:16].reshape(4, 4, 64)
    traffic = gossamer.measure_traffic(step, twins, batches, mesh=mesh)
    assert traffic.dense_bytes == 8 * WEIGHTS.nbytes == pytest.approx(traffic.num_bytes, rel=0.05)
    whole = [miss.num_bytes for miss in traffic.misses if miss.reason == "sent whole"]
    assert sum(whole) == traffic.dense_bytes
    assert step(twins, batches)[0][1].node_steps == 4


def test_steps_inside_a_scan_and_loops_of_unknown_length_are_counted():
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(SPARSE, mesh)

    def step(state, rows):
        rows = jax.lax.while_loop(lambda x: x.max() > 0.1, lambda x: x / 2, rows)
        return optimizer.update(jax.grad(squares)(WEIGHTS, rows), state)[::-1]

    step = gossamer.per_node(step, mesh, batch="rows")
    steps = jax.jit(lambda state, batches: jax.lax.scan(step, state, batches))
    traffic = gossamer.measure_traffic(
        steps, optimizer.init(WEIGHTS), ROWS.reshape(4, 16, 64), mesh=mesh
    )
    assert traffic.dense_bytes == 4 * WEIGHTS.nbytes
    assert "sent in each turn of a loop: 1" in str(traffic)


def test_the_line_at_which_examples_can_no_longer_be_divided_is_named():
    def loss(weights, rows):
        return jnp.sin(weights[0, 0] * jnp.append(rows[:, 0], 1.0)).mean()

    with pytest.warns(UserWarning, match=r"gathered, first for an array \[64\] at findings_test"):
        build(loss, SPARSE, make_mesh(2, 1))


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:the step may send")
def test_gamma_draws_what_it_draws_for_the_whole_batch():
    def loss(weights, rows):
        shares = jax.random.gamma(jax.random.key(0), 1 + rows[:, :1] ** 2)
        return jnp.mean(shares * (rows @ weights) ** 2)

    (_, _, value, _), _ = build(loss, SPARSE, make_mesh(2, 1))
    assert value == pytest.approx(
        float(jax.jit(loss)(WEIGHTS, ROWS)), rel=1e-5
    )  # sums in another order


LIBRARY_CALLS = {
    "top_k": lambda x: jax.lax.top_k(x, 2)[0],
    "approx_top_k": lambda x: x * jax.lax.approx_max_k(jax.lax.stop_gradient(x), 1)[0],
    "fft": lambda x: jnp.fft.rfft(x).real,
    "cholesky": lambda x: jnp.linalg.cholesky(jnp.eye(8)[None] + x.reshape(-1, 8, 8) / 50),
    "solve": lambda x: jnp.linalg.inv(jnp.eye(8)[None] + x.reshape(-1, 8, 8) / 50),
    "svd": lambda x: jnp.linalg.svd(x.reshape(-1, 8, 8), compute_uv=False),
    "eigh": lambda x: jnp.linalg.eigvalsh(x.reshape(-1, 8, 8)),
    "qr": lambda x: jnp.linalg.qr(x.reshape(-1, 8, 8))[1],
}


@pytest.mark.release
@pytest.mark.parametrize("name", LIBRARY_CALLS)
@pytest.mark.parametrize("local_batch", [False, True])
def test_calls_of_libraries_stay_in_their_node(name, local_batch, monkeypatch):
    per_node = functools.partial(gossamer.per_node, local_batch=local_batch)
    monkeypatch.setattr(gossamer, "per_node", per_node)

    def loss(weights, rows):
        return jnp.sin(LIBRARY_CALLS[name](rows @ weights)).mean()

    (_, _, value, _), traffic = build(loss, SPARSE, make_mesh(2, 2))
    assert value == pytest.approx(float(jax.jit(loss)(WEIGHTS, ROWS)), abs=1e-6)
    assert traffic.num_bytes < traffic.dense_bytes / 50


def test_a_batch_whose_rows_alternate_between_the_nodes_is_named():
    mesh = make_mesh(2, 2)
    rows = jax.device_put(ROWS, jax.NamedSharding(mesh, jax.P(("fsdp", "learner"))))
    _, traffic = build(squares, SPARSE, mesh, rows=rows)
    assert "arguments/2: is dealt to the nodes anew; put 'learner' first" in str(traffic)


SAMPLERS = {  # with a rejection loop
    "beta": lambda key, size: jax.random.beta(key, 1.5, 1, (size,)),
    "t": lambda key, size: jax.random.t(key, 5.0, (size,)),
    "poisson": lambda key, size: jax.random.poisson(key, 3.0, (size,)),
    "binomial": lambda key, size: jax.random.binomial(key, 20, 0.3, (size,)),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", SAMPLERS)
def test_a_draw_for_each_example_sends_nothing(name):
    def loss(weights, rows):
        times = SAMPLERS[name](jax.random.key(0), len(rows))
        return squares(weights, times[:, None] * rows)

    (_, _, value, _), traffic = build(loss, SPARSE, make_mesh(2, 2))
    # The sums are taken in another order.
    assert value == pytest.approx(float(jax.jit(loss)(WEIGHTS, ROWS)), rel=1e-5)
    assert not [x for x in traffic.messages if x.source.startswith(volume.IN_OPEN_LOOP)]
