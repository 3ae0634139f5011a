"""Recognizes masks, sinusoidal tables and sparse filters by their values.

equinox and ONNX keep such buffers among the weights, and a model may look up their rows just as
it looks up embeddings.

A parameter stays in float while its values are those of such a buffer. Training may change them,
so each call tests them anew. An array is "at hand" if this process can read its values: it is no
tracer, and all its shards are local.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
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
    # The rows may be those of a large file, which NumPy reads only in part.
    tests = _test_kinds(np.asarray(table), np, np.float64)
    return next((kind for kind, passes in tests.items() if passes), None)


@functools.partial(jax.jit, static_argnames="kinds")
def is_among(table: jax.Array, kinds: tuple[str, ...]) -> jax.Array:
    """Whether `classify` gives one of `kinds` for an array, which may be traced."""
    tests = _test_kinds(jax.lax.stop_gradient(table), jnp, jnp.float32)
    return jnp.any(jnp.array([passes for kind, passes in tests.items() if kind in kinds], bool))


def _test_kinds(table: Any, xp: Any, dtype: Any) -> dict[str, Any]:
    """Tests a sample of rows for each kind, in NumPy or JAX (`xp`); at most one test passes."""
    # The longest axis but the last is taken for that of positions or tokens.
    rows = xp.moveaxis(table, int(np.argmax(table.shape[:-1])), 0)
    if len(rows) < _SAMPLE_ROWS:
        return {}
    # The first two rows may be zeros for padding tokens.
    samples = [rows[start : start + _SAMPLE_ROWS] for start in (2, len(rows) // 2)]
    samples = [sample.reshape(len(sample), -1).astype(dtype) for sample in samples]
    values = xp.concatenate(samples)
    lowest, highest = values.min(), values.max()
    is_varied = ~((values == lowest) | (values == highest)).all()  # it has three values or more
    # Zero and one other value: a mask, or one-hot if no row has two nonzero entries.
    is_binary = ~is_varied & ((lowest == 0) != (highest == 0))
    is_one_hot = (values != 0).sum(1).max() == 1
    is_finite = xp.isfinite(values).all()
    first, second = (_has_sine_columns(xp.where(is_finite, x, 0), xp) for x in samples)
    has_sines = is_varied & first & second
    return {
        ONE_HOT: is_binary & is_one_hot,
        MASK: is_binary & ~is_one_hot,
        SINES: has_sines,
        SPARSE: is_varied & ~has_sines & ((values == 0).mean() >= MIN_SHARE_OF_ZEROS),
    }


def _has_sine_columns(rows: Any, xp: Any) -> Any:
    """Tests each column for x[n - 1] + x[n + 1] = c x[n], which holds for sines and for lines."""
    middle, neighbors = rows[1:-1], rows[:-2] + rows[2:]
    # The least-squares fit of c for each column; the floor avoids 0 / 0 for a column of zeros.
    squares = xp.maximum((middle**2).sum(0), xp.finfo(rows.dtype).tiny)
    factors = (middle * neighbors).sum(0) / squares
    error = xp.linalg.norm(neighbors - factors[None] * middle)
    # Against the variation, since a large common offset would pass as a line.
    variation = xp.linalg.norm(rows - rows.mean(0, keepdims=True))
    return error < xp.minimum(_SINE_TOLERANCE * xp.linalg.norm(middle), 0.1 * variation)
