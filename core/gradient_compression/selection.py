"""Selects the gradient elements to send: the exact top k, or the largest element of each chunk.

Chunkwise selection approximates top-k in a single pass, without sorting. It splits a flattened
array of p elements into k = p // C chunks of C elements. The chunks are strided, so that all of
them can be searched with vector instructions. Chunk c contains the elements

    c, c + k, c + 2 k, ..., c + (C - 1) k.

Any remaining elements form one more, shorter chunk. A selected element is identified by its offset
within its chunk, which fits in one byte if C is at most 256.

To find the maximum and its offset with one reduction, the lowest bits of each float32 magnitude are
overwritten with the offset, and the results are compared as integers. Magnitudes with a relative
difference below C * 2^-23 therefore count as equal. NaN counts as larger than any number.

In identifiers, `rate` is the compression ratio, and `chunk` the chunk size C.

References:
    C.-Y. Chen et al., "ScaleCom: Scalable Sparsified Gradient Compression for
        Communication-Efficient Distributed Training", 2020, arXiv:2104.11125.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ..jax_tools import accelerators

LARGEST_CHUNK = 1 << 16


class Selection(NamedTuple):
    """A method that selects elements of an array and encodes their indices for sending."""

    choose: Callable[[jax.Array, float], jax.Array]
    """Returns the k encoded indices, given an array and the compression ratio."""
    locate: Callable[[jax.Array, int, float], jax.Array]
    """Decodes indices to int32 positions in the flattened array, given its size and the ratio."""
    count: Callable[[int, float], int]
    """Returns the number k of selected elements, given the array's size and the ratio."""
    index_bytes: Callable[[float], int]
    """Returns the bytes of one encoded index, given the compression ratio."""
    replace: Callable[[jax.Array, jax.Array, jax.Array, float], jax.Array] | None = None
    """Optional: sets an array's elements at k encoded indices to k values, without a scatter."""


