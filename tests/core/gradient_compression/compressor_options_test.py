"""Error feedback and its compressors, with options other than their defaults."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gradient_compression import (
    four_bits,
    global_top_k,
    gtop_k,
    local_top_k,
    one_bit,
    random_k,
)
from gossamer.core.gradient_compression.error_feedback import error_feedback, traffic
from gossamer.core.gradient_compression.selection import CHUNKWISE
from gossamer.core.replicas.lean_steps import lean_steps

from ...arrays import draw
from ..replicas.simulation import simulate

pytestmark = pytest.mark.slow


def compress(link, gradients):
    """Returns the means and the last states for gradients [replicas, steps, ...]."""
    return simulate(link, jax.tree.map(lambda x: np.zeros_like(x[:, 0]), gradients), gradients)


@pytest.mark.parametrize("build", [local_top_k, global_top_k])
def test_top_k_sorts_unless_it_is_given_chunks(build):
    gradients = np.float32([[[4, 1, -3, 2]]] * 2)  # The chunks are (4, -3) and (1, 2).
    for compressor, sent in (build(), [4, 0, -3, 0]), (build(CHUNKWISE), [4, 0, 0, 2]):
        means, state = compress(error_feedback(compressor, 2), gradients)
        assert means[0, 0].tolist() == sent
        np.testing.assert_array_equal(state.residual, gradients[:, 0] - sent)


@pytest.mark.parametrize("num_replicas", [2, 8])
def test_gtop_k_hears_the_last_replica(num_replicas):
    gradients = np.float32([[[1, 0]]] * (num_replicas - 1) + [[[0, 16]]])
    means, _ = compress(error_feedback(gtop_k(), 2), gradients)
    assert means.tolist() == [[[0, 16 / num_replicas]]] * num_replicas


@pytest.mark.release
def test_random_k_draws_apart_for_each_array_and_keeps_the_rest():
    gradients = [np.ones((1, 1, 60), np.float32)] * 2
    (first, second), state = compress(error_feedback(random_k(), 2.6), gradients)
    assert first.sum() == second.sum() == 20
    assert (first != second).any()
    np.testing.assert_array_equal(state.residual[0], 1 - first[:, 0])
    of_seed_zero, _ = compress(error_feedback(random_k(0), 2.6), gradients)
    np.testing.assert_array_equal(of_seed_zero[0], first)


def test_a_rate_below_two_compresses_too():
    means, _ = compress(error_feedback(local_top_k(), 1.5), np.float32([[[1, 2, 3]]]))
    assert means.tolist() == [[[0, 2, 3]]]


def test_the_filter_of_each_step_weighs_the_old_residual_too():
    link = gossamer.scalecom(2, beta=lambda step: 0.5 / (1 + step))
    _, state = compress(link, np.float32([[[100, 8], [100, 4]]]))
    assert state.residual.tolist() == [[0, 0.75 * 4 + 0.25 * (4 + 4)]]


def test_injected_hyperparameters_set_the_warmup_and_the_filter():
    build = optax.inject_hyperparams(gossamer.scalecom, static_args=("rate", "selection"))
    means, state = compress(build(2, beta=0.5, warmup_steps=1), np.float32([[[8, 4], [8, 4]]]))
    assert means.tolist() == [[[8, 4], [8, 0]]]
    assert state.inner_state.residual.tolist() == [[0, 2]]


def test_a_dense_step_neither_sends_nor_drops_the_residual():
    link, gradient = gossamer.scalecom(2), jnp.array([8.0, 4.0])

    def two_steps(gradient):
        _, state = link.update(gradient, link.init(gradient))
        return link.update(gradient, state, compress=False)

    mean, state = gossamer.parallelize(two_steps, 1)(gradient[None])
    assert (mean.tolist(), state.residual.tolist()) == ([[8, 4]], [[0, 4]])


def test_a_residual_collects_what_half_precision_would_round_off():
    gradients = np.array([[[1024, 256], [1024, 0.25]]], jnp.bfloat16)
    _, state = compress(gossamer.scalecom(2), gradients)
    assert state.residual.tolist() == [[0, 256.25]]


@pytest.mark.parametrize(
    ("compressor", "num_bytes"),
    [
        (random_k(), 1.5 * 100 * 4),
        (global_top_k(), 1.5 * 1000 * 4),
        (gtop_k(), 2 * 100 * 8),
        (local_top_k(CHUNKWISE), 3 * 100 * 5),
        (gossamer.power_sgd(), 1.5 * (20 + 50) * 4),
    ],
)
def test_traffic_counts_the_message_and_small_arrays_in_their_dtype(compressor, num_bytes):
    params = [np.zeros((4, 5, 50), np.float16), np.zeros(10, np.float16)]
    assert traffic(compressor, 10, params, 4) == num_bytes + 1.5 * 10 * 2


def test_low_rank_draws_float32_factors_for_each_array_from_its_seed():
    def draw_factors(**options):
        return gossamer.low_rank(4, **options).init([jnp.zeros((8, 8), jnp.bfloat16)] * 2).memory

    first, second = draw_factors()
    assert first.dtype == np.float32
    assert (first != second).all()
    assert (first == draw_factors(seed=0)[0]).all()
    assert (first != draw_factors(seed=1)[0]).all()
    assert (first == gossamer.power_sgd().init([np.zeros((8, 8), "f4")], [4])[0]).all()
    assert len(draw_factors(dense=[True, False])) == 1


def test_power_iteration_goes_on_from_the_factor_of_the_last_step():
    # The first step's factor has a zero, and is the second step's start as it is.
    gradients = np.float32([[np.outer([1, 0, 0], [1, 1, 0]), np.diag([3, 4, 5])]])
    means, _ = compress(gossamer.low_rank(2), gradients)
    left = np.array([3, 4, 0]) / 5
    np.testing.assert_allclose(means[0, 1], np.outer(left, left) @ gradients[0, 1], atol=1e-6)


def test_power_sgd_does_not_depend_on_the_size_of_the_gradients():
    matrix = np.outer(draw(4), draw(5, seed=1))
    means, _ = compress(gossamer.low_rank(2), 1e-12 * matrix[None, None])
    np.testing.assert_allclose(1e12 * means[0, 0], matrix, atol=1e-6)


def test_one_bit_sends_zero_as_positive():
    mean = gossamer.parallelize(lambda x: one_bit.mean_of_vector(x, "learner")[0], 1)
    assert mean(np.tile(np.float32([0, -2]), (1, 128))).tolist() == [[1, -1] * 128]


@pytest.mark.parametrize(
    ("overlap", "expected"), [(False, [-10.5, -12.25, -13.125]), (True, [-7, -10.5, -12.25])]
)
def test_four_bit_outer_steps_are_nesterovs_where_nothing_is_rounded(overlap, expected):
    options = {"momentum": 0.5, "overlap": overlap, "axis_name": "learner"}
    optimizer = lean_steps(optax.sgd(1.0), 1, four_bits.mean_of_vector, learning_rate=1, **options)
    updates, _ = simulate(optimizer, np.zeros(2, np.float32), np.full((2, 3), 7, np.float32))
    assert updates.tolist() == [expected] * 2
