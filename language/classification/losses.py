r"""Losses and other scalar queries of a classifier for one example.

An example is a dict of arrays without a batch axis: "ids" [T] int, "label" [] int, and for spans
"masked" [T] int, the same text with a span hidden.  These are the `loss` and `query_loss` of
`gossamer.core.attribution`.  They are dataclasses, so that those of equal models share compiled
programs.

    Nll         L(z) = -log p(y | x)
    Importance  -(logit_y(x) - logit_y(x \ s)): the negative importance of a span, which training
                lowers where it makes the span matter more
    Margin      -(logit_y(x) - mean of the other logits), which training lowers where it makes the
                prediction of y more confident
"""

from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp

from ...core.jax_tools.trees import nest
from ..networks import Classifier

Example = dict[str, Any]


@dataclass(frozen=True)
class Predict:
    """Logits [classes] of one example."""

    model: Classifier

    def __call__(self, params: Any, example: Example) -> jax.Array:
        """The logits [classes] of the example's text."""
        return jnp.asarray(self.model.apply({"params": params}, example["ids"]))


@dataclass(frozen=True)
class Nll:
    """Negative log probability of the label."""

    model: Classifier

    def __call__(self, params: Any, example: Example) -> jax.Array:
        """-log p(label | text) of one example, []."""
        return self.of_logits(Predict(self.model)(params, example), example)

    def of_logits(self, logits: jax.Array, example: Example) -> jax.Array:
        """-log p(label) from the logits [classes] of an example."""
        return nll(logits, example)


@dataclass(frozen=True)
class Importance:
    """The negative importance of a span for the label."""

    model: Classifier

    def __call__(self, params: Any, example: Example) -> jax.Array:
        """The label's logit for the masked copy minus that for the whole text, []."""
        logits = _both(self.model, params, example)[:, example["label"]]
        return logits[1] - logits[0]


@dataclass(frozen=True)
class Margin:
    """The negative margin of the label over the other classes."""

    model: Classifier

    def __call__(self, params: Any, example: Example) -> jax.Array:
        """The mean of the other logits minus the label's logit, []."""
        return self.of_logits(Predict(self.model)(params, example), example)

    def of_logits(self, logits: jax.Array, example: Example) -> jax.Array:
        """The negative margin of an example's label, from its logits [classes]."""
        label = logits[example["label"]]
        return (jnp.sum(logits) - label) / (logits.size - 1) - label


def nll(logits: jax.Array, example: Example) -> jax.Array:
    """-log p(label) from logits [classes]; [] float."""
    return -jax.nn.log_softmax(logits)[example["label"]]


def tapped_logits(
    model: Classifier, params: Any, taps: dict, example: Example
) -> tuple[jax.Array, dict]:
    """Logits [classes] with taps added to the outputs of dense layers, and the layers' inputs."""
    variables = {"params": params}
    if taps:
        shaped = {name: x.reshape(-1) if name == "head" else x for name, x in taps.items()}
        variables["taps"] = nest({f"{name}/y": x for name, x in shaped.items()})
    logits, sown = model.apply(variables, example["ids"], mutable=["inputs"])
    inputs = {
        jax.tree_util.keystr(path[:-2], simple=True, separator="/"): jnp.atleast_2d(x)
        for path, x in jax.tree.leaves_with_path(sown["inputs"])
    }
    return jnp.asarray(logits), inputs


def _both(model: Classifier, params: Any, example: Example) -> jax.Array:
    """Logits [2, classes] of the text and the text without its span."""
    ids = jnp.stack([example["ids"], example["masked"]])
    return jnp.asarray(model.apply({"params": params}, ids))
