"""A variant of `transformer` with learned positions, whose embedding is also its output layer."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from . import transformer
from .transformer import HEAD, Size, normalize


def draw_weights(seed: int, size: Size) -> dict[str, Any]:
    """The first weights."""
    weights = transformer.draw_weights(seed, size)
    weights["embedding"] = weights.pop("head").T
    return weights | {"positions": np.zeros((size.context, size.width), np.float32)}


def loss(weights: dict[str, Any], rows: jax.Array) -> jax.Array:
    """The mean cross-entropy of the next token in rows [rows, context + 1]."""
    context, width = weights["positions"].shape
    x = weights["embedding"][rows[:, :-1]] + weights["positions"][None]
    x = x.reshape(-1, width)  # [tokens, width]
    for layer in weights["layers"]:
        x += _attend(normalize(x, layer["attention_norm"]), layer, context)
        x += jax.nn.relu(normalize(x, layer["perceptron_norm"]) @ layer["up"]) @ layer["down"]
    logits = normalize(x, weights["norm"]) @ weights["embedding"].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, 1:].ravel()).mean()


def _attend(x: jax.Array, layer: dict[str, jax.Array], context: int) -> jax.Array:
    width = x.shape[-1]
    projected = (x @ layer["query_key_value"]).reshape(-1, context, 3, width // HEAD, HEAD)
    query, key, value = projected.transpose(2, 0, 3, 1, 4)  # each [rows, heads, context, HEAD]
    scores = query @ key.swapaxes(-1, -2) / HEAD**0.5
    attention = jax.nn.softmax(jnp.where(np.tri(context, dtype=bool), scores, -1e9))
    return (attention @ value).transpose(0, 2, 1, 3).reshape(-1, width) @ layer["attention_out"]
