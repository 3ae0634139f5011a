"""What a model's answer is, among the outputs of its graph."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp

from ._texts import MASK


@dataclasses.dataclass(frozen=True)
class Head:
    """Takes the answer from an output, [rows, ...]."""

    output: str
    kind: Literal["embedding", "score", "class", "classes", "tokens"]
    """One vector, one number, one label, any number of labels, or a label for each token."""
    pooling: Sequence[str] = ()  # of an embedding: "cls", "max" or "mean"; several are joined
    normalizes: bool = False
    labels: Sequence[str] = ()

    @property
    def has_logits(self) -> bool:
        """Whether the answer is a distribution over labels."""
        return self.kind in ("class", "tokens")

    def answer(self, outputs: Any, batch: Mapping[str, Any]) -> jax.Array:
        """Embeddings or logits."""
        x = outputs[self.output] if isinstance(outputs, Mapping) else outputs
        if self.kind == "score":
            return x.reshape(len(x))
        if self.kind != "embedding":
            return x
        if x.ndim == 4:  # feature maps [images, channels, height, width]
            x = x.mean((2, 3))
        elif x.ndim == 3:
            is_token = batch[MASK][..., None] > 0 if MASK in batch else jnp.ones((1, 1, 1), bool)
            x = jnp.concatenate([_pool(x, is_token, how) for how in self.pooling], -1)
        if not self.normalizes:
            return x
        return x / jnp.maximum(jnp.linalg.norm(x, axis=-1, keepdims=True), 1e-12)  # as PyTorch's


def _pool(states: jax.Array, is_token: jax.Array, how: str) -> jax.Array:
    if how == "cls":
        return states[:, 0]
    if how == "max":
        return states.max(1, where=is_token, initial=-jnp.inf)
    return states.mean(1, where=is_token)
