"""The code of four bits, against the exact half difference."""

import pickle

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.asynchrony import _lattice

from ...arrays import draw

WEIGHTS = [draw(300, 100), draw(7, seed=1), draw(5000, seed=2)]


def exchange(offered, mine, spreads, bits=4, seed=3):
    """The answering peer's new weights, the other one's half, and both messages."""
    signs = draw(_lattice.BLOCK, seed=seed) < 0
    offer = jax.device_get(_lattice.encode(offered, spreads, signs, bits=bits))
    mine, coded = jax.device_get(_lattice.answer(mine, offer, bits=bits))
    return mine, jax.device_get(_lattice.decode(coded, offered, signs, bits=bits)), offer, coded


def second_exchange(offered, mine):
    first = _lattice.first_spreads(offered, 4)
    spreads = _lattice.next_spreads(first, exchange(offered, mine, first)[3])
    return exchange(offered, mine, spreads, seed=4)


DIFFERENCES = {
    "normal": lambda shape: draw(*shape, seed=5),
    "heavy tails": lambda shape: np.random.default_rng(5).standard_cauchy(shape),
    "all alike": np.ones,
    "one weight of 300": lambda shape: 1.0 * (np.random.default_rng(5).random(shape) < 1 / 300),
}


@pytest.mark.slow
@pytest.mark.parametrize("size", [1e-4, 1.0])
@pytest.mark.parametrize("kind", DIFFERENCES)
def test_four_bits_give_the_half_difference_however_small_it_is(kind, size):
    mine = [x + np.float32(size) * DIFFERENCES[kind](x.shape).astype("f4") for x in WEIGHTS]
    after, half, _, _ = second_exchange(WEIGHTS, mine)
    for x, y, new, d in zip(WEIGHTS, mine, after, half, strict=True):
        np.testing.assert_array_equal(new, y - d)  # so that the sum is kept
        # A third of the variance at the edges of a step's range, and now and then a block skipped.
        assert np.sum((d - (y - x) / 2) ** 2) <= 0.35 * np.sum(((y - x) / 2) ** 2)
    np.testing.assert_array_equal(half[1], (mine[1] - WEIGHTS[1]) / 2)


@pytest.mark.slow
def test_messages_take_a_seventh_of_the_bytes():
    weights = [draw(1024, 256)]
    _, _, *messages = second_exchange(weights, [weights[0] + 1])
    assert sum(len(pickle.dumps(x)) for x in messages) < 2 * weights[0].nbytes / 7


@pytest.mark.slow
@pytest.mark.parametrize("expected", [0.0, 1e-4, 1.0])
def test_a_step_that_does_not_suit_moves_nothing_and_is_corrected(expected):
    mine = [x + 0.01 * draw(*x.shape, seed=5) for x in WEIGHTS]
    _, half, _, coded = exchange(WEIGHTS, mine, _lattice.first_spreads(WEIGHTS, 4) + expected)
    assert not half[0].any()
    np.testing.assert_allclose(np.median(coded.spreads), 0.01, rtol=0.15)


@pytest.mark.slow
def test_frozen_weights_stay_bit_for_bit():
    mine = [WEIGHTS[0], WEIGHTS[1], WEIGHTS[2] + 0.1]
    after, half, _, _ = exchange(WEIGHTS, mine, _lattice.first_spreads(WEIGHTS, 4) + 0.1)
    np.testing.assert_array_equal(after[0], WEIGHTS[0])
    assert half[2].any()


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 32])
@pytest.mark.parametrize("leaf", [0, 1])
@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_weights_that_are_not_finite_move_nobody(bits, leaf, bad):
    spoilt = [x + 0.1 for x in WEIGHTS]
    spoilt[leaf].flat[3] = bad
    spreads = _lattice.first_spreads(WEIGHTS, bits) + 0.1
    for offered, mine in ((spoilt, WEIGHTS), (WEIGHTS, spoilt)):
        after, half, _, _ = exchange(offered, mine, spreads, bits)
        chex.assert_trees_all_equal(after, mine)
        assert not any(x.any() for x in half)


@pytest.mark.slow
def test_32_bits_and_complex_weights_are_exact():
    for weights, bits in (WEIGHTS, 32), ([jnp.full(5000, 1 + 2j)], 4):
        mine = [3 * x for x in weights]
        _, half, _, _ = exchange(weights, mine, _lattice.first_spreads(weights, bits), bits)
        np.testing.assert_allclose(half[0], weights[0], rtol=1e-6)
