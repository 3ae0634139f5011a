"""Orthonormal directions of low rank, and the optimizer that takes them."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import learners
from gossamer.core.gradient_compression import four_bits, subspaces

from ...arrays import draw


def reduce_once(matrices, rate):
    """The bases before, and what the compressor gives for matrices [learners, rows, columns]."""
    compressor = subspaces.orthonormal_directions()
    memory = compressor.init([matrices[0]], [rate])

    def reduce(matrix):
        return compressor.reduce([matrix], [rate], memory, jnp.zeros([], int), "learner")

    return jax.device_get((memory[0], learners.parallelize(reduce, len(matrices))(matrices)))


def gram_schmidt(matrix):
    basis, triangle = np.linalg.qr(matrix.astype(np.float64))
    return basis * np.sign(np.diag(triangle))


@pytest.mark.slow
def test_without_rounding_it_follows_its_equations(monkeypatch):
    monkeypatch.setattr(four_bits, "mean", lambda x, axis: (jax.lax.pmean(x, axis), x))
    matrices = draw(3, 48, 40)
    (p, q), reduced = reduce_once(matrices, 40)
    assert p.shape == (48, 4)
    rests = (np.eye(48) - p @ p.T) @ matrices @ (np.eye(40) - q @ q.T)
    mean = matrices.mean(axis=0)
    new_p, new_q = gram_schmidt((mean - p @ p.T @ mean) @ q), gram_schmidt(mean.T @ p)
    np.testing.assert_allclose(reduced.rest[0], rests, atol=1e-5)
    np.testing.assert_allclose(reduced.mean[0][0], p @ new_q.T + new_p @ q.T, atol=1e-5)
    np.testing.assert_allclose(np.abs(reduced.memory[0].left[0]), np.abs(new_p), atol=1e-5)


@pytest.mark.slow
def test_a_gradient_of_zero_moves_nothing_and_leaves_bases():
    _, reduced = reduce_once(np.zeros((2, 48, 40), np.float32), 40)
    assert not reduced.mean[0].any()
    left = reduced.memory[0].left[0]
    np.testing.assert_allclose(left.T @ left, np.eye(4), atol=1e-6)


@pytest.mark.parametrize("shape", [(512, 512), (2048, 192), (6, 512, 8, 64), (3, 3, 256, 256)])
def test_factors_reach_the_rate_in_bytes(shape):
    array = jax.ShapeDtypeStruct(shape, np.float32)
    sent = subspaces.orthonormal_directions().traffic([array], [100], 2)
    assert 100 <= 4 * array.size / sent < 110


def test_vectors_get_adamw_of_their_mean():
    # Multiples of a power of two up to seven, which four bits hold exactly.
    gradients = np.array([[7, -2, 0], [-7, 4, 1]], np.float32)
    weights, optimizer = np.ones(3, np.float32), gossamer.low_rank_adamw(0.1, weight_decay=0.5)

    def update(gradient):
        return optimizer.update(gradient, optimizer.init(weights), weights)[0]

    found = learners.parallelize(update, 2)(gradients)
    np.testing.assert_allclose(found, [[-0.05, -0.15, -0.15]] * 2, rtol=1e-5)


@pytest.mark.slow
def test_at_a_rate_of_one_it_is_adamw():
    weights, gradients = draw(48, 40), draw(2, 48, 40, seed=1)
    ours, dense = gossamer.low_rank_adamw(0.1, rate=1), optax.adamw(0.1)
    found = learners.parallelize(lambda g: ours.update(g, ours.init(weights), weights)[0], 2)(
        gradients
    )
    expected, _ = dense.update(gradients.mean(axis=0), dense.init(weights), weights)
    chex.assert_trees_all_close(found[0], expected, atol=1e-6)


@pytest.mark.release
def test_learners_with_different_targets_find_their_mean_at_full_rank():
    targets, steps = 0.1 * draw(4, 64, 64), 400
    optimizer = gossamer.low_rank_adamw(optax.linear_schedule(0.01, 0, steps), rate=50)

    def train(target):
        def step(carry, _):
            weights, state = carry
            updates, state = optimizer.update(weights - target, state, weights)
            return (weights + updates, state), None

        start = jnp.zeros((64, 64))
        return jax.lax.scan(step, (start, optimizer.init(start)), length=steps)[0][0]

    found, mean = np.asarray(learners.parallelize(train, 4)(targets)), targets.mean(axis=0)
    assert np.all(found == found[0])
    assert np.linalg.norm(found[0] - mean) < 0.1 * np.linalg.norm(mean)


@pytest.mark.slow
def test_the_first_bases_are_the_same_with_and_without_jit():
    def init():
        return subspaces.orthonormal_directions().init([draw(3), draw(48, 40)], [40, 40])[1]

    drawn = np.asarray(jax.random.normal(jax.random.key(1), (88, 4)))
    expected = subspaces.Factors(*(np.linalg.qr(x)[0] for x in (drawn[:48], drawn[48:])))
    chex.assert_trees_all_close(expected, init(), jax.jit(init)(), atol=1e-6)
