"""Each kind of operation, with its gradient, against itself on the whole batch and on each part."""

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from gossamer.core.mesh_nodes.mapping import Nodes
from gossamer.core.mesh_nodes.partitioning import conversions, evaluation, messages, planning
from gossamer.core.mesh_nodes.partitioning.control_flow import Context
from gossamer.core.mesh_nodes.partitioning.distributions import REPLICATED, VARYING, shard_evenly
from gossamer.core.mesh_nodes.partitioning.plans import Value

from ..programs import make_mesh

NODES = 2
KEY = np.uint32([1, 2])


def labels(x):
    return x.argmax(-1)


def images(x):
    return x.reshape(len(x), 2, 2, 4)


def convolve(x, kernel, groups=1):
    layout = "NHWC", "HWIO", "NHWC"
    return lax.conv_general_dilated(images(x), kernel, (1, 1), "SAME", None, None, layout, groups)


def recur(w, x):
    def advance(hidden, frame):
        return (jnp.tanh(hidden @ w + frame),) * 2

    return lax.scan(advance, jnp.tile(w[:1], (len(x), 1)), x.swapaxes(0, 1))[1]


def real_and_fake(w, x):
    both = jnp.concatenate([x, x**2]) @ w
    return jnp.split(both, 2)[0] * both[len(x) :]


def with_token(w, x):
    return jnp.concatenate([jnp.broadcast_to(w[:1], (len(x), 1, 4)), x], 1) @ w


def gradient_of_each(w, x):
    gradient = jax.grad(lambda kernel, example: jnp.sin(convolve(example[None], kernel)).sum())
    return jax.vmap(gradient, (None, 0))(w.reshape(2, 1, 4, 2), x)


def own_noise(w, x):
    keys = jax.vmap(jax.random.key)(labels(x[:, 0]))
    return x @ w * jax.vmap(lambda key: jax.random.normal(jax.random.split(key)[0], (4, 4)))(keys)


# Functions of weights [4, 4] and examples [batch, 4, 4] in which no example needs another.
LOCAL = {
    "attention": lambda w, x: jax.nn.dot_product_attention(*[(x @ w)[:, :, None]] * 3),
    "convolution": lambda w, x: nn.max_pool(convolve(x, w.reshape(2, 1, 4, 2)), (2, 1)),
    "depthwise": lambda w, x: nn.avg_pool(convolve(x, w.reshape(2, 2, 1, 4), 4), (2, 2)),
    "embedding": lambda w, x: w[labels(x)] @ w,
    "along_axis": lambda w, x: jnp.take_along_axis(x @ w, labels(x)[..., None], -1),
    "arange": lambda w, x: (x @ w)[jnp.arange(len(x)), labels(x[:, 0])],
    "numpy_arange": lambda w, x: (x @ w)[np.arange(len(x))[:, None], np.arange(4)[None], labels(x)],
    "set": lambda w, x: (x @ w).at[jnp.arange(len(x)), labels(x[:, 0])].set(0.0).at[:, 1].add(1.0),
    "columns": lambda w, x: (x @ w)[:, np.array([2, 0]), ::2],
    "time_major": lambda w, x: (x.swapaxes(0, 1).reshape(-1, 4) @ w).reshape(4, len(x), 4),
    "repeated": lambda w, x: jnp.tile(jnp.repeat(x, 2, 0) @ w, (2, 1, 1)),
    "stacked": lambda w, x: jnp.unstack(jnp.stack([x, x @ w]) ** 2)[1],
    "sorted": lambda w, x: lax.top_k(jnp.sort(x @ w, 1).cumsum(2)[:, ::-1], 2)[0],
    "padded": lambda w, x: lax.dynamic_slice_in_dim(
        jnp.pad(x @ w, [(0, 0), (1, 1), (0, 0)]), 1, 2, 1
    ),
    "spectrum": lambda w, x: jnp.fft.rfft(x @ w).imag,
    "cholesky": lambda w, x: jnp.linalg.cholesky((x @ w) @ (x @ w).mT + jnp.eye(4)[None]),
    "branch": lambda w, x: lax.cond(w[0, 0] > 0, lambda: x @ w, lambda: jnp.sin(x @ w)),
    "one_by_one": lambda w, x: lax.map(lambda example: jnp.tanh(example @ w), x),
    **{x.__name__: x for x in (recur, real_and_fake, with_token, own_noise, gradient_of_each)},
}
CROSSING = {
    "shuffled": lambda w, x: (x @ w)[jax.random.permutation(KEY, len(x))] * x,
    "shifted": lambda w, x: (x @ w)[jnp.arange(len(x)) - 1, 0] * x[:, 0],
    "rolled": lambda w, x: jnp.roll(x @ w, 1, 0) * x[::-1],
    "halves": lambda w, x: (x @ w)[:4] * x[4:],
    "cumulative": lambda w, x: (x @ w).cumsum(0),
    "median": lambda w, x: jnp.median(x @ w, 0),
    "softmax": lambda w, x: jax.nn.softmax(x @ w, 0) * x,
    "pairs": lambda w, x: jnp.einsum("aij,bij->ab", x @ w, x),
    "segments": lambda w, x: jax.ops.segment_sum(x @ w, labels(x[:, 0]), 4)[labels(x[:, 1])],
    "in_turn": lambda w, x: lax.scan(lambda h, row: (jnp.tanh(h @ w + row),) * 2, w, x)[1],
    "solved": lambda w, x: jnp.linalg.solve(x @ w + 5 * jnp.eye(4)[None], x),
}
WEIGHTS, ROWS = np.split(np.random.default_rng(0).normal(0, 0.5, (10, 4, 4)).astype("f4"), [NODES])


