"""Warns if `error_feedback` saves little traffic, and names the arrays that are responsible.

`rates` has the compression ratio of each gradient array; 1 means uncompressed (dense). Traffic is
the bytes that one replica sends in a step. `notes` and `savings` record remarks for the report of
`measure_traffic`. A `Miss` is such a remark on a poorly compressed array: its name, its bytes and
the reason.
"""

from collections.abc import Iterator

import jax
import optax

from ..jax_tools import trees
from ..replicas import savings
from ..wire import notes
from ..wire.ring import all_reduce_bytes
from ._ratios import compressed, uncompressed
from .compressor import Compressor

# An array may take this many times the bytes of its ratio, since indices add bytes.
_TOLERATED_OVERHEAD = 2
_NO_SAVING = 0.9  # Above this share of the dense bytes, compression is not worth its errors.


def report(gradients: optax.Updates, rates: list[float], compressor: Compressor, axis: str) -> None:
    """Records the predicted traffic for `measure_traffic`, and warns if it is nearly dense."""
    leaves, num_replicas = jax.tree.leaves(gradients), jax.lax.axis_size(axis)
    notes.note(*_find_poorly_compressed(gradients, rates, compressor, num_replicas))
    savings.note_gradients(gradients, axis)
    uncompressed_bytes = savings.dense_bytes(uncompressed(leaves, rates), axis)
    compressed_arrays, their_rates = compressed(leaves, rates)
    compressed_bytes = compressor.traffic(compressed_arrays, their_rates, num_replicas)
    if uncompressed_bytes + compressed_bytes < _NO_SAVING * savings.dense_bytes(leaves, axis):
        return
    if uncompressed_bytes > compressed_bytes:
        cause = (
            "most of the traffic comes from arrays that are sent uncompressed. Check which arrays "
            "the `rate` and `dense` arguments exclude from compression"
        )
    else:
        cause = (
            "the compressed messages are hardly smaller than the full gradients. Increase the "
            "compression ratio `rate`, or use a different compressor"
        )
    # No warning if all ratios are 1, since the user then asked for no compression.
    savings.note_cause(cause, leaves, axis, warns=any(rate > 1 for rate in rates))


def _find_poorly_compressed(
    gradients: optax.Updates, rates: list[float], compressor: Compressor, num_replicas: int
) -> Iterator[notes.Miss]:
    """Yields the arrays that are uncompressed, or take far more bytes than their ratio promises."""
    for (name, x), rate in zip(trees.named_leaves(gradients), rates, strict=True):
        if rate == 1:
            sent_bytes = all_reduce_bytes(x.size * x.dtype.itemsize, num_replicas)
            yield notes.Miss(name, sent_bytes, "sent whole")
            continue
        dense_bytes = all_reduce_bytes(x.size * trees.wide_dtype(x).itemsize, num_replicas)
        sent_bytes = compressor.traffic([x], [rate], num_replicas)
        if sent_bytes > _TOLERATED_OVERHEAD * dense_bytes / rate:
            yield notes.Miss(
                name, sent_bytes, f"reaches a rate of {dense_bytes / sent_bytes:.0f}, not {rate:g}"
            )
