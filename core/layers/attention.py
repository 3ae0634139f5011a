"""Scaled dot-product attention: softmax(Q K^T / sqrt(d)) V, head by head.

On a CPU, inference with heads of 64 or 128 runs in a native kernel. Gradients and other platforms
take XLA's matmuls.

References:
    Z. Dai et al., "Transformer-XL", 2019, arXiv:1901.02860 (relative positions, section 3.3).
"""

import functools

import jax
import jax.numpy as jnp
from jax.tree_util import Partial

from ..kernels.attention import cpu, xla
from ..kernels.choice import choose
from ..quantization.tensor import dequantized_matmul

_attend_in_xla = functools.partial(xla.attend, dequantized_matmul)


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
    visible = jnp.broadcast_to(visible, (*query.shape[:-3], *visible.shape[-2:]))
    function = _attend if cpu.supports(query, key, value) else _attend_in_xla
    return function(heads_first, query, key, value, visible).reshape(*query.shape[:-2], -1)


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _attend(heads_first: bool, *arrays: jax.Array) -> jax.Array:
    in_kernel = functools.partial(cpu.attend, heads_first)
    in_xla = functools.partial(_attend_in_xla, heads_first)
    return choose(*arrays, xla=in_xla, cpu=in_kernel, batch_rank=arrays[0].ndim - 3)


_attend.defjvp(
    lambda heads_first, *both: jax.jvp(functools.partial(_attend_in_xla, heads_first), *both)
)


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
    has_kernel = cpu.supports_relative(*numbers, distance_keys)
    function = _attend_relative if has_kernel else xla.attend_relative
    visible = jnp.broadcast_to(visible, (len(query), *visible.shape[1:]))
    return function(distance_keys, visible, *numbers).reshape(*query.shape[:2], -1)


@jax.custom_jvp
def _attend_relative(distance_keys: jax.Array, *arrays: jax.Array) -> jax.Array:
    in_kernel = Partial(cpu.attend_relative, distance_keys)
    in_xla = Partial(xla.attend_relative, distance_keys)
    return choose(*arrays, xla=in_xla, cpu=in_kernel, batch_rank=1)


_attend_relative.defjvp(lambda *both: jax.jvp(xla.attend_relative, *both))
