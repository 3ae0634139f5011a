"""Span scores and their baselines for hub classifiers, from sketches of dense layers' gradients.

The module `spans` defines TracIn++ and two variations. The control of each score leaves out the
masked texts, and so multiplies the gradients of whole texts. Only a lead over it is due to spans.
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

from ...core.jax_tools.trees import named_leaves
from ..hub.bert import PretrainedClassifier
from . import _index, _sketches
from ._sketches import LayerPairs
from .spans import Formula, Hidden, quantities_of

SIZE = 48  # k: the sketch of a layer has k x k numbers


class SpanScores(NamedTuple):
    """Scores [queries, training texts]; a positive one supports."""

    spans: np.ndarray
    whole_texts: np.ndarray  # the control: the same formula without masks


def score_spans(
    model: PretrainedClassifier,
    variants: Sequence[Any],
    train: Hidden,
    queries: Hidden,
    projections: LayerPairs | None = None,
    *,
    cosines: bool = True,
    formula: Formula = "loss",
) -> SpanScores:
    """Scores training spans for the spans of queries, by default by TracIn++ with cosines.

    Args:
        model: the classifier, from `hub.bert.load`.
        variants: parameters near the final ones, see `core.attribution.variants.stepped_variants`.
        train: [N] training texts with their labels, each with a span hidden, see `spans.hide`.
        queries: [Q] texts with the label that is explained, each with a span hidden.
        projections: of the sketches; by default `draw_projections`.
        cosines: whether to normalize the gradients. With inner products, a few training spans with
            large gradients rank first for most queries.
        formula: the difference that masking makes. "loss" follows the authors' code;
            "mixed" uses the logit for the queries' spans, and "logit" for all spans.
    """
    projections = projections or draw_projections(model)
    scores = score_formulas(
        model, variants, train, queries, projections, [formula], cosines=cosines
    )
    return scores[formula]


def score_formulas(
    model: PretrainedClassifier,
    variants: Sequence[Any],
    train: Hidden,
    queries: Hidden,
    projections: LayerPairs,
    formulas: Sequence[Formula],
    *,
    cosines: bool,
) -> dict[Formula, SpanScores]:
    """Computes `score_spans` for several formulas, which share their gradients."""
    query_quantities, train_quantities = zip(*map(quantities_of, formulas), strict=True)

    def sketch(params: Any, texts: Hidden, quantity: str) -> list[np.ndarray]:
        """Sketches [N, D] of the spans' effects and of the whole texts, as in `SpanScores`."""
        variant = model._replace(params=params)
        sketch_texts = _sketch_losses if quantity == "loss" else _sketch_logits
        whole = sketch_texts(variant, projections, texts.ids, texts.label)
        masked = sketch_texts(variant, projections, texts.masked, texts.label)
        return [_to_unit_length(rows) if cosines else rows for rows in (whole - masked, whole)]

    totals = np.zeros((len(formulas), 2, len(queries.label), len(train.label)))
    for params in variants:
        of_queries = {name: sketch(params, queries, name) for name in set(query_quantities)}
        for part in _parts(len(train.label)):
            texts = Hidden._make(column[part] for column in train)
            of_texts = {name: sketch(params, texts, name) for name in set(train_quantities)}
            for formula, total in zip(formulas, totals, strict=True):
                query_quantity, train_quantity = quantities_of(formula)
                pairs = zip(of_queries[query_quantity], of_texts[train_quantity], strict=True)
                total[:, :, part] += [left @ right.T for left, right in pairs]
    return dict(zip(formulas, map(SpanScores._make, totals / len(variants)), strict=True))


def multiply_gradients(
    model: PretrainedClassifier, projections: LayerPairs, train: Hidden, queries: Hidden
) -> np.ndarray:
    """Computes inner products [Q, N] of the gradients of the losses of whole texts.

    With `draw_projections` this is a term of TracIn, with `whiten_projections` the influence
    function under K-FAC's curvature.
    """

    def of_losses(texts: Hidden, part: slice) -> np.ndarray:
        return _sketch_losses(model, projections, texts.ids[part], texts.label[part])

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


def _sketch_losses(
    model: PretrainedClassifier, projections: LayerPairs, ids: np.ndarray, labels: np.ndarray
) -> np.ndarray:
    """Sketches the negative gradient [N, D] of each text's loss."""
    sketches, log_odds = _index.sketch(model, projections, _without_padding(ids), labels)
    return expit(-log_odds)[:, None] * sketches  # (1 - p) times the gradient of the log odds


def _sketch_logits(
    model: PretrainedClassifier, projections: LayerPairs, ids: np.ndarray, labels: np.ndarray
) -> np.ndarray:
    """Sketches the gradient [N, D] of the logit of each text's label."""
    # Without classes that exclude each other, the log odds of one label are its logit.
    independent = model._replace(is_exclusive=False)
    signs = np.eye(len(model.classes), dtype=np.int8)[labels]  # the other logits do not count
    return _index.sketch(independent, projections, _without_padding(ids), signs)[0]


def _without_padding(ids: np.ndarray) -> list[np.ndarray]:
    return [np.trim_zeros(row, "b") for row in ids]


def _parts(number: int) -> list[slice]:
    """Slices the training texts into parts, so that not all sketches are in memory at once."""
    size = _index.TEXTS_PER_PART
    return [slice(start, start + size) for start in range(0, number, size)]
