"""A trainer that adds up gradients between its calls keeps each node's sum with that node."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer

from .programs import make_mesh

pytestmark = pytest.mark.slow

WEIGHTS, *BATCHES = np.random.default_rng(0).normal(0, 0.3, (5, 32, 32)).astype("f4")
LOCAL_STEPS = gossamer.local_steps(optax.sgd(1.0), 100)


def loss(weights, rows):
    return jnp.sin(rows @ weights).mean()


def by_loop():
    """The mean model after two updates, each by the gradients of two batches."""
    nodes = [WEIGHTS, WEIGHTS]
    for batches in BATCHES[:2], BATCHES[2:]:
        for node, weights in enumerate(nodes):
            gradients = [jax.grad(loss)(weights, np.split(x, 2)[node]) for x in batches]
            nodes[node] = weights - sum(gradients)
    return np.mean(nodes, axis=0)


def build(mesh, **options):
    optimizer = gossamer.across_nodes(LOCAL_STEPS, mesh)

    def step(weights, state, total, rows, is_due):
        total += jax.grad(loss)(weights, rows)

        def update():
            updates, new_state = optimizer.update(total, state, weights)
            return weights + updates, new_state, jnp.zeros_like(total)

        return jax.lax.cond(is_due, update, lambda: (weights, state, total))

    return optimizer, jax.jit(gossamer.per_node(step, mesh, batch=3, mean_every=None, **options))


@pytest.mark.release
@pytest.mark.parametrize(("local_batch", "kind"), [(False, "Auto"), (True, "Explicit")])
def test_a_sum_among_the_arguments(local_batch, kind):
    mesh = make_mesh(2, 2, kind=kind)
    optimizer, step = build(mesh, accumulators="total", local_batch=local_batch)
    with jax.set_mesh(mesh):
        weights = jnp.asarray(WEIGHTS)
        kept = weights, optimizer.init(weights), jnp.stack([0 * weights] * 2)
        for number, rows in enumerate(BATCHES):
            kept = step(*kept, rows, number % 2 == 1)
        traffic = gossamer.measure_traffic(step, *kept, rows, True, mesh=mesh)
        np.testing.assert_allclose(gossamer.mean_model(*kept[:2]), by_loop(), atol=1e-6)
    assert traffic.num_bytes < traffic.dense_bytes / 90


def test_a_sum_in_a_module_of_nnx():
    class Accumulator(nnx.Module):
        def __init__(self):
            self.sums = nnx.Variable(jnp.zeros((2, *WEIGHTS.shape)))
            self.calls = nnx.Variable(jnp.zeros([], int))

    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(LOCAL_STEPS, mesh)

    def step(weights, state, accumulator, rows, is_due):
        accumulator.sums[...] += jax.grad(loss)(weights, rows)
        accumulator.calls[...] += 1
        if is_due:
            updates, state = optimizer.update(accumulator.sums[...], state, weights)
            weights, accumulator.sums[...] = weights + updates, jnp.zeros(WEIGHTS.shape)
        return weights, state

    step = gossamer.per_node(step, mesh, batch="rows", mean_every=None, accumulators="sums")
    step, accumulator = nnx.jit(step, static_argnums=4), Accumulator()
    kept = WEIGHTS, optimizer.init(WEIGHTS)
    for number, rows in enumerate(BATCHES):
        kept = step(*kept, accumulator, rows, number % 2 == 1)
    np.testing.assert_allclose(gossamer.mean_model(*kept), by_loop(), atol=1e-6)
    assert accumulator.calls[...] == 4


@pytest.mark.parametrize(
    ("name", "message"),
    [("total", r"leading axis of size 2, got float32\[32, 32\] at total"), ("sum", "must name")],
)
def test_bad_accumulators_are_refused(name, message):
    optimizer, step = build(make_mesh(2, 1), accumulators=name)
    with pytest.raises(ValueError, match=message):
        step(WEIGHTS, optimizer.init(WEIGHTS), 0 * WEIGHTS, BATCHES[0], True)
