"""What a model's answer is, among the outputs of its graph."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from ..core.jax_tools import trees
from ._texts import MASK

SPAN_OUTPUTS = "start_logits", "end_logits"


@dataclasses.dataclass(frozen=True)
class Head:
    """Takes the answer from an output, [rows, ...]."""

    output: str
    kind: Literal["embedding", "score", "class", "classes", "tokens", "ctc", "span"]
    """One vector, one number, one label, any number of labels, a label for each token or for each
    frame, or the start and the end of an answer among the tokens."""
    pooling: Sequence[str] = ()  # of an embedding: "cls", "max" or "mean"; several are joined
    normalizes: bool = False
    labels: Sequence[str] = ()  # of CTC the text of each, which is empty for the blank

    @property
    def has_logits(self) -> bool:
        """Whether the answer is a distribution over its last axis."""
        return self.kind in ("class", "tokens", "ctc", "span")

    @property
    def takes_pairs(self) -> bool:
        """Whether each input is a query and a passage."""
        return self.kind in ("score", "span")

    def fits(self, shape: tuple[int, ...]) -> bool:
        """Tells whether an answer of this shape has one logit for each label, if there are any."""
        ranks = {"class": 2, "classes": 2, "tokens": 3, "ctc": 3}
        if self.kind not in ranks:
            return True
        return len(shape) == ranks[self.kind] and shape[-1] == len(self.labels)

    def trim(self, answer: np.ndarray, mask: np.ndarray) -> np.ndarray:
        """Cuts the answer for one input, whose mask is [length], to what is not padding."""
        if self.kind == "span":
            return answer[:, : mask.sum()]
        if self.kind in ("tokens", "ctc"):  # A frame stands for many values of the input.
            return answer[: -(-len(answer) * int(mask.sum()) // len(mask))]
        return answer

    def answer(self, outputs: Any, batch: Mapping[str, Any]) -> jax.Array:
        """Returns embeddings or logits; a span's logits are [rows, 2, tokens]."""
        if self.kind == "span":
            return jnp.stack([outputs[name] for name in SPAN_OUTPUTS], axis=1)
        x = outputs[self.output] if isinstance(outputs, Mapping) else outputs
        if self.kind == "score":
            return x.reshape(len(x))
        if self.kind != "embedding":
            return x
        if x.ndim == 4:  # feature maps [images, channels, height, width]
            x = x.mean((2, 3))
        elif x.ndim == 3:  # states [rows, tokens, width]
            is_token = batch[MASK][..., None] > 0 if MASK in batch else jnp.ones((1, 1, 1), bool)
            x = jnp.concatenate([_pool(x, is_token, how) for how in self.pooling], -1)
        if not self.normalizes:
            return x
        norms = jnp.linalg.norm(trees.widen(x), axis=-1, keepdims=True)
        return (x / jnp.maximum(norms, 1e-12)).astype(x.dtype)  # as PyTorch's


def _pool(states: jax.Array, is_token: jax.Array, how: str) -> jax.Array:
    if how == "cls":
        return states[:, 0]
    if how == "max":
        return states.max(1, where=is_token, initial=-jnp.inf)
    # A text without any token gets zeros, as in sentence-transformers.
    return jnp.where(is_token.any(1), states.mean(1, where=is_token), 0)
