"""Attention by XLA's matmuls."""

from collections.abc import Callable

import jax
import jax.numpy as jnp

HIDDEN_SCORE = -1e9  # of a key that a query does not see


def attend(
    matmul: Callable[[jax.Array, jax.Array], jax.Array],
    heads_first: bool,
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    visible: jax.Array,
) -> jax.Array:
    """Returns ``[..., Q, heads, size]``; `matmul` multiplies a head's queries and keys."""
    query = query.swapaxes(-2, -3)
    key, value = (x if heads_first else x.swapaxes(-2, -3) for x in (key, value))
    product = jnp.vectorize(matmul, signature="(q,d),(d,k)->(q,k)")
    scores = product(query / query.shape[-1] ** 0.5, key.mT.astype(query.dtype))
    scores = scores.astype(
        jnp.promote_types(scores.dtype, jnp.float32)
    )  # The softmax needs float32.
    scores = jnp.where(
        jnp.broadcast_to(visible[..., None, :, :], scores.shape), scores, HIDDEN_SCORE
    )
    # The softmax divides the mixtures, which are far fewer than the weights.
    weights = jnp.exp(scores - jax.lax.stop_gradient(scores.max(-1, keepdims=True)))
    mixtures = weights.astype(query.dtype) @ value
    return (mixtures / weights.sum(-1, keepdims=True)).astype(mixtures.dtype).swapaxes(-2, -3)


def attend_relative(
    distance_keys: jax.Array,
    visible: jax.Array,
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    distance_query: jax.Array,
) -> jax.Array:
    """Attention with relative positions, ``[batch, frames, heads, size]``."""
    frames, middle = query.shape[1], len(distance_keys) // 2
    distance_keys = distance_keys[middle + 1 - frames : middle + frames]
    by_distance = jnp.einsum("bqhd,rhd->bhqr", distance_query, distance_keys)
    if frames > 1:
        # Query q finds its first key in column frames - 1 - q. Rows that are one element shorter
        # begin exactly there, so no gather is needed.
        shifted = jax.lax.collapse(by_distance, 2)[..., frames - 1 : -1]
        by_distance = shifted.reshape(*by_distance.shape[:3], 2 * frames - 2)[..., :frames]
    scores = (jnp.einsum("bqhd,bkhd->bhqk", query, key) + by_distance) / query.shape[-1] ** 0.5
    weights = jax.nn.softmax(jnp.where(visible[:, None], scores, HIDDEN_SCORE))
    return jnp.einsum("bhqk,bkhd->bqhd", weights, value)
