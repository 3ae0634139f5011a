"""The offer of one array, and the half difference that answers it.

Whole blocks go by `lattice` where they bear its noise. All other elements travel as they are, so
that those which are equal on two peers stay so, bit for bit.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from . import lattice
from .lattice import BLOCK

SMALL = 4 * BLOCK  # Arrays of up to this many elements travel unrounded, in every offer.
_PIECE = 256  # blocks at a time, which fit a processor's cache


class Part(NamedTuple):
    """An offer or a half, for one array."""

    is_coded: np.ndarray  # [whole blocks] bool
    coded: list  # a `lattice.CodedOffer` or a `lattice.CodedHalf` for each piece of those blocks
    exact_blocks: np.ndarray  # [other blocks, BLOCK]
    tail: np.ndarray  # the elements after the whole blocks


def expect(array_size: int, distance: float) -> np.ndarray:
    """Gives all [whole blocks] the spread of their array, where no more is known."""
    return np.full(array_size // BLOCK, distance, np.float32)


def offer(array: np.ndarray, spreads: np.ndarray | None, signs: np.ndarray) -> Part:
    """Makes the offer of an array, coded only if its blocks have expected `spreads`."""
    num_blocks = 0 if spreads is None or np.iscomplexobj(array) else len(spreads)
    blocks, tail = _cut(array, num_blocks)  # [num_blocks, BLOCK], [other elements]
    is_coded = np.zeros(num_blocks, bool)
    for start in range(0, num_blocks, _PIECE):
        is_coded[start : start + _PIECE] = lattice.bears_noise(blocks[start : start + _PIECE])
    coded = []
    if spreads is not None:
        coded = [lattice.encode(blocks[rows], spreads[rows], signs) for rows in _pieces(is_coded)]
    return Part(is_coded, coded, blocks[~is_coded], tail.copy())


def answer(array: np.ndarray, offered: Part, signs: np.ndarray) -> Part:
    """Codes half the difference of the receiver's array and the offered one."""
    blocks, tail = _cut(array, len(offered.is_coded))
    pieces = zip(_pieces(offered.is_coded), offered.coded, strict=True)
    return Part(
        offered.is_coded,
        [lattice.answer(blocks[rows], piece, signs) for rows, piece in pieces],
        difference(blocks[~offered.is_coded], offered.exact_blocks, 0.5),
        difference(tail, offered.tail, 0.5),
    )


def decode(half: Part, signs: np.ndarray) -> np.ndarray:
    """Decodes a half to [elements], which the offer's sender adds, and its receiver subtracts."""
    change = np.zeros(len(half.is_coded) * BLOCK + half.tail.size, half.tail.dtype)
    blocks, tail = _cut(change, len(half.is_coded))  # views, through which `change` is filled
    for rows, piece in zip(_pieces(half.is_coded), half.coded, strict=True):
        blocks[rows[piece.suits]] = lattice.decode(piece, signs)  # skipped blocks stay zero
    blocks[~half.is_coded], tail[:] = half.exact_blocks, half.tail
    return change


def next_spreads(expected: np.ndarray, half: Part) -> np.ndarray:
    """Returns the spreads [whole blocks] to expect after an answer."""
    spreads = expected.copy()
    for rows, piece in zip(_pieces(half.is_coded), half.coded, strict=True):
        spreads[rows] = lattice.next_spreads(expected[rows], piece)
    return spreads


def difference(one: np.ndarray, other: np.ndarray, share: float) -> np.ndarray:
    """Takes a share of ``one - other``, without overflow; it is 0 where either is infinite."""
    with np.errstate(invalid="ignore"):
        found = share * one - share * other
    return np.where(np.isfinite(found), found, 0)


def _cut(array: np.ndarray, num_blocks: int) -> tuple[np.ndarray, np.ndarray]:
    """Cuts an array into views of its first [num_blocks, BLOCK] elements, and of the others."""
    blocks, tail = np.split(np.ravel(array), [num_blocks * BLOCK])
    return blocks.reshape(num_blocks, BLOCK), tail


def _pieces(is_coded: np.ndarray) -> Iterator[np.ndarray]:
    """Returns the indices of the coded blocks, a few at a time."""
    rows = np.flatnonzero(is_coded)
    return (rows[start : start + _PIECE] for start in range(0, len(rows), _PIECE))
