"""The mean over the replicas in one bit an element: its sign, times a scale for each block.

The all-reduce is made of its two halves, as in `four_bits`:

    1. Replica j receives the j-th n-th of all replicas' signs, and takes their mean. Its own values
       of that part never leave it, so they are not rounded.
    2. It sends the signs of that mean to all.

The scale is the block's mean magnitude, which gives the least squared error. Signs lose about a
third of a normal vector's energy, so they work only with error feedback: each replica is told what
it has contributed, and the mean is exactly that of the contributions.

References:
    F. Seide et al., "1-bit stochastic gradient descent and its application to data-parallel
        distributed training of speech DNNs", Interspeech 2014.
    S. Zheng et al., "Communication-Efficient Distributed Blockwise Momentum SGD with
        Error-Feedback", 2019, arXiv:1905.10936.
"""

import functools

import jax
import jax.numpy as jnp

from ..jax_tools import trees
from ..replicas import collectives, shards, surroundings

BLOCK = 256  # elements that share a scale, which adds 1/16 of a bit to each, a quarter of 4 bits'
_SIGN_BYTES = BLOCK // 8


def mean_of_vector(vector: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    """Returns the mean of a vector over the replicas, and this replica's contribution to it."""
    trees.refuse_complex([vector], "1-bit communication")
    if surroundings.are_simulated(axis_name):
        # The same values, but batched even if all replicas have the same weights: under `jax.vmap`
        # an all-to-all of an array that is not batched gives a wrong shape (jax 0.12.2).
        vector = jnp.where(jax.lax.axis_index(axis_name) >= 0, vector, 0)
    blocks = jnp.pad(vector, (0, -vector.size % BLOCK)).reshape(-1, BLOCK)
    exchange = functools.partial(_exchange, axis_name=axis_name)
    means, sent = shards.map_divided(exchange, blocks, axis_name)
    return means.ravel()[: vector.size], sent.ravel()[: vector.size]


def _exchange(blocks: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    """Returns the mean of [blocks, BLOCK], and this replica's contribution to it."""
    num_replicas = jax.lax.axis_size(axis_name)
    decode = functools.partial(_decode, dtype=blocks.dtype)
    padded = jnp.pad(blocks, [(0, -len(blocks) % num_replicas), (0, 0)])
    parts = padded.reshape(num_replicas, -1, BLOCK)  # one for each replica to average
    is_own = (jnp.arange(num_replicas) == jax.lax.axis_index(axis_name))[:, None, None]

    messages = _encode(parts)
    received = collectives.keep_received(jax.lax.all_to_all(messages, axis_name, 0, 0))
    own_mean = jnp.where(is_own, parts, decode(received)).mean(axis=0)
    answer = _encode(own_mean)
    means = decode(collectives.all_gather(answer, axis_name))

    # Only this replica knows the error of the second rounding, so it answers for all of it.
    error = decode(answer) - own_mean
    contribution = jnp.where(is_own, parts + num_replicas * error[None], decode(messages))
    return means.reshape(-1, BLOCK)[: len(blocks)], contribution.reshape(-1, BLOCK)[: len(blocks)]


def _encode(blocks: jax.Array) -> jax.Array:
    """Encodes [..., BLOCK] as [..., BLOCK / 8 + 2] of uint8: the signs, then a bfloat16 scale."""
    scale = jnp.abs(blocks).mean(axis=-1).astype(jnp.bfloat16)
    # Bit k of the bytes holds the k-th eighth of the block, so that no elements are transposed.
    eighths = jnp.split((blocks >= 0).astype(jnp.uint8), 8, axis=-1)
    sign_bytes = functools.reduce(jnp.bitwise_or, (x << k for k, x in enumerate(eighths)))
    scale_bytes = jax.lax.bitcast_convert_type(scale, jnp.uint8)  # [..., 2]
    return jnp.concatenate([sign_bytes, scale_bytes], axis=-1)


def _decode(message: jax.Array, dtype: jnp.dtype) -> jax.Array:
    """Returns the scale of each block, with the sign of each element."""
    sign_bytes, scale_bytes = message[..., :_SIGN_BYTES], message[..., _SIGN_BYTES:]
    is_positive = jnp.concatenate([sign_bytes >> k & 1 for k in range(8)], axis=-1) == 1
    scale = jax.lax.bitcast_convert_type(scale_bytes, jnp.bfloat16).astype(dtype)[..., None]
    return jnp.where(is_positive, scale, -scale)
