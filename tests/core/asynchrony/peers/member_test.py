"""Exchanges one after the other, over trees of mixed scales, signs and types."""

import tracemalloc
import types

import hypothesis
import hypothesis.strategies as st
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.asynchrony.peers.calls import Answer
from gossamer.core.asynchrony.peers.member import Member
from gossamer.core.asynchrony.peers.version_vector import Counter


class Pair:
    """Two members of one origin, each of which has made its arrays by one update."""

    def __init__(self, *lists, bits=4):
        self.members, donor = [], None
        for name in "ab":
            calls, arrays = types.SimpleNamespace(name=name), [jnp.asarray(x) for x in lists[0]]
            self.members.append(
                Member(calls, Counter(name, 0), arrays, donor, digest="", bits=bits)
            )
            donor = self.members[0].weights().standing
        self.update(lists)

    def update(self, lists):
        both = zip(self.members, lists, strict=True)
        self.lists = [one.update([jnp.asarray(x) for x in arrays], None) for one, arrays in both]

    def exchange(self, first):
        offer, settle = self.members[first].offer()
        answer = self.members[1 - first].answer(offer)
        assert isinstance(answer, Answer)
        settle(answer)
        self.update(self.lists)


def draw_pair(kind, scale, size, dtype, generator):
    """An array on each of two peers, which differ by a tenth of their scale."""
    pair = scale * (generator.normal(size=size) + 0.1 * generator.normal(size=(2, size)))
    is_special = generator.random(size) < 0.3
    least = float(jnp.finfo(dtype).min)
    if kind in ("variances", "log-probabilities"):  # over nine orders of magnitude
        pair = np.abs(pair) * 10 ** generator.uniform(-9, 0, size) * (1 if kind[0] == "v" else -1)
    elif kind == "frozen":
        pair[1] = pair[0]
    elif kind != "weights":
        pair[:, is_special] = {"pruned": 0, "masked": least, "infinite": -np.inf}[kind]
    return pair.astype(dtype)


ARRAYS = st.tuples(
    st.sampled_from(
        ["weights", "variances", "log-probabilities", "frozen", "pruned", "masked", "infinite"]
    ),
    st.sampled_from([1e-18, 1e-6, 1.0, 1e6, 1e30]),
    st.sampled_from([3, 5200]),
    st.sampled_from([np.float32, jnp.bfloat16]),
)


@pytest.mark.release
@hypothesis.settings(max_examples=60, derandomize=True)
@hypothesis.given(st.lists(ARRAYS, min_size=1, max_size=4), st.sampled_from([4, 32]))
@hypothesis.example([("weights", 1e-6, 5200, np.float32)], 4)  # Few others go in four bits.
def test_every_array_reaches_its_mean_and_keeps_its_constants_and_its_sign(arrays, bits):
    generator = np.random.default_rng(0)
    pairs = [draw_pair(*array, generator) for array in arrays]
    peers = Pair(*zip(*pairs, strict=True), bits=bits)
    # A peer's grid at most halves with each of its offers, so twelve offers each take the largest
    # error from a quarter of the scale to about 1e-4 of it.
    for number in range(24):
        peers.exchange(number % 2)
        for pair, (kind, *_), *now in zip(pairs, arrays, *peers.lists, strict=True):
            now, is_constant = np.stack(now), pair[0] == pair[1]
            if kind == "weights":  # Some are equal by chance, beside others that move.
                continue
            if kind in ("pruned", "masked", "infinite"):
                is_constant &= (pair[0] == 0) | (pair[0].astype(float) < -1e38)
            np.testing.assert_array_equal(now[:, is_constant], pair[:, is_constant])
            if kind in ("variances", "log-probabilities"):
                np.testing.assert_array_equal(np.sign(now), np.sign(pair))
    for pair, (_, scale, _, dtype), *now in zip(pairs, arrays, *peers.lists, strict=True):
        mean, precision = pair.astype(float).mean(axis=0), 4 * float(jnp.finfo(dtype).eps)
        for array in now:
            np.testing.assert_allclose(np.asarray(array, float), mean, precision, 1e-3 * scale)


@pytest.mark.release
def test_an_exchange_takes_little_more_memory_than_the_half_of_each_peer():
    generator = np.random.default_rng(0)
    pairs = [draw_pair("weights", 1.0, 2**18, np.float32, generator) for _ in range(32)]
    peers = Pair(*zip(*pairs, strict=True))
    peers.exchange(0)  # which only measures
    tracemalloc.start()  # NumPy reports its arrays
    try:
        peers.exchange(0)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 2 <= peak / peers.members[0].num_bytes < 2.6


@pytest.mark.slow
@pytest.mark.parametrize("sign", [1, -1])
def test_a_variance_that_has_fallen_since_its_offer_keeps_its_sign(sign):
    peers = Pair([sign * np.float32([8, 8])], [sign * np.float32([2, 2])])
    offer, settle = peers.members[0].offer()
    settle(peers.members[1].answer(offer))  # The half is -3.
    peers.update([[sign * np.float32([1, 7])], peers.lists[1]])
    np.testing.assert_array_equal(peers.lists[0][0], [sign * 0.5, sign * 4])
