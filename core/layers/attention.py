"""Scaled dot-product attention: softmax(Q K^T / sqrt(d)) V, head by head.

On a CPU, inference with heads of 64 or 128 runs in a native kernel.  It never holds the matrix of
scores, and stops at the last visible key, so that a cache costs only as much as is filled.  Keys
and values in bfloat16 halve its time.  Gradients and other platforms take XLA's products.
"""

import functools

import jax
import jax.numpy as jnp

from ..kernels import calls
from ..quantization.tensor import product_of_numbers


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
    scores = jnp.where(jnp.broadcast_to(visible[..., None, :, :], scores.shape), scores, -1e9)
    # The softmax divides the mixtures, which are far fewer than the weights.
    weights = jnp.exp(scores - jax.lax.stop_gradient(scores.max(-1, keepdims=True)))
    return (weights @ value / weights.sum(-1, keepdims=True)).swapaxes(-2, -3)


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _native(heads_first: bool, *arrays: jax.Array) -> jax.Array:
    call = jax.ffi.ffi_call(calls.ATTENTION, jax.typeof(arrays[0]), vmap_method="broadcast_all")
    return jax.lax.platform_dependent(
        *arrays,
        cpu=functools.partial(call, heads_first=heads_first),
        default=functools.partial(_plain, heads_first),
    )


_native.defjvp(lambda heads_first, *both: jax.jvp(functools.partial(_plain, heads_first), *both))
