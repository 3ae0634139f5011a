"""Recognizes masks, sinusoidal tables and sparse filters by their values.

equinox and ONNX keep such buffers among the weights, and a model may look up their rows just as
it looks up embeddings.

These buffers stay in float. An array is "at hand" if this process can read its values: it is no
tracer, and all its shards are local.
"""

from typing import Any

import jax
import numpy as np
from jax.core import Tracer

_SAMPLE_ROWS = 16  # from each of two places, so that a file's large table is not read whole
# Sines in bfloat16 miss their recurrence by 0.003 of their size, random numbers by 1.4.
_SINE_TOLERANCE = 0.01
# Trained weights have no exact zeros; a triangular matrix has a half, a filter bank nine tenths.
MIN_SHARE_OF_ZEROS = 0.25

MASK, ONE_HOT, SINES = "mask", "one-hot", "sines"
SPARSE = "sparse"  # a constant only if the model also applies `stop_gradient` to it


def is_at_hand(array: Any) -> bool:
    """Tells whether this process can read all values of an array now."""
    if isinstance(array, jax.Array):
        return not isinstance(array, Tracer) and array.is_fully_addressable
    return isinstance(array, np.ndarray)


def classify(table: Any) -> str | None:
    """Classifies an array as MASK, ONE_HOT, SINES or SPARSE, from a sample of its rows.

    Returns None if it may be a trained weight, or if this process cannot read its values.
    """
    if not is_at_hand(table):
        return None
    # The longest axis but the last is taken for that of positions or tokens.
    position_axis = int(np.argmax(table.shape[:-1]))
    rows = np.moveaxis(np.asarray(table), position_axis, 0)
    if len(rows) < _SAMPLE_ROWS:
        return None
    # The first two rows may be zeros for padding tokens.
    samples = [rows[start : start + _SAMPLE_ROWS] for start in (2, len(rows) // 2)]
    samples = [sample.reshape(len(sample), -1).astype(np.float64) for sample in samples]
    values = np.unique(np.concatenate(samples))
    # Zero and one other value: a mask, or one-hot if no row has two nonzero entries.
    if len(values) == 2 and 0 in values and not np.isnan(values).any():
        is_one_hot = np.count_nonzero(np.concatenate(samples), axis=1).max() == 1
        return ONE_HOT if is_one_hot else MASK
    has_sines = (
        len(values) > 2 and np.isfinite(values).all() and all(map(_has_sine_columns, samples))
    )
    if has_sines:
        return SINES
    is_sparse = len(values) > 2 and np.mean(np.concatenate(samples) == 0) >= MIN_SHARE_OF_ZEROS
    return SPARSE if is_sparse else None


def _has_sine_columns(rows: np.ndarray) -> bool:
    """Tests each column for x[n - 1] + x[n + 1] = c x[n], which holds for sines and for lines."""
    middle, neighbors = rows[1:-1], rows[:-2] + rows[2:]
    # The least-squares fit of c for each column; the floor avoids 0 / 0 for a column of zeros.
    factors = (middle * neighbors).sum(0) / np.maximum((middle**2).sum(0), 1e-300)
    error = np.linalg.norm(neighbors - factors * middle)
    # Against the variation, since a large common offset would pass as a line.
    variation = np.linalg.norm(rows - rows.mean(0))
    return bool(error < min(_SINE_TOLERANCE * np.linalg.norm(middle), 0.1 * variation))
