"""Scaled dot-product attention: softmax(Q K^T / sqrt(d)) V, head by head.

On a CPU, inference with heads of 64 or 128 runs in a native kernel.  It never holds the matrix of
scores, and stops at the last visible key, so that a cache costs only as much as is filled.  Keys
and values in bfloat16 halve its time.  Gradients and other platforms take XLA's products.

References:
    Z. Dai et al., "Transformer-XL", 2019, arXiv:1901.02860 (relative positions, section 3.3).
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial

from ..kernels.choice import native_on_cpu
from ..kernels.cpp import calls
from ..quantization.tensor import product_of_numbers
from .mixed_precision import widen

_HIDDEN_SCORE = -1e9
_MIN_RELATIVE_SIZE = 32  # of a head, for the kernel with relative positions


@functools.partial(jax.jit, static_argnames="heads_first")
def attend(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    visible: jax.Array,
    *,
    heads_first: bool = False,
) -> jax.Array:
    """Mixes values by the similarity of queries and keys.

    Args:
        query: ``[..., Q, heads, size]``.
        key: ``[..., K, heads, size]``.
        value: of the shape of `key`.
        visible: ``[..., Q or 1, K]`` bool; the result of a query that sees no key is arbitrary.
        heads_first: keys and values are ``[..., heads, K, size]``, the faster layout for a cache.

    Returns:
        ``[..., Q, heads * size]``.
    """
    suits_kernel = (
        query.size
        and query.shape[-1] in (64, 128)
        and query.shape[:-3] == key.shape[:-3]
        and query.dtype == jnp.float32
        and key.dtype == value.dtype in (jnp.float32, jnp.bfloat16)
        and not jax.typeof(query).sharding.mesh.explicit_axes
    )
    visible = jnp.broadcast_to(visible, (*query.shape[:-3], *visible.shape[-2:]))
    function = _native if suits_kernel and calls.register() else _plain
    return function(heads_first, query, key, value, visible).reshape(*query.shape[:-2], -1)


def _plain(
    heads_first: bool, query: jax.Array, key: jax.Array, value: jax.Array, visible: jax.Array
) -> jax.Array:
    """Attention by XLA's products, ``[..., Q, heads, size]``."""
    query = query.swapaxes(-2, -3)
    key, value = (x if heads_first else x.swapaxes(-2, -3) for x in (key, value))
    product = jnp.vectorize(product_of_numbers, signature="(q,d),(d,k)->(q,k)")
    scores = product(query / query.shape[-1] ** 0.5, key.mT.astype(query.dtype))
    scores = widen(scores)  # The softmax needs float32.
    scores = jnp.where(
        jnp.broadcast_to(visible[..., None, :, :], scores.shape), scores, _HIDDEN_SCORE
    )
    # The softmax divides the mixtures, which are far fewer than the weights.
    weights = jnp.exp(scores - jax.lax.stop_gradient(scores.max(-1, keepdims=True)))
    mixtures = weights.astype(query.dtype) @ value
    return (mixtures / weights.sum(-1, keepdims=True)).astype(mixtures.dtype).swapaxes(-2, -3)


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _native(heads_first: bool, *arrays: jax.Array) -> jax.Array:
    def in_kernel(query: jax.Array, *others: jax.Array) -> jax.Array:
        call = jax.ffi.ffi_call(calls.ATTENTION, jax.typeof(query), vmap_method="broadcast_all")
        return call(query, *others, heads_first=heads_first)

    plain = functools.partial(_plain, heads_first)
    return native_on_cpu(in_kernel, plain, *arrays, batch_rank=arrays[0].ndim - 3)


_native.defjvp(lambda heads_first, *both: jax.jvp(functools.partial(_plain, heads_first), *both))


@jax.jit
def attend_relative(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    visible: jax.Array,
    distance_query: jax.Array,
    distance_keys: jax.Array,
) -> jax.Array:
    """Self-attention whose scores have a second term, for the distance from query to key.

    Args:
        query: ``[batch, frames, heads, size]``.
        key: of the same shape.
        value: of the same shape.
        visible: ``[batch, frames or 1, frames]`` bool.
        distance_query: of the shape of `query`; it meets the keys of distances.
        distance_keys: ``[2 n - 1, heads, size]`` for any n of at least `frames`. Row r is the key
            of a frame that lies ``r - (n - 1)`` frames after the query.

    Returns:
        ``[batch, frames, heads * size]``.
    """
    frames, rows = query.shape[1], len(distance_keys)
    if rows % 2 == 0 or rows < 2 * frames - 1:
        raise ValueError(
            f"`distance_keys` must have an odd number of rows, at least {2 * frames - 1}, got "
            f"{rows}."
        )
    numbers = query, key, value, distance_query
    suits_kernel = (
        query.size
        and query.shape[-1] >= _MIN_RELATIVE_SIZE
        and all(x.dtype == jnp.float32 for x in (*numbers, distance_keys))
        and not jax.typeof(query).sharding.mesh.explicit_axes
    )
    function = _native_relative if suits_kernel and calls.register() else _plain_relative
    visible = jnp.broadcast_to(visible, (len(query), *visible.shape[1:]))
    return function(distance_keys, visible, *numbers).reshape(*query.shape[:2], -1)


def _plain_relative(
    distance_keys: jax.Array,
    visible: jax.Array,
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    distance_query: jax.Array,
) -> jax.Array:
    """Attention with relative positions by XLA's products, ``[batch, frames, heads, size]``."""
    frames, middle = query.shape[1], len(distance_keys) // 2
    distance_keys = distance_keys[middle + 1 - frames : middle + frames]
    by_distance = jnp.einsum("bqhd,rhd->bhqr", distance_query, distance_keys)
    if frames > 1:
        # Query q finds its first key in column frames - 1 - q. Rows that are one element shorter
        # begin exactly there, so no gather is needed.
        shifted = jax.lax.collapse(by_distance, 2)[..., frames - 1 : -1]
        by_distance = shifted.reshape(*by_distance.shape[:3], 2 * frames - 2)[..., :frames]
    scores = (jnp.einsum("bqhd,bkhd->bhqk", query, key) + by_distance) / query.shape[-1] ** 0.5
    weights = jax.nn.softmax(jnp.where(visible[:, None], scores, _HIDDEN_SCORE))
    return jnp.einsum("bhqk,bkhd->bqhd", weights, value)


@jax.custom_jvp
def _native_relative(distance_keys: jax.Array, *arrays: jax.Array) -> jax.Array:
    def in_kernel(distance_keys: jax.Array, visible: jax.Array, *numbers: jax.Array) -> jax.Array:
        query, key, value, distance_query = numbers
        terms = query.shape[-1] ** -0.5, 0, _HIDDEN_SCORE  # the scale, the bias and the fill
        scalars = [jnp.full((1, 1, 1, 1), term, jnp.float32) for term in terms]
        axes = dict.fromkeys(("query_axis", "key_axis", "value_axis"), np.int32(-3))
        call = jax.ffi.ffi_call(calls.ATTENTION, jax.typeof(query), vmap_method="expand_dims")
        operands = (
            query,
            key,
            value,
            visible[:, None],
            *scalars,
            distance_query,
            distance_keys[None],
        )
        return call(*operands, **axes, is_shifted=True)

    branches = Partial(in_kernel, distance_keys), Partial(_plain_relative, distance_keys)
    return native_on_cpu(*branches, *arrays, batch_rank=1)


_native_relative.defjvp(lambda *both: jax.jvp(_plain_relative, *both))
