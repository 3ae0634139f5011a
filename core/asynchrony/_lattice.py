"""Exchanges in four bits for each weight, between peers that keep nothing about each other.

Two peers' weights are close, but four bits cannot tell a weight itself that exactly. So an offer
holds only the last four bits of each weight's place on a fine grid,

    code = round(o / step)  modulo 16,

and the receiver supplies the rest from its own weight x: it takes the nearest grid point with that
code. This is right if |x - o| < 8 steps. A random rotation of each block of 1,024 weights makes
the block's differences Gaussian, so that one step suits all of them. The step follows from the
block's spread, the root mean square of x - o, in the last exchange. A few rotated weights travel
unrounded, from which the receiver measures today's spread. It skips a block whose step does not
suit that, and reports the spread with its answer.

The answer is the half difference of `exchange`, rounded to four bits. Both peers apply the rounded
value, so that no error of this code changes the sum of their weights.

References:
    P. Davies et al., "New Bounds for Distributed Mean Estimation and Variance Reduction", 2020,
        arXiv:2002.09268.
    Y. Lu, C. De Sa, "Moniqua: Modulo Quantized Communication in Decentralized SGD", 2020,
        arXiv:2002.11787.
"""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from .. import integers
from . import exchange

Leaves = list[jax.Array]  # a peer's weights, in float32 or better

_BITS, _LEVELS = 4, 16
_SIDE = 32  # a block is rotated as a square, from both sides
BLOCK = _SIDE**2
_NUM_PROBES = 16  # they tell a spread within 18%, for half a bit per weight
# Smaller arrays travel unrounded. Among them are the variances of batch normalization, which
# noise from the other weights of a block could make negative.
_LARGEST_EXACT = 4096
# Spreads in steps. Below the least, rounding adds a third of the difference's variance as noise;
# above the most, one weight of forty is decoded wrong, which does the same harm.
_LEAST_SPREAD, _USUAL_SPREAD, _MOST_SPREAD = 0.5, 1.5, 3.5
_GAUSSIAN_STEP = 0.335  # of 16 even levels, with least error for a unit normal (J. Max, 1960)


class CodedOffer(NamedTuple):
    """The weights of an offer."""

    signs: Any  # [BLOCK] bool: of the rotation
    steps: Any  # [blocks] float32
    probes: Any  # [blocks, _NUM_PROBES] float32: the first rotated weights
    codes: Any  # [blocks, BLOCK / 2] uint8
    exact: Leaves


class CodedHalf(NamedTuple):
    """The answer to a `CodedOffer`."""

    spreads: Any  # [blocks] float32
    steps: Any  # [blocks] float32; 0 for a block that is skipped
    codes: Any  # [blocks, BLOCK / 2] uint8
    exact: Leaves


def first_spreads(weights: Leaves, bits: int) -> np.ndarray:
    """[blocks] zeros: the first exchange only measures the spreads of the large arrays."""
    large, _ = _split(weights, bits)
    return np.zeros(sum(math.ceil(x.size / BLOCK) for x in large), np.float32)


def next_spreads(expected: np.ndarray, half: CodedHalf) -> np.ndarray:
    """The spreads to expect after an answer: they rise at once, and fall by half at most."""
    return np.maximum(half.spreads, expected / 2)


@functools.partial(jax.jit, static_argnames="bits")
def encode(weights: Leaves, spreads: Any, signs: Any, *, bits: int) -> CodedOffer:
    """The offer of weights that are expected to differ from the receiver's by `spreads`."""
    large, exact = _split(weights, bits)
    rotated = _rotate(_to_blocks(large), signs)
    steps = spreads / _USUAL_SPREAD
    places = jnp.round(_in_steps(rotated, steps))
    return CodedOffer(signs, steps, rotated[:, :_NUM_PROBES], _pack(_wrap(places)), exact)


