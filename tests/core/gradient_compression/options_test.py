"""Optional arguments of the compressing optimizers change the updates as documented."""

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gradient_compression import random_k
from gossamer.core.gradient_compression.error_feedback import error_feedback

pytestmark = pytest.mark.slow

NUM_REPLICAS = 4


def first_step(optimizer, gradient):
    """Returns the update and the state of a replica, if all have this gradient and weights of 1."""
    gradient = np.asarray(gradient, np.float32)
    weights = np.ones_like(gradient)
    arguments = gossamer.replicate((gradient, optimizer.init(weights), weights), NUM_REPLICAS)
    results = gossamer.parallelize(optimizer.update, NUM_REPLICAS)(*arguments)
    return jax.tree.map(lambda x: np.asarray(x)[0], results)


@pytest.mark.release
def test_the_seed_of_random_k_decides_what_is_sent():
    def list_sent(seed):
        update, _ = first_step(error_feedback(random_k(seed), 8), np.ones(64))
        return np.flatnonzero(update).tolist()

    assert list_sent(1) == list_sent(1) != list_sent(2)


def test_a_schedule_of_beta_starts_at_step_zero():
    beta = optax.linear_schedule(0.25, 1.0, transition_steps=1)
    _, state = first_step(gossamer.scalecom(2, beta), [8, 4])
    assert state.residual.tolist() == [0, 0.25 * 4]


def test_eps_root_damps_compressed_gradients():
    optimizer = gossamer.sparse_adamw(1.0, b2=0.5, eps_root=16, weight_decay=0, rate=2, dense=False)
    update, _ = first_step(optimizer, [3, 1])  # The 3 is sent, and its second moment is 9.
    np.testing.assert_allclose(update, [-1.5 * 3 / np.sqrt(9 + 16), 0], atol=1e-6)


def test_low_rank_sends_the_whole_gradient_during_its_warmup():
    update, _ = first_step(gossamer.low_rank(4, warmup_steps=1), np.eye(8))
    np.testing.assert_array_equal(update, np.eye(8))


@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_the_outer_momentum_of_diloco_scales_its_step_and_its_decay(momentum):
    options = {"inner": "adamw", "sync_every": 1, "bits": 32, "outer_momentum": momentum}
    update, _ = first_step(gossamer.diloco(0.1, weight_decay=2.0, **options), [0])
    local_change = -0.1 * 2.0 * (1 - momentum) / np.sqrt(NUM_REPLICAS)
    np.testing.assert_allclose(update, (1 + momentum) * local_change, atol=1e-6)
