r"""TracIn++ and its rivals for classifiers of the hub, from sketches of dense layers' gradients.

With the importance imp(s) = logit_y(x) - logit_y(x \ s) of a span on both sides,

    TracIn++(s', s) = (1 / M) sum_m < grad imp(s' | theta_m), grad imp(s | theta_m) >

for variants theta_m of the final weights. Its control leaves out the two masked texts, and so
multiplies the gradients of the logits of whole texts. Only a lead over that is due to spans.
`spans.span_influence` is the exact form for gossamer's small classifiers.

References:
    W. Zhang et al., "On Sample Based Explanation Methods for NLP: Efficiency, Faithfulness, and
        Semantic Evaluation", 2021, arXiv:2106.04753.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from scipy.special import expit

from ...core.trees import named_leaves
from ..hub.bert import PretrainedClassifier
from . import _index, _sketches
from ._sketches import LayerPairs
from .spans import Hidden

SIZE = 48  # k: the sketch of a layer has k x k numbers


class SpanScores(NamedTuple):
    """Scores [queries, training texts]; a positive one supports."""

    spans: np.ndarray  # TracIn++
    whole_texts: np.ndarray  # its control


def score_spans(
    model: PretrainedClassifier,
    variants: Sequence[Any],
    train: Hidden,
    queries: Hidden,
    projections: LayerPairs | None = None,
    *,
    cosines: bool = False,
) -> SpanScores:
    """Computes TracIn++ of training spans for the spans of queries, and its control.

    Args:
        model: the classifier, from `hub.bert.load`.
        variants: parameters near the final ones, see `core.attribution.variants.stepped_variants`.
        train: [N] training texts with their labels, each with a span hidden, see `spans.hide`.
        queries: [Q] texts with the label that is explained, each with a span hidden.
        projections: of the sketches; by default `draw_projections`.
        cosines: whether gradients count by their directions alone. By inner products, a few
            training spans with large gradients lead for most queries.
    """

    def sketch(variant: PretrainedClassifier, projections: LayerPairs, texts: Hidden) -> Any:
        sketches = _sketch_logits(variant, projections, texts)
        return map(_to_unit_length, sketches) if cosines else sketches

    projections = projections or draw_projections(model)
    spans, whole_texts = np.zeros((2, len(queries.label), len(train.label)))
    for params in variants:
        # Without classes that exclude each other, the log odds of one label are its logit.
        variant = model._replace(params=params, is_exclusive=False)
        asked, asked_importance = sketch(variant, projections, queries)
        for part in _parts(len(train.label)):
            texts = Hidden._make(column[part] for column in train)
            whole, importance = sketch(variant, projections, texts)
            spans[:, part] += asked_importance @ importance.T
            whole_texts[:, part] += asked @ whole.T
    return SpanScores(spans / len(variants), whole_texts / len(variants))


def multiply_gradients(
    model: PretrainedClassifier, projections: LayerPairs, train: Hidden, queries: Hidden
) -> np.ndarray:
    """Computes inner products [Q, N] of the gradients of the losses of whole texts.

    With `draw_projections` this is a term of TracIn, with `whiten_projections` the influence
    function under K-FAC's curvature.
    """

    def of_losses(texts: Hidden, part: slice) -> np.ndarray:
        ids = _without_padding(texts.ids[part])
        sketches, log_odds = _index.sketch(model, projections, ids, texts.label[part])
        return expit(-log_odds)[:, None] * sketches  # the loss has -(1 - p) times that gradient

    asked = of_losses(queries, slice(None))
    return np.hstack([asked @ of_losses(train, part).T for part in _parts(len(train.label))])


def draw_projections(model: PretrainedClassifier, size: int = SIZE, seed: int = 0) -> LayerPairs:
    """Draws random projections under which products of sketches estimate those of gradients."""
    generator = np.random.default_rng(seed)

    def draw(rows: int) -> jax.Array:
        return jax.device_put(generator.standard_normal((rows, size), np.float32) / size**0.5)

    kernels = [(name, x) for name, x in named_leaves(model.params) if name.endswith("/kernel")]
    # The input side has one more row, for the bias.
    return {
        name.removesuffix("/kernel"): (draw(len(x) + 1), draw(x.shape[1])) for name, x in kernels
    }


def whiten_projections(model: PretrainedClassifier, train: Hidden, size: int = SIZE) -> LayerPairs:
    """Fits projections that apply the inverse curvature, damped as for `gossamer explain`."""
    damping = _index.Recipe(size).factor_damping
    texts = _without_padding(train.ids)
    fitted = _sketches.fit_projections(model, texts, train.label, size=size, damping=damping)
    return jax.device_put(fitted)


def _to_unit_length(sketches: np.ndarray) -> np.ndarray:
    """Scales each row; that of a span which changes nothing stays zero."""
    lengths = np.linalg.norm(sketches, axis=1, keepdims=True)
    return sketches / np.where(lengths > 0, lengths, 1)


def _sketch_logits(
    model: PretrainedClassifier, projections: LayerPairs, texts: Hidden
) -> tuple[np.ndarray, np.ndarray]:
    """Sketches the gradient [N, D] of each label's logit, and of its drop by the mask."""
    signs = np.eye(len(model.classes), dtype=np.int8)[texts.label]  # the other logits do not count
    whole, masked = (
        _index.sketch(model, projections, _without_padding(ids), signs)[0]
        for ids in (texts.ids, texts.masked)
    )
    return whole, whole - masked


def _without_padding(ids: np.ndarray) -> list[np.ndarray]:
    return [np.trim_zeros(row, "b") for row in ids]


def _parts(number: int) -> list[slice]:
    """Slices the training texts into parts, so that not all sketches are in memory at once."""
    size = _index.TEXTS_PER_PART
    return [slice(start, start + size) for start in range(0, number, size)]
