"""Batches variable-length recordings into few shapes, to limit recompilation.

A row is one recording of a batch. Paddings are 1 at padded positions, and 0 elsewhere.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

BATCH_SECONDS = 40.0  # audio per batch
SHORTEST_SECONDS = 0.1  # waveforms are padded to at least this


def group(waveforms: Sequence[np.ndarray], sample_rate: int) -> Iterator[list[int]]:
    """Yields batches of indices of similarly long waveforms ``[samples]``, the longest first."""
    order = sorted(range(len(waveforms)), key=lambda index: -len(waveforms[index]))
    while order:
        # The longest remaining waveform sets the padded length, and so how many fit in a batch.
        padded_length = _bound(len(waveforms[order[0]]), sample_rate)
        batch_size = max(1, int(BATCH_SECONDS * sample_rate / padded_length))
        yield order[:batch_size]
        order = order[batch_size:]


def stack(waveforms: Sequence[np.ndarray], sample_rate: int) -> tuple[np.ndarray, np.ndarray]:
    """Pads waveforms ``[samples]`` into one batch, with empty rows up to a power of two.

    Returns:
        Samples and paddings, both ``[rows, samples]`` float32.
    """
    rows = 1 << (len(waveforms) - 1).bit_length()
    return pad_rows(waveforms, (rows, _bound(max(map(len, waveforms)), sample_rate)))


def pad_rows(
    rows: Sequence[np.ndarray], shape: tuple[int, int], dtype: Any = np.float32
) -> tuple[np.ndarray, np.ndarray]:
    """Zero-pads rows ``[n, ...]`` to ``[*shape, ...]``; returns the array and its paddings."""
    trailing_shape = np.shape(rows[0])[1:] if len(rows) else ()
    values, paddings = np.zeros((*shape, *trailing_shape), dtype), np.ones(shape, np.float32)
    for index, row in enumerate(rows):
        values[index, : len(row)] = row
        paddings[index, : len(row)] = 0
    return values, paddings


def _bound(num_samples: int, sample_rate: int) -> int:
    """Returns the padded length for `num_samples`, from a geometric series of ratio 1.5."""
    padded_length = SHORTEST_SECONDS * sample_rate
    while padded_length < num_samples:
        padded_length *= 1.5
    return int(padded_length)
