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

All of this is NumPy on the host, beside the steps of the device.

References:
    P. Davies et al., "New Bounds for Distributed Mean Estimation and Variance Reduction", 2020,
        arXiv:2002.09268.
    Y. Lu, C. De Sa, "Moniqua: Modulo Quantized Communication in Decentralized SGD", 2020,
        arXiv:2002.11787.
"""

import functools
from typing import NamedTuple

import numpy as np

_LEVELS = 16
_SIDE = 32  # a block is rotated as a square, from both sides
BLOCK = _SIDE**2
_HADAMARD = functools.reduce(np.kron, [np.array([[1, 1], [1, -1]], np.float32)] * 5)  # 32 by 32
_NUM_PROBES = 16  # they tell a spread within 18%, for half a bit per weight
# Spreads in steps. Below the least, rounding adds a third of the difference's variance as noise;
# above the most, one weight of forty is decoded wrong, which does the same harm.
_LEAST_SPREAD, _USUAL_SPREAD, _MOST_SPREAD = 0.5, 1.5, 3.5
_GAUSSIAN_STEP = 0.335  # of 16 even levels, with least error for a unit normal (J. Max, 1960)
_FINEST_STEP = 2**-20  # of a block's largest weight: eight times the rounding of float32
_SCALES = 1e-12, 1e15  # of that weight, between which squares neither vanish nor overflow
# Of normal weights, one in 1,500 is this small beside the largest of its block.
_DWARFED, _MOST_DWARFED = 2**-12, BLOCK // 16


class CodedOffer(NamedTuple):
    """Blocks of an offer."""

    steps: np.ndarray  # [blocks] float32
    probes: np.ndarray  # [blocks, _NUM_PROBES] float32: the first rotated weights
    codes: np.ndarray  # [blocks, BLOCK / 2] uint8


class CodedHalf(NamedTuple):
    """The answer to a `CodedOffer`."""

    spreads: np.ndarray  # [blocks] float32
    suits: np.ndarray  # [blocks] bool; the other blocks are skipped
    steps: np.ndarray  # [suiting blocks] float32
    codes: np.ndarray  # [suiting blocks, BLOCK / 2] uint8


def draw_signs(generator: np.random.Generator) -> np.ndarray:
    """Draws [BLOCK] of 1 and -1, for the rotations of one exchange."""
    return generator.choice(np.array([1, -1], np.int8), BLOCK)


def bears_noise(blocks: np.ndarray) -> np.ndarray:
    """Tells which [blocks] may be coded, since the code's noise reaches all weights of a block.

    It would make a variance negative, fill in a pruned weight, and drown weights beside a mask.
    """
    least, most = blocks.min(axis=1), blocks.max(axis=1)
    peaks, sizes = np.maximum(-least, most), np.abs(blocks)
    has_both_signs = (least < 0) & (most > 0)
    has_no_zero = sizes.min(axis=1) > 0
    has_one_scale = np.count_nonzero(sizes < _DWARFED * peaks[:, None], axis=1) <= _MOST_DWARFED
    is_in_range = (peaks > _SCALES[0]) & (peaks < _SCALES[1])
    return has_both_signs & has_no_zero & has_one_scale & is_in_range


def next_spreads(expected: np.ndarray, half: CodedHalf) -> np.ndarray:
    """Returns the spreads to expect next: they rise at once, and fall by half at most."""
    return np.maximum(half.spreads, expected / 2)


def encode(blocks: np.ndarray, spreads: np.ndarray, signs: np.ndarray) -> CodedOffer:
    """Codes [blocks, BLOCK] as an offer; `spreads` [blocks] are the expected differences."""
    rotated = _rotate(blocks, signs)
    # The rotation has made the differences Gaussian, so that one step suits a whole block.
    peaks = np.maximum(-rotated.min(axis=1), rotated.max(axis=1))
    steps = np.maximum(spreads / _USUAL_SPREAD, _FINEST_STEP * peaks)  # [blocks]
    places = np.rint(rotated / steps[:, None])  # on the grid; only their last four bits travel
    return CodedOffer(steps, rotated[:, :_NUM_PROBES].copy(), _pack(places))


def answer(blocks: np.ndarray, offer: CodedOffer, signs: np.ndarray) -> CodedHalf:
    """Codes half the difference of the receiver's weights [blocks, BLOCK] and the offered ones."""
    with np.errstate(over="ignore", invalid="ignore"):  # where only the receiver has a mask
        rotated = _rotate(blocks, signs)
        spreads = _root_mean_square(rotated[:, :_NUM_PROBES] - offer.probes)
    spreads = np.nan_to_num(spreads, posinf=0)
    # [blocks]: a grid that is too coarse adds noise, and one too fine is decoded wrong.
    suits = (spreads > _LEAST_SPREAD * offer.steps) & (spreads <= _MOST_SPREAD * offer.steps)

    grid = offer.steps[suits]
    differences = rotated[suits] / grid[:, None] - _unpack(offer.codes[suits])  # in steps
    differences -= _LEVELS * np.rint(differences / _LEVELS)  # from the nearest point of that code
    # The differences are rounded to 16 levels of their own, [suiting blocks, BLOCK] in -8 ... 7.
    steps = _GAUSSIAN_STEP * _root_mean_square(differences)
    levels = np.clip(np.floor(differences / steps[:, None]), -_LEVELS // 2, _LEVELS // 2 - 1)
    # `grid` turns steps into units of the weights, and the 2 makes the difference a half.
    return CodedHalf(spreads, suits, steps * grid / 2, _pack(levels + _LEVELS // 2))


def decode(half: CodedHalf, signs: np.ndarray) -> np.ndarray:
    """Decodes an answer into half the difference of two peers' weights.

    Dequantizes the codes to float32 [suiting blocks, BLOCK], and undoes the rotation by `signs`,
    which are the offer's.
    """
    middles = _unpack(half.codes) - np.float32((_LEVELS - 1) / 2)  # -7.5 ... 7.5
    return _hadamard(middles * half.steps[:, None]) * signs[None]


def _rotate(blocks: np.ndarray, signs: np.ndarray) -> np.ndarray:
    return _hadamard(blocks.astype(np.float32, copy=False) * signs[None].astype(np.float32))


def _hadamard(blocks: np.ndarray) -> np.ndarray:
    """Returns the orthonormal Walsh-Hadamard transform of each block, which is its own inverse."""
    # H_1024 is the Kronecker product of H_32 with itself: two small products replace a large one.
    squares = blocks.reshape(-1, _SIDE, _SIDE)
    return (_HADAMARD @ squares @ (_HADAMARD / _SIDE)).reshape(-1, BLOCK)


def _root_mean_square(blocks: np.ndarray) -> np.ndarray:
    return np.sqrt(np.einsum("ij,ij->i", blocks, blocks) / blocks.shape[1])


def _pack(places: np.ndarray) -> np.ndarray:
    """Packs whole numbers modulo 16; a byte holds one of each half of a block."""
    codes = places.astype(np.int32).astype(np.uint8) & (_LEVELS - 1)
    return codes[:, : BLOCK // 2] + _LEVELS * codes[:, BLOCK // 2 :]


def _unpack(packed: np.ndarray) -> np.ndarray:
    return np.concatenate([packed & (_LEVELS - 1), packed // _LEVELS], axis=1).astype(np.float32)