@functools.partial(jax.jit, static_argnames="bits")
def answer(mine: Leaves, offer: CodedOffer, *, bits: int) -> tuple[Leaves, CodedHalf]:
    """`exchange.answer` in code. Nothing moves if either peer's weights are not finite."""
    large, exact = _split(mine, bits)
    rotated = _rotate(_to_blocks(large), offer.signs)
    spreads = _root_mean_square(rotated[:, :_NUM_PROBES] - offer.probes)
    suits = (spreads > _LEAST_SPREAD * offer.steps) & (spreads <= _MOST_SPREAD * offer.steps)

    difference = _wrap(_in_steps(rotated, offer.steps) - _unpack(offer.codes))
    halves = jnp.where(suits[:, None], difference * offer.steps[:, None] / 2, 0)
    steps = _GAUSSIAN_STEP * _root_mean_square(halves)
    levels = jnp.clip(jnp.floor(_in_steps(halves, steps)), -_LEVELS // 2, _LEVELS // 2 - 1)
    _, exact_halves = exchange.answer(exact, offer.exact)

    half = _zero_unless_finite(CodedHalf(spreads, steps, _pack(levels), exact_halves))
    decoded = decode(half, mine, offer.signs, bits=bits)
    return [x - d for x, d in zip(mine, decoded, strict=True)], half


@functools.partial(jax.jit, static_argnames="bits")
def decode(half: CodedHalf, like: Leaves, signs: Any, *, bits: int) -> Leaves:
    """The half for `exchange.settle`, in arrays `like` the weights; `signs` are the offer's."""
    half = _zero_unless_finite(half)
    rotated = (_unpack(half.codes) + 0.5) * half.steps[:, None]
    blocks = _hadamard(rotated) * jnp.where(signs, -1.0, 1.0)[None]

    leaves, exact, first = [], iter(half.exact), 0
    for x in like:
        if not _is_coded(x, bits):
            leaves.append(next(exact))
            continue
        end = first + math.ceil(x.size / BLOCK)
        leaves.append(blocks[first:end].reshape(-1)[: x.size].reshape(x.shape).astype(x.dtype))
        first = end
    return leaves


def _is_coded(x: jax.Array, bits: int) -> bool:
    return bits == _BITS and x.size > _LARGEST_EXACT and jnp.issubdtype(x.dtype, jnp.floating)


def _split(weights: Leaves, bits: int) -> tuple[Leaves, Leaves]:
    """The arrays that are coded, and those that travel as they are."""
    coded = [x for x in weights if _is_coded(x, bits)]
    return coded, [x for x in weights if not _is_coded(x, bits)]


def _to_blocks(arrays: Leaves) -> jax.Array:
    """[blocks, BLOCK] float32; no block holds weights of two arrays, whose spreads may differ."""
    padded = [jnp.pad(x.reshape(-1), (0, -x.size % BLOCK)).astype(jnp.float32) for x in arrays]
    return jnp.concatenate([jnp.zeros(0, jnp.float32), *padded]).reshape(-1, BLOCK)


def _rotate(blocks: jax.Array, signs: jax.Array) -> jax.Array:
    return _hadamard(jnp.where(signs[None], -blocks, blocks))


def _hadamard(blocks: jax.Array) -> jax.Array:
    """The orthonormal Walsh-Hadamard transform of each block, which is its own inverse."""
    factors = [np.array([[1, 1], [1, -1]], np.float32)] * round(math.log2(_SIDE))
    matrix = functools.reduce(np.kron, factors)
    squares = blocks.reshape(-1, _SIDE, _SIDE)
    for _ in range(2):
        squares = jnp.matmul(squares, matrix, precision="highest").swapaxes(1, 2)
    return squares.reshape(-1, BLOCK) / _SIDE


def _in_steps(blocks: jax.Array, steps: jax.Array) -> jax.Array:
    return blocks / jnp.where(steps > 0, steps, 1)[:, None]


def _wrap(places: jax.Array) -> jax.Array:
    """Modulo 16, into [-8, 8)."""
    return places - _LEVELS * jnp.floor(places / _LEVELS + 0.5)


def _root_mean_square(blocks: jax.Array) -> jax.Array:
    return jnp.sqrt(jnp.mean(jnp.square(blocks), axis=1))


def _pack(codes: jax.Array) -> jax.Array:
    return integers.pack(codes, _BITS, axis=1)


def _unpack(packed: jax.Array) -> jax.Array:
    return integers.unpack(packed, _BITS, (len(packed), BLOCK), axis=1).astype(jnp.float32)


def _zero_unless_finite(half: CodedHalf) -> CodedHalf:
    is_finite = exchange.is_finite(half)
    return jax.tree.map(lambda x: jnp.where(is_finite, x, 0), half)
