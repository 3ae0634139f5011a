"""The mean over the learners in four bits an element, with the rounding errors accounted for.

Rounded numbers cannot be summed on their way, so the all-reduce is made of its two halves:

    1. Learner j receives the j-th n-th of all learners' codes, and takes their mean.
    2. It rounds that again, and sends it to all.

These are the bytes of a ring, in two rounds whatever the number of learners. Two learners simply
swap their codes, in one round. Each learner is told what it has contributed in the end, so that
error feedback can keep the rest: the mean is exactly that of the contributions.

References:
    H. Tang et al., "DoubleSqueeze: Parallel Stochastic Gradient Descent with Double-Pass
        Error-Compensated Compression", 2019, arXiv:1905.05957.
"""

import functools

import jax
import jax.numpy as jnp

from .. import trees
from ..replicas import buckets, collectives, shards, surroundings

BLOCK = 64  # elements that share a scale, which adds a quarter of a bit to each
BLOCK_BYTES = BLOCK // 2 + 2  # its codes, and its scale in bfloat16
_LARGEST = 7  # codes run from -7 to 7, so that zero is exact


def mean(arrays: list[jax.Array], axis_name: str) -> tuple[list[jax.Array], list[jax.Array]]:
    """Averages arrays of float32 or better over the learners, in one exchange.

    Returns:
        The means, the same on all learners; and this learner's contributions to them, which are
        about its arrays.
    """
    trees.refuse_complex(arrays, "4-bit communication")
    # Each array begins a block, since its neighbor may be of a very different size.
    padded = [jnp.pad(x.ravel(), (0, -x.size % BLOCK)) for x in arrays]
    blocks = jnp.concatenate(padded).reshape(-1, BLOCK)
    exchange = functools.partial(_exchange, axis_name=axis_name)

    def unpack(blocks: jax.Array) -> list[jax.Array]:
        parts = buckets.split(blocks.ravel(), [x.shape for x in padded])
        return [part[: x.size].reshape(x.shape) for part, x in zip(parts, arrays, strict=True)]

    means, contributions = shards.map_divided(exchange, blocks, axis_name)
    return unpack(means), unpack(contributions)


def mean_of_vector(vector: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    """Returns the mean of one vector over the learners, and this learner's contribution to it."""
    if surroundings.are_simulated(axis_name):
        # The same values, but batched even if all learners have the same weights: under `jax.vmap`
        # an all-to-all of an array that is not batched gives a wrong shape (jax 0.10).
        vector = jnp.where(jax.lax.axis_index(axis_name) >= 0, vector, 0)
    (means,), (sent,) = mean([vector], axis_name)
    return means, sent


def num_bytes(size: int) -> int:
    """Counts the bytes of the codes and scales of an array of `size` elements."""
    return -(-size // BLOCK) * BLOCK_BYTES


def _exchange(blocks: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    """Returns the mean of [blocks, BLOCK], and this learner's contribution to it."""
    num_learners = jax.lax.axis_size(axis_name)
    decode = functools.partial(_decode, dtype=blocks.dtype)
    # Two learners swap their codes: as many bytes as the two halves, in one round.
    if num_learners <= 2:
        message = _encode(blocks)
        return decode(collectives.all_gather(message, axis_name)).mean(axis=0), decode(message)

    padded = jnp.pad(blocks, [(0, -len(blocks) % num_learners), (0, 0)])
    messages = _encode(padded.reshape(num_learners, -1, BLOCK))  # one for each learner
    # First half: [learners, blocks / learners, BLOCK], all learners' codes of this one's part.
    own_mean = decode(jax.lax.all_to_all(messages, axis_name, 0, 0)).mean(axis=0)
    # Second half: each learner rounds the mean of its part, and sends it to all.
    answer = _encode(own_mean)
    means = decode(collectives.all_gather(answer, axis_name))

    # Only this learner knows the error of the second rounding, so it answers for all of it.
    error = decode(answer) - own_mean
    own_part = jax.lax.axis_index(axis_name)
    contribution = decode(messages).at[own_part].add(num_learners * error)
    return means.reshape(-1, BLOCK)[: len(blocks)], contribution.reshape(-1, BLOCK)[: len(blocks)]


def _encode(blocks: jax.Array) -> jax.Array:
    """Encodes [..., BLOCK] as [..., BLOCK_BYTES] of uint8: two codes in a byte, then the scale."""
    scale = (jnp.max(jnp.abs(blocks), axis=-1) / _LARGEST).astype(jnp.bfloat16)
    # Divide by the scale as it is sent, rounded to bfloat16. A block of zeros has none.
    unit = jnp.where(scale > 0, scale, 1).astype(blocks.dtype)[..., None]
    codes = (jnp.clip(jnp.round(blocks / unit), -_LARGEST, _LARGEST) + _LARGEST).astype(jnp.uint8)
    low, high = jnp.split(codes, 2, axis=-1)  # [..., BLOCK / 2] each, from 0 to 14
    scale_bytes = jax.lax.bitcast_convert_type(scale, jnp.uint8)  # [..., 2]
    return jnp.concatenate([low | high << 4, scale_bytes], axis=-1)


def _decode(message: jax.Array, dtype: jnp.dtype) -> jax.Array:
    """Undoes `_encode`, but for its rounding."""
    pairs, scale_bytes = message[..., : BLOCK // 2], message[..., BLOCK // 2 :]
    codes = jnp.concatenate([pairs & 15, pairs >> 4], axis=-1).astype(dtype) - _LARGEST
    scale = jax.lax.bitcast_convert_type(scale_bytes, jnp.bfloat16).astype(dtype)
    return codes * scale[..., None]
