"""Scaled dot-product attention: softmax(Q K^T / sqrt(d)) V, head by head."""

import jax
import jax.numpy as jnp

from ..quantization.tensor import product_of_numbers


@jax.jit
def attend(query: jax.Array, key: jax.Array, value: jax.Array, visible: jax.Array) -> jax.Array:
    """Mixes values by the similarity of queries and keys.

    Args:
        query: ``[..., Q, heads, size]``.
        key: ``[..., K, heads, size]``.
        value: ``[..., K, heads, size]``.
        visible: ``[..., Q or 1, K]`` bool, the keys that each query sees.

    Returns:
        ``[..., Q, heads * size]``.
    """
    query, key, value = (x.swapaxes(-2, -3) for x in (query, key, value))
    product = jnp.vectorize(product_of_numbers, signature="(q,d),(d,k)->(q,k)")
    scores = product(query / query.shape[-1] ** 0.5, key.mT)
    scores = jnp.where(jnp.broadcast_to(visible[..., None, :, :], scores.shape), scores, -1e9)
    # Normalizing the outputs is cheaper than normalizing the far more numerous weights.
    weights = jnp.exp(scores - jax.lax.stop_gradient(scores.max(-1, keepdims=True)))
    mixtures = (weights @ value / weights.sum(-1, keepdims=True)).swapaxes(-2, -3)
    return mixtures.reshape(*mixtures.shape[:-2], -1)
