"""Finite float16 gradients give finite updates: those of float32, as far as float16 holds them."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.jax_tools import trees
from gossamer.core.runs import checkpoint

from ...arrays import draw
from ..replicas.simulation import simulate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("build", [gossamer.scalecom, gossamer.low_rank])
def test_a_mean_beyond_float16_is_sent_later(build):
    gradients = np.float16(10_000 * np.sign(draw(1, 1, 40, 50)) * np.ones((2, 40, 1, 1)))
    updates, state = simulate(build(20), np.zeros((2, 40, 50), np.float16), gradients)
    assert updates.dtype == np.float16
    assert np.abs(updates).max() == np.finfo(np.float16).max
    sent = updates[0].astype(float).sum(0)
    # Each update is rounded to a multiple of at most 32.
    np.testing.assert_allclose(
        sent + state.residual.mean(0), 40.0 * np.float32(gradients[0, 0]), 1e-3
    )


OPTIMIZERS = {
    "diloco": lambda: gossamer.diloco(1e-2, sync_every=2, bits=32),
    "diloco with AdamW": lambda: gossamer.diloco(1e-2, eps=1e-4, inner="adamw", sync_every=9),
    "muloco": lambda: gossamer.muloco(1e-2, rate=1),
    "sparse_adamw": lambda: gossamer.sparse_adamw(1e-2, rate=4),
    "low_rank_adamw": lambda: gossamer.low_rank_adamw(1e-2, rate=4),
    "sparse_sgd": lambda: gossamer.sparse_sgd(1e-4, momentum=0.99, rate=4),
}


@pytest.mark.parametrize(
    "name",
    [pytest.param(x, marks=[] if x == "sparse_sgd" else pytest.mark.release) for x in OPTIMIZERS],
)
def test_optimizers_take_the_steps_of_float32(name):
    # Squares above and below the range of float16, and a zero, to which Adam adds only `eps`.
    vector = np.resize(np.float16([300, 2**-13, 0]), (2, 4, 3))
    gradients = {"kernel": np.float16(np.round(300 * draw(2, 4, 32, 32))), "bias": vector}

    def train(dtype):
        weights = {"kernel": np.zeros((2, 32, 32), dtype), "bias": np.zeros((2, 3), dtype)}
        return simulate(OPTIMIZERS[name](), weights, optax.tree.cast(gradients, dtype))[0]

    expected = train(np.float32)
    for key, found in train(np.float16).items():
        largest = np.abs(expected[key]).max()
        np.testing.assert_allclose(found, expected[key], atol=5e-3 * largest)  # 11 bits, summed


def test_a_state_with_float16_moments_is_restored_whole(tmp_path):
    weights = {"kernel": jnp.ones((16, 16), jnp.float16), "bias": jnp.ones(3, jnp.float16)}
    template = gossamer.diloco(1e-2).init(weights)

    def as_stored(path, x):  # Release 0.12.0 kept moments in the dtype of the weights.
        return (x + 3).astype(jnp.float16) if {"mu", "nu"} & {*trees.join(path).split("/")} else x

    stored = jax.tree.map_with_path(as_stored, template)
    assert any(x.dtype == jnp.float16 for x in jax.tree.leaves(stored))
    checkpoint.save(tmp_path, 1, stored)
    _, restored, _ = checkpoint.restore(tmp_path, template)
    chex.assert_trees_all_equal(restored, optax.tree.cast_like(stored, template), strict=True)
