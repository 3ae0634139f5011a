"""The code of four bits, against the exact half difference."""

import pickle

import numpy as np
import pytest

from gossamer.core.asynchrony.peers import halves, lattice

from ....arrays import draw

WEIGHTS = draw(300_000)  # more than one piece, and a tail


def exchange(offered, mine, spreads, seed=3):
    """The half that both peers apply, and both messages."""
    signs = lattice.draw_signs(np.random.default_rng(seed))
    offer = halves.offer(offered, spreads, signs)
    answer = halves.answer(mine, offer, signs)
    return halves.decode(answer, signs), offer, answer


def second_exchange(offered, mine):
    first = halves.expect(offered.size, 0.0)
    spreads = halves.next_spreads(first, exchange(offered, mine, first)[2])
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
    mine = WEIGHTS + np.float32(size) * DIFFERENCES[kind](WEIGHTS.shape).astype("f4")
    half, offer, _ = second_exchange(WEIGHTS, mine)
    exact = (mine - WEIGHTS) / 2
    assert offer.is_coded.all()
    # A third of the variance at the edges of a step's range, and now and then a block skipped.
    assert np.sum((half - exact) ** 2) <= 0.35 * np.sum(exact**2)
    np.testing.assert_array_equal(half[-offer.tail.size :], exact[-offer.tail.size :])


@pytest.mark.slow
def test_messages_take_a_seventh_of_the_bytes():
    weights = draw(1024, 256)
    _, *messages = second_exchange(weights, weights + 1)
    assert sum(len(pickle.dumps(x)) for x in messages) < 2 * weights.nbytes / 7


@pytest.mark.slow
@pytest.mark.parametrize("expected", [0.0, 1e-4, 1.0])
def test_a_step_that_does_not_suit_moves_nothing_and_is_corrected(expected):
    mine = WEIGHTS + 0.01 * draw(WEIGHTS.size, seed=5)
    half, offer, answer = exchange(WEIGHTS, mine, halves.expect(WEIGHTS.size, expected))
    assert not half[: -offer.tail.size].any()
    np.testing.assert_allclose(np.median(answer.coded[0].spreads), 0.01, rtol=0.15)


@pytest.mark.slow
def test_frozen_blocks_stay_bit_for_bit():
    is_frozen = np.arange(WEIGHTS.size) < 100 * lattice.BLOCK
    half, _, _ = second_exchange(WEIGHTS, np.where(is_frozen, WEIGHTS, WEIGHTS + 0.1))
    assert not half[is_frozen].any()
    assert half[~is_frozen].any()


@pytest.mark.slow
@pytest.mark.parametrize("bad", [np.inf, np.finfo(np.float32).min])
def test_a_mask_that_only_the_receiver_has_spoils_no_block(bad):
    mine = WEIGHTS + 0.1
    mine[3] = bad
    half, _, answer = second_exchange(WEIGHTS, mine)
    assert not half[: lattice.BLOCK].any()
    assert np.isfinite(half).all()
    assert np.isfinite(answer.coded[0].spreads).all()


@pytest.mark.slow
def test_32_bits_and_complex_weights_are_exact():
    for weights, spreads in (WEIGHTS, None), (np.full(5000, 1 + 2j), halves.expect(5000, 1.0)):
        np.testing.assert_allclose(exchange(weights, 3 * weights, spreads)[0], weights, rtol=1e-6)