def num_chunks(size: int, chunk: int) -> int:
    """Returns the number of chunks in an array of `size` elements, counting a partial chunk."""
    return -(-size // chunk)


def offset_dtype(chunk: int) -> Any:
    """Returns the smallest unsigned dtype for offsets within a chunk of `chunk` elements."""
    if not 1 <= chunk <= LARGEST_CHUNK:
        raise ValueError(f"`chunk` must be from 1 to {LARGEST_CHUNK}, got {chunk}.")
    return jnp.uint8 if chunk <= 256 else jnp.uint16


@functools.partial(jax.jit, static_argnames="chunk")  # Arrays of equal shape share one trace.
def largest_in_chunks(x: jax.Array, chunk: int) -> jax.Array:
    """Returns the offset of the element of largest magnitude in each chunk.

    Args:
        x: an array of any shape, with at least one element.
        chunk: the number of elements per chunk, at most 65,536.

    Returns:
        A vector with one offset per chunk. `positions` converts offsets to array indices.

    Example:
        >>> from gossamer.core.gradient_compression.selection import largest_in_chunks, positions
        >>> offsets = largest_in_chunks(jnp.array([1.0, -5.0, 3.0, 2.0]), 2)
        >>> positions(offsets, 4, 2).tolist()  # Chunks are (1, 3) and (-5, 2).
        [2, 1]
    """
    dtype = offset_dtype(chunk)
    x = x.reshape(-1)
    columns = x.size // chunk
    # Each column of `head` is one strided chunk. `tail`, the remainder, is one more column.
    head, tail = x[: chunk * columns].reshape(chunk, columns), x[chunk * columns :]
    parts = [_largest(part) for part in (head, tail[:, None]) if part.size]
    return jnp.concatenate(parts).astype(dtype)


def random_in_chunks(key: jax.Array, size: int, chunk: int) -> jax.Array:
    """Returns one uniformly random offset per chunk, in the format of `largest_in_chunks`."""
    num_full_chunks, remainder = divmod(size, chunk)
    sizes = jnp.full(num_chunks(size, chunk), chunk)
    if remainder:
        sizes = sizes.at[num_full_chunks].set(remainder)
    drawn = jax.random.randint(key, sizes.shape, 0, sizes)
    return drawn.astype(offset_dtype(chunk))


@functools.partial(jax.jit, static_argnames=("size", "chunk"))
def positions(offsets: jax.Array, size: int, chunk: int) -> jax.Array:
    """Converts offsets within chunks to indices into the flattened array of `size` elements.

    For 7 elements and chunks of 3, the chunks are (0, 2, 4), (1, 3, 5) and the remainder (6). The
    offsets [2, 0, 0] thus give the indices [4, 1, 6].

    Returns:
        An int32 array with the shape of `offsets`, whose last axis has one entry per chunk.
    """
    num_full_chunks = size // chunk
    chunk_index = jnp.arange(offsets.shape[-1], dtype=jnp.int32)
    # Full chunks are strided. The partial chunk is contiguous, and lies at the end of the array.
    is_full = chunk_index < num_full_chunks
    stride = jnp.where(is_full, num_full_chunks, 1)
    start = jnp.where(is_full, chunk_index, chunk * num_full_chunks)
    start, stride = (jnp.broadcast_to(x, offsets.shape) for x in (start, stride))
    return start + stride * offsets.astype(jnp.int32)


@functools.partial(jax.jit, static_argnames="chunk")
def replace_in_chunks(x: jax.Array, offsets: jax.Array, values: jax.Array, chunk: int) -> jax.Array:
    """Sets one element of each chunk of `x`; `offsets` and `values` have one entry per chunk.

    Unlike a scatter, this is elementwise, so an accelerator fuses it with the code around it.
    """
    columns, remainder = divmod(x.size, chunk)

    def spread(by_chunk: jax.Array) -> jax.Array:
        """Gives each element of `x` the entry of its chunk."""
        head, tail = jnp.tile(by_chunk[:columns], chunk), jnp.tile(by_chunk[columns:], remainder)
        return jnp.concatenate([head, tail]).reshape(x.shape)

    rows = jnp.arange(chunk, dtype=offsets.dtype)
    own_offsets = jnp.concatenate([jnp.repeat(rows, columns), rows[:remainder]]).reshape(x.shape)
    return jnp.where(own_offsets == spread(offsets), spread(values), x)


def largest(x: jax.Array, count: int) -> jax.Array:
    """Returns the flat indices of the `count` elements with the largest magnitudes."""
    return jax.lax.top_k(jnp.abs(x.reshape(-1)), count)[1]


def to_chunk(rate: float) -> int:
    """Returns the chunk size for a compression ratio; one element of each chunk is sent."""
    return max(round(rate), 1)


def _to_count(size: int, rate: float) -> int:
    """Returns how many of `size` elements exact top-k sends at this compression ratio."""
    return min(max(round(size / rate), 1), size)


CHUNKWISE = Selection(
    choose=lambda x, rate: largest_in_chunks(x, to_chunk(rate)),
    locate=lambda offsets, size, rate: positions(offsets, size, to_chunk(rate)),
    count=lambda size, rate: num_chunks(size, to_chunk(rate)),
    index_bytes=lambda rate: jnp.dtype(offset_dtype(to_chunk(rate))).itemsize,
    replace=lambda x, offsets, values, rate: replace_in_chunks(x, offsets, values, to_chunk(rate)),
)
"""Selects the largest element of each chunk, in one pass. An index takes one or two bytes."""

SORTED = Selection(
    choose=lambda x, rate: largest(x, _to_count(x.size, rate)),
    locate=lambda indices, size, rate: indices,
    count=_to_count,
    index_bytes=lambda rate: 4,
)
"""Selects the exact top k by sorting. An index takes four bytes."""


def _largest(chunks: jax.Array) -> jax.Array:
    """Returns the int32 row index of the largest magnitude in each column of a matrix.

    This is an argmax at the cost of a plain maximum: each magnitude's lowest bits are replaced by
    its row index, which the maximum carries along. For 100 rows, those are the lowest 7 bits.
    """
    index_bits = max(len(chunks) - 1, 1).bit_length()
    index_mask = (1 << index_bits) - 1
    # Non-negative floats have the same order as their bit patterns do when read as integers.
    magnitudes = jax.lax.bitcast_convert_type(jnp.abs(chunks).astype(jnp.float32), jnp.int32)
    row_indices = jax.lax.broadcasted_iota(jnp.int32, chunks.shape, 0)
    magnitude_and_index = (magnitudes & ~index_mask) | row_indices
    return _max_rows(magnitude_and_index) & index_mask


def _max_rows(x: jax.Array) -> jax.Array:
    """Returns the maximum of each column of a matrix, by repeatedly halving the number of rows.

    On a CPU this is faster than ``jnp.max``, for which XLA splits a long reduction into stages and
    writes the input of the first stage to memory. Here, XLA fuses three halvings into one loop. A
    barrier after every third halving keeps it from fusing more. An accelerator would launch a
    kernel for each of these parts, so it takes ``jnp.max``.
    """
    if accelerators.find_platform() != "cpu":
        return jnp.max(x, axis=0)
    level = 0
    while len(x) > 1:
        half = (len(x) + 1) // 2
        # With an odd number of rows, both halves contain the middle row.
        x = jnp.maximum(x[:half], x[-half:])
        level += 1
        x = jax.lax.optimization_barrier(x) if level % 3 == 0 else x
    return x[0]
