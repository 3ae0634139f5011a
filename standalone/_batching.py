"""Cuts samples into the batches that calibrate a model.

Batches have no padding, whose rows would count in the Gram matrices like those of real tokens.
Texts and recordings are cut to one of a few lengths instead.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ..core.onnx_graphs.graph import Input
from ._texts import MASK, Batch

TOKENS, BATCH_TOKENS = 20_000, 1024  # tokens or frames of all batches, and of one
FRAME = 320  # values of a waveform: the 20 ms at 16 kHz of wav2vec 2.0 and its like
_LEAST_BATCHES = 4  # of each length; smaller ones are made of few samples
_LENGTH_QUANTILES = 0.1, 0.5, 0.85
_BATCH_ELEMENTS = 2**19  # of a batch of arrays: about four images


class Samples(NamedTuple):
    """Batches, and how much of the user's samples is in them."""

    batches: list[Batch]
    used: int
    given: int
    joined: int = 0  # further long texts, which are made of short ones


def choose[Item](items: Sequence[Item], number: int) -> list[Item]:
    """Draws at most `number` items, in a fixed random order."""
    return [items[i] for i in np.random.default_rng(0).permutation(len(items))[:number].tolist()]


def has_open_lengths(inputs: Sequence[Input]) -> bool:
    """Tells whether all inputs are [rows, length], of any length."""
    shapes = [("any", "any") if x.shape is None else x.shape for x in inputs]
    return all(len(shape) == 2 and isinstance(shape[1], str) for shape in shapes)


def find_fixed_rows(inputs: Sequence[Input], axes: Mapping[str, int]) -> int | None:
    """Finds the batch size, if the graph prescribes one on the axes of its samples."""
    sizes = (x.shape[axes[x.name]] for x in inputs if x.shape and x.name in axes)
    return next((size for size in sizes if isinstance(size, int)), None)


def find_lengths(arrays: Batch) -> np.ndarray | None:
    """Finds the lengths [samples] of tokens or sound with a mask, and padding at their ends."""
    if MASK not in arrays:
        return None
    mask = arrays[MASK] > 0
    if any(x.ndim != 2 or x.shape != mask.shape for x in arrays.values()):
        return None
    lengths = mask.sum(1)
    return lengths if np.array_equal(mask, np.arange(mask.shape[1]) < lengths[:, None]) else None


def cut_evenly(arrays: Batch, axes: Mapping[str, int], fixed_rows: int | None) -> list[Batch]:
    """Cuts arrays along their `axes` into ten or more batches of one size."""
    number = next(arrays[name].shape[axis] for name, axis in axes.items())
    largest = max(x.size // number for x in arrays.values())
    rows = fixed_rows or max(min(_BATCH_ELEMENTS // max(largest, 1), number // 10), 1)
    return [
        {name: x.take(range(start, start + rows), axes[name]) for name, x in arrays.items()}
        for start in range(0, number - rows + 1, rows)
    ]


def cut_without_padding(
    arrays: Batch, lengths: np.ndarray, fixed_rows: int | None, tokens: int = TOKENS
) -> list[Batch]:
    """Cuts each sample to the longest of a few lengths that it has; a text keeps its closing token.

    Args:
        arrays: [samples, length] each.
        lengths: [samples], without padding.
        fixed_rows: the batch size, if the graph prescribes one.
        tokens: how many tokens, or frames of sound, the batches should have in all.
    """
    is_sound = any(x.dtype.kind == "f" for name, x in arrays.items() if name != MASK)
    is_sound &= "input_ids" not in arrays
    unit = FRAME if is_sound else 1
    # Each length is compiled, so there are few. A sample below the shortest is in no group.
    cuts = np.unique(np.quantile(lengths, _LENGTH_QUANTILES, method="lower"))
    groups = np.searchsorted(cuts, lengths, side="right") - 1
    batches = []
    for group, length in enumerate(cuts.astype(int).tolist()):
        members = np.flatnonzero(groups == group)
        most_rows = BATCH_TOKENS * unit // max(length, 1)
        rows = fixed_rows or max(min(most_rows, len(members) // _LEAST_BATCHES), 1)
        for start in range(0, len(members) - rows + 1, rows) if length else ():
            chosen = members[start : start + rows]
            columns = np.tile(np.arange(length), (rows, 1))  # [rows, length]
            if not is_sound:
                columns[:, -1] = lengths[chosen] - 1  # the closing token
            batches.append({name: x[chosen[:, None], columns] for name, x in arrays.items()})
    batches = choose(batches, len(batches))
    sizes = np.cumsum([next(iter(batch.values())).size for batch in batches])
    # At least two, since one is held out.
    return batches[: max(int(np.searchsorted(sizes, tokens * unit)) + 1, 2)]


def count_rows(batches: Sequence[Batch]) -> int:
    """Counts the samples of batches that have them on their first axis."""
    return sum(len(next(iter(batch.values()))) for batch in batches)