def with_gradient(function):
    return jax.value_and_grad(lambda w, x: jnp.sin(function(w, x)).mean())


def run_on_nodes(function, weights, held, kind):
    """Each node's results [nodes, ...], and what was sent before the last equation."""
    typed = Nodes(make_mesh(NODES, 1, kind=kind), "learner")
    nodes, examples = typed.on_automatic_axes(), shard_evenly(ROWS.shape, 0, NODES)
    with jax.set_mesh(typed.mesh):
        jaxpr = jax.make_jaxpr(function)(weights[0], ROWS)
    if held == REPLICATED:
        plan = planning.plan_step(jaxpr, [held, examples], nodes).plan
        plan = plan._replace(results=[(*route, REPLICATED) for route in plan.results])
    else:  # all sums stay with their node, as gradients do
        planner = planning.Planner(nodes, {len(ROWS)}, local=None)
        plan, _ = planner.plan(jaxpr, [Value(held), Value(examples)], Context())

    def on_node(own, rows):
        return evaluation.evaluate(plan, [own if held == VARYING else weights[0], rows], nodes)

    @jax.jit
    def run(weights, rows):
        parts = conversions.shard(rows, examples, nodes)
        return nodes.vmap(on_node, 0)(nodes.spread(weights), parts)

    with jax.set_mesh(nodes.mesh):
        return jax.device_get(run(weights, ROWS)), list(messages.list_sent(plan, nodes))


@pytest.mark.slow
@pytest.mark.sampled(0, 7)
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize("name", LOCAL)
def test_a_node_computes_with_its_own_weights_and_examples_alone(name, kind):
    function = with_gradient(LOCAL[name])
    found, sent = run_on_nodes(function, WEIGHTS, VARYING, kind)
    expected = jax.jit(jax.vmap(function))(WEIGHTS, ROWS.reshape(NODES, -1, 4, 4))
    assert not sent
    chex.assert_trees_all_close(found, list(jax.device_get(expected)), atol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize("name", CROSSING)
def test_examples_that_need_each_other_get_each_other(name, kind):
    function = with_gradient(CROSSING[name])
    found, _ = run_on_nodes(function, WEIGHTS, REPLICATED, kind)
    expected = jax.device_get(jax.jit(function)(WEIGHTS[0], ROWS))
    chex.assert_trees_all_close([x[-1] for x in found], list(expected), atol=1e-6)


MOVES = {
    "roll": lambda x: jnp.roll(x, 1),
    "roll_back": lambda x: jnp.roll(x, -3),
    "set": lambda x: x.at[0].set(0),
    "set_slice": lambda x: x.at[2:7].set(x[:5]),
    "update": lambda x: lax.dynamic_update_slice(x, x[5:], (2,)),
    "shift": lambda x: jnp.pad(x[:-1], (1, 0)),
    "wrap": lambda x: jnp.pad(x, 2, "wrap")[1:-3],
    "reverse": lambda x: x[::-1],
    "cumsum": jnp.cumsum,
    "twice": lambda x: jnp.repeat(x[::2], 2),
}


@pytest.mark.release
@pytest.mark.parametrize("first", MOVES)
def test_any_two_moves_along_the_examples(first):
    """XLA has miscompiled such pairs on a sharded dimension, among them that of `jnp.repeat`."""

    def function(w, x):
        sources = x[:, 0, 0], w.ravel()[:8] + x.max()  # sharded, and replicated
        return [then(MOVES[first](y)) + x[:, 1, 1] for y in sources for then in MOVES.values()]

    found, _ = run_on_nodes(function, WEIGHTS, REPLICATED, "Auto")
    expected = jax.jit(function)(WEIGHTS[0], ROWS)
    np.testing.assert_allclose(np.array(found)[:, -1], np.array(expected), atol=1e-5)  # sums to 50
