"""Sums over examples that meet weights, against nodes that train one after the other."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer import testing
from gossamer.core.jax_tools import paths
from gossamer.core.wire import ring

from ..programs import make_mesh

pytestmark = pytest.mark.slow

NODES, WIDTH, VERTICES = 4, 8, 4  # consecutive rows make a graph, so none lies on two nodes
GENERATOR = np.random.default_rng(0)
SHAPES = {"in": (WIDTH, WIDTH), "out": (WIDTH, WIDTH), "bias": (1, WIDTH)}
OF_NODES = {
    x: GENERATOR.normal(0, 0.3, (NODES, *shape)).astype("f4") for x, shape in SHAPES.items()
}
WEIGHTS = {name: arrays[0] for name, arrays in OF_NODES.items()}
ROWS = GENERATOR.normal(size=(32, WIDTH)).astype("f4")


def pool(rows):
    graphs = jnp.arange(len(rows)) // VERTICES
    return jax.ops.segment_sum(rows, graphs, len(rows) // VERTICES), graphs


def layer_on_graphs(w, rows):
    sums, graphs = pool(rows @ w["in"] + w["bias"])
    return jnp.mean((jnp.tanh(sums @ w["out"])[graphs] - rows) ** 2)


def bias_on_graphs(w, rows):
    sums, graphs = pool(rows @ w["in"])
    return jnp.mean((jax.nn.relu(sums + w["bias"])[graphs] @ w["out"] - rows) ** 2)


def targets_of_graphs(w, rows):
    targets = rows.reshape(-1, VERTICES, WIDTH)[:, 0]
    return jnp.mean((jnp.tanh(pool(rows @ w["in"])[0] @ w["out"] + w["bias"]) - targets) ** 2)


def learned_weights_of_losses(w, rows):
    losses = jnp.mean((rows @ w["in"]) ** 2, 0, keepdims=True)
    return jnp.sum(losses * jnp.exp(-w["bias"]) + w["bias"]) + jnp.sum(w["out"] ** 2)


def one_example_after_the_other(w, rows):
    def add(total, row):
        return total + jnp.mean((jnp.tanh(row @ w["in"]) @ w["out"] - row) ** 2), None

    return jax.lax.scan(add, 0.0, rows)[0] / len(rows)


def batch_normalization(w, rows):
    hidden = rows @ w["in"]
    hidden = (hidden - hidden.mean(0)[None]) * jax.lax.rsqrt(hidden.var(0))[None] * w["bias"]
    return jnp.mean((jnp.tanh(hidden) @ w["out"] - rows) ** 2)


def scaled_mean(w, rows):
    mean = (jnp.tanh(rows @ w["in"]) @ w["out"] + w["bias"]).mean()
    return jnp.mean(jnp.sin(rows - mean * w["out"][0, 0]))


def make_step(loss, optimizer):
    def step(weights, state, rows):
        value, gradient = jax.value_and_grad(loss)(weights, rows)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state, value

    return step


def step_from_own_weights(loss):
    """The loss and each node's new weights after a local step from `OF_NODES`, and the report."""
    mesh, zeros = make_mesh(NODES, 1), jax.tree.map(np.zeros_like, WEIGHTS)
    optimizer = gossamer.across_nodes(gossamer.local_steps(optax.sgd(1.0), 100), mesh)
    state = optimizer.init(zeros)
    offsets = jax.tree.structure(state.node_offsets).unflatten(jax.tree.leaves(OF_NODES))
    step = gossamer.per_node(make_step(loss, optimizer), mesh, batch="rows", mean_every=None)
    step, arguments = jax.jit(step), (zeros, state._replace(node_offsets=offsets), ROWS)
    _, state, value = jax.device_get(step(*arguments))
    stepped = {path[0]: x for path, x in paths.flatten(state.node_offsets).items()}
    return value, stepped, gossamer.measure_traffic(step, *arguments, mesh=mesh)


