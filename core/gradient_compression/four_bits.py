"""Averages arrays over the replicas while sending only 4 bits per element.

An all-reduce cannot sum quantized values that have different scales. So each of the n replicas
splits its quantized array into n chunks, and the mean is computed in two phases:

    1. Replica j receives chunk j from every replica, dequantizes the chunks, and averages them.
    2. It quantizes this average, and sends it to all replicas.

This sends as many elements as a ring all-reduce, in two rounds of communication for any n. Two
replicas need only one round, in which they swap their quantized arrays.

Each replica also gets its "contribution": its input plus the quantization errors that it caused.
The result equals the mean of the contributions, so error feedback can carry the difference between
input and contribution over to the next exchange.

References:
    H. Tang et al., "DoubleSqueeze: Parallel Stochastic Gradient Descent with Double-Pass
        Error-Compensated Compression", 2019, arXiv:1905.05957.
"""

import functools

import jax
import jax.numpy as jnp

from ..jax_tools import trees
from ..replicas import buckets, collectives, shards, surroundings

BLOCK = 64  # Elements per scale. A 16-bit scale then costs a quarter of a bit per element.
BLOCK_BYTES = BLOCK // 2 + 2  # An encoded block has two values per byte, and a bfloat16 scale.
_MAX_VALUE = 7  # Quantized values range from -7 to 7, so that zero is represented exactly.


def mean(arrays: list[jax.Array], axis_name: str) -> tuple[list[jax.Array], list[jax.Array]]:
    """Averages several arrays over the replicas in one exchange. They must be at least float32.

    Returns:
        The means, which are identical on all replicas, and this replica's contributions, which
        equal `arrays` up to quantization error.
    """
    trees.refuse_complex(arrays, "4-bit communication")
    # Pad each array to full blocks, so that arrays of different magnitudes never share a scale.
    padded = [jnp.pad(x.ravel(), (0, -x.size % BLOCK)) for x in arrays]
    blocks = jnp.concatenate(padded).reshape(-1, BLOCK)
    exchange = functools.partial(_exchange, axis_name=axis_name)

    def unpack(blocks: jax.Array) -> list[jax.Array]:
        parts = buckets.split(blocks.ravel(), [x.shape for x in padded])
        return [part[: x.size].reshape(x.shape) for part, x in zip(parts, arrays, strict=True)]

    means, contributions = shards.map_divided(exchange, blocks, axis_name)
    return unpack(means), unpack(contributions)


def mean_of_vector(vector: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    """Returns the mean of one vector over the replicas, and this replica's contribution."""
    if surroundings.are_simulated(axis_name):
        # Under `jax.vmap`, an all-to-all of an unbatched array has a wrong shape (jax 0.12.2).
        # This `where` changes no value, but its dependence on the axis index batches the vector.
        vector = jnp.where(jax.lax.axis_index(axis_name) >= 0, vector, 0)
    (means,), (sent,) = mean([vector], axis_name)
    return means, sent


def num_bytes(size: int) -> int:
    """Returns the encoded size in bytes, including scales, of an array of `size` elements."""
    return -(-size // BLOCK) * BLOCK_BYTES


def _exchange(blocks: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    """Returns the replicas' mean of a [blocks, BLOCK] array, and this replica's contribution."""
    num_learners = jax.lax.axis_size(axis_name)
    decode = functools.partial(_decode, dtype=blocks.dtype)
    # For two replicas, swapping the arrays sends as many bytes as both phases, in one round.
    if num_learners <= 2:
        message = _encode(blocks)
        return decode(collectives.all_gather(message, axis_name)).mean(axis=0), decode(message)

    padded = jnp.pad(blocks, [(0, -len(blocks) % num_learners), (0, 0)])
    messages = _encode(padded.reshape(num_learners, -1, BLOCK))  # one chunk per replica
    # Phase 1: receive this replica's chunk from every replica, and average the chunks.
    received = collectives.keep_received(jax.lax.all_to_all(messages, axis_name, 0, 0))
    chunk_mean = decode(received).mean(axis=0)
    # Phase 2: quantize that average, and send it to all replicas.
    quantized_mean = _encode(chunk_mean)
    means = decode(collectives.all_gather(quantized_mean, axis_name))

    # Only this replica knows the quantization error of phase 2, so it adds the error to its own
    # contribution. The factor cancels the division by the number of replicas in the mean.
    error = decode(quantized_mean) - chunk_mean
    own_chunk = jax.lax.axis_index(axis_name)
    contribution = decode(messages).at[own_chunk].add(num_learners * error)
    return means.reshape(-1, BLOCK)[: len(blocks)], contribution.reshape(-1, BLOCK)[: len(blocks)]


def _encode(blocks: jax.Array) -> jax.Array:
    """Quantizes each block to `BLOCK_BYTES` bytes: the packed 4-bit values, then the scale."""
    scale = (jnp.max(jnp.abs(blocks), axis=-1) / _MAX_VALUE).astype(jnp.bfloat16)
    # Use the bfloat16 scale that the receiver will see. For an all-zero block, avoid dividing by 0.
    divisor = jnp.where(scale > 0, scale, 1).astype(blocks.dtype)[..., None]
    quantized = jnp.clip(jnp.round(blocks / divisor), -_MAX_VALUE, _MAX_VALUE)
    unsigned = (quantized + _MAX_VALUE).astype(jnp.uint8)  # from 0 to 14
    low, high = jnp.split(unsigned, 2, axis=-1)  # the low and the high four bits of each byte
    scale_bytes = jax.lax.bitcast_convert_type(scale, jnp.uint8)  # [..., 2]
    return jnp.concatenate([low | high << 4, scale_bytes], axis=-1)


def _decode(message: jax.Array, dtype: jnp.dtype) -> jax.Array:
    """Unpacks and dequantizes the output of `_encode`."""
    pairs, scale_bytes = message[..., : BLOCK // 2], message[..., BLOCK // 2 :]
    quantized = jnp.concatenate([pairs & 15, pairs >> 4], axis=-1).astype(dtype) - _MAX_VALUE
    scale = jax.lax.bitcast_convert_type(scale_bytes, jnp.bfloat16).astype(dtype)
    return quantized * scale[..., None]
