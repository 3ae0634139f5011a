"""Attribution of a small text classifier from whole gradients, which gossamer only sketches."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...core.attribution import Blocks, tracin_f
from ...language.classification.losses import Example, Importance, tapped_logits
from ...language.explanation.spans import Formula, Hidden, quantities_of
from ...language.networks import Classifier
from ...language.texts.tokens import TEXTS


@dataclass(frozen=True)
class Removal:
    """The loss of an example less that of the example without a span."""

    model: Classifier

    def __call__(self, params: Any, example: Example) -> jax.Array:
        """The loss of the example's text minus that of its masked copy, []."""
        ids = jnp.stack([example["ids"], example["masked"]])
        logits = jnp.asarray(self.model.apply({"params": params}, ids))
        whole, masked = -jax.nn.log_softmax(logits)[:, example["label"]]
        return whole - masked


@dataclass(frozen=True)
class TappedPredictions:
    """The loss of every class, weighted by the square root of its probability; [classes].

    The sum of their gradients' second moments is the Fisher matrix of the model's predictions; it
    does not vanish, as that of the label's loss does, on memorized texts.
    """

    model: Classifier

    def __call__(self, params: Any, taps: dict, example: Example) -> tuple[jax.Array, dict]:
        """The weighted losses [classes] with `taps` added, and the dense layers' inputs by path."""
        logits, inputs = tapped_logits(self.model, params, taps, example)
        scores = jax.nn.log_softmax(logits)
        return -jax.lax.stop_gradient(jnp.exp(scores / 2)) * scores, inputs


def span_influence(
    model: Classifier,
    variants: Sequence[Any],
    train: Hidden,
    test: Hidden,
    *,
    block_size: int = 64,
    formula: Formula = "mixed",
) -> np.ndarray:
    """Scores training spans for test spans; with ``formula="loss"``, this is TracIn++.

    Args:
        model: the classifier.
        variants: parameters near the final ones, see `core.attribution.stepped_variants`.
        train: [S] training texts, each with a span hidden, labels of the training set.
        test: [Q] test texts, each with a span hidden, the label that is explained.
        block_size: pairs in a batch.
        formula: the difference that masking makes. "loss" follows the authors' code and is
            recommended; "mixed" uses the logit for test spans, and "logit" for all spans.

    Returns:
        [Q, S] scores; a positive one supports.
    """
    differences = {"loss": Removal(model), "logit": Importance(model)}
    test_quantity, train_quantity = quantities_of(formula)
    return tracin_f(
        differences[train_quantity],
        variants,
        train.examples(),
        test.examples(),
        query_loss=differences[test_quantity],
        blocks=Blocks(block_size, padding=TEXTS),
    )