@pytest.mark.release
@pytest.mark.parametrize(
    ("loss", "only_sends_the_loss"),
    [
        (layer_on_graphs, False),
        (bias_on_graphs, False),
        (targets_of_graphs, False),
        (learned_weights_of_losses, True),
        (one_example_after_the_other, True),
        (batch_normalization, True),
    ],
)
def test_each_node_trains_as_if_it_were_alone(loss, only_sends_the_loss):
    value, stepped, traffic = step_from_own_weights(loss)
    alone, values = jax.jit(make_step(loss, optax.sgd(1.0))), []
    for node, rows in enumerate(np.split(ROWS, NODES)):
        weights, found = ({x: tree[x][node] for x in tree} for tree in (OF_NODES, stepped))
        expected, _, own_value = alone(weights, optax.sgd(1.0).init(weights), rows)
        chex.assert_trees_all_close(found, jax.device_get(expected), atol=1e-5)  # sums up to 10
        values.append(own_value)
    assert value == pytest.approx(np.mean(values), rel=1e-6)
    assert (traffic.num_messages < 2) == only_sends_the_loss


@pytest.mark.release
@pytest.mark.parametrize(
    ("loss", "size"), [(layer_on_graphs, ROWS.size // VERTICES), (scaled_mean, 1)]
)
def test_only_the_sum_and_its_gradient_are_sent_and_no_row_of_an_example(loss, size):
    *_, traffic = step_from_own_weights(loss)
    outer_steps = traffic.dense_bytes / 100
    sums_and_loss = ring.all_reduce_bytes(4 * (2 * size + 1), NODES)
    assert traffic.num_bytes == pytest.approx(outer_steps + sums_and_loss)


@pytest.mark.release
def test_a_step_of_adaptation_starts_from_each_nodes_own_weights():
    def fit(kernel, rows):
        return jnp.mean((rows @ kernel - rows) ** 2)

    def loss(w, rows):
        return fit(w["in"] - jax.grad(fit)(w["in"], rows), jnp.sin(rows))

    value, *_ = step_from_own_weights(loss)
    parts = ROWS.reshape(NODES, -1, WIDTH)
    inner_gradient = jax.vmap(jax.grad(fit))(OF_NODES["in"], parts).mean(0, keepdims=True)
    expected = jax.vmap(fit)(OF_NODES["in"] - inner_gradient, np.sin(parts)).mean()
    assert value == pytest.approx(float(expected), rel=1e-6)


def checkpointed_sum_of_inputs(w, rows):
    def network(w):
        return jnp.sin(rows.sum(0) @ w["out"]).sum() + jnp.mean((rows @ w["in"]) ** 2)

    return jax.checkpoint(network)(w)


def scanned_sum_of_inputs(w, rows):
    total, _ = jax.lax.scan(lambda total, row: (total + row, None), jnp.zeros(WIDTH), rows)
    return jnp.sin(total @ w["out"]).sum() + jnp.mean((rows @ w["in"]) ** 2)


def statistics_in_the_loss_too(w, rows):
    hidden = rows @ w["in"]
    mean = hidden.mean(0)[None]
    normalized = (hidden - mean) / hidden.std(0)[None]
    return jnp.mean(jnp.sin(normalized @ w["out"])) + jnp.mean((rows - mean) ** 2)


def sum_in_eight_bits(w, rows):
    rounded = rows.sum(0).astype(jnp.float8_e4m3fn).astype(jnp.float32)
    return jnp.mean((rows @ w["in"] - rounded[None]) ** 2)


@pytest.mark.release
@pytest.mark.parametrize(
    "loss",
    [
        layer_on_graphs,
        checkpointed_sum_of_inputs,
        scanned_sum_of_inputs,
        statistics_in_the_loss_too,
        scaled_mean,
        sum_in_eight_bits,
    ],
)
def test_the_first_step_is_that_of_the_unchanged_program(loss):
    def train(optimizer, wrap):
        return jax.jit(wrap(make_step(loss, optimizer)))(WEIGHTS, optimizer.init(WEIGHTS), ROWS)

    testing.assert_same_first_step(train, mesh=make_mesh(NODES, 1), batch="rows")
