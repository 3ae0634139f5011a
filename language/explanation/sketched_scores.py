r"""TracIn++ for hub classifiers: TracInF between masked spans of texts.

With the gradient g(x) of the loss of a text x, and that text with the span s masked, x \ s,

    d(s)         = g(x \ s) - g(x)
    score(s', s) = (1 / M) sum_m <d(s' | theta_m), d(s | theta_m)>

for a query's span s', a training span s and M variants theta_m of the final weights. Our default
takes cosines instead of inner products. The gradients are those of the dense layers, and are
sketched by random projections.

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
from . import _index
from ._sketches import LayerPairs
from .spans import Formula, Hidden, hide, locate, quantities_of

SIZE = 48  # k: the sketch of a layer has k x k numbers


class SpanScores(NamedTuple):
    """Scores [queries, training spans]; a positive one supports."""

    spans: np.ndarray  # TracIn++
    whole_texts: np.ndarray  # the same formula without masks, TracInF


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
        variants: parameters near the final ones, from `core.attribution.stepped_variants`; or
            ``[model.params]``.
        train: [N] training texts with their labels, each with a span masked, from `mask_spans`.
        queries: [Q] texts with the label that is explained, each with a span masked.
        projections: of the sketches; by default random ones, of 48 x 48 numbers for each layer.
        cosines: whether to normalize the gradients. With the published inner products, a few
            training spans with large gradients rank first for most queries.
        formula: the difference that masking makes. "loss" follows the authors' code;
            "mixed" uses the logit for the queries' spans, and "logit" for all spans.

    Example:
        >>> from gossamer import language
        >>> name = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
        >>> model, text = language.hub.bert.load(name), "Too long, and a dull story."
        >>> train = language.mask_spans(model, [text, text], ["Too long", "dull story"], [0, 0])
        >>> query = language.mask_spans(model, ["A dull film."], ["dull film"], [0])
        >>> language.score_spans(model, [model.params], train, query).spans.shape
        (1, 2)
    """
    _check_variants(variants)
    query_quantity, train_quantity = quantities_of(formula)
    projections = projections or draw_projections(model)

    def sketch(variant: PretrainedClassifier, texts: Hidden, quantity: str) -> np.ndarray:
        """Sketches d(s) and -g(x) of each text, [2, texts, D] in the order of `SpanScores`."""
        whole, masked = _sketch_whole_and_masked(variant, projections, texts, quantity)
        sketches = np.stack([whole - masked, whole])
        return _to_unit_length(sketches) if cosines else sketches

    total = np.zeros((2, len(queries.label), len(train.label)))
    for params in variants:
        variant = model._replace(params=params)
        of_queries = sketch(variant, queries, query_quantity)
        for part in _parts(len(train.label)):
            texts = Hidden._make(column[part] for column in train)
            total[:, :, part] += of_queries @ sketch(variant, texts, train_quantity).mT
    return SpanScores._make(total / len(variants))


def mask_spans(
    model: PretrainedClassifier,
    texts: Sequence[str],
    spans: Sequence[tuple[int, int] | str],
    labels: Sequence[int],
) -> Hidden:
    """Tokenizes texts, and pairs each with a copy in which a span is masked, for `score_spans`.

    Args:
        model: the classifier, from `hub.bert.load`.
        texts: N texts; a pair is ``"first [SEP] second"``. Repeat a text for each of its spans.
        spans: the span of each text, by its characters (from, to) or by its words as they first
            stand in the text. It is widened to whole words.
        labels: the class of each text, as an index into ``model.classes``.

    Example:
        >>> from gossamer import language
        >>> name = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
        >>> model = language.hub.bert.load(name)
        >>> texts = language.mask_spans(model, ["A dull film."], ["dull film"], [0])
        >>> (texts.masked != texts.ids).tolist()
        [[False, False, True, True, False, False]]
    """
    _check_examples(model, texts, spans, labels)
    encodings = [model.tokenizer.encode(text) for text in texts]
    length = max(len(encoded.ids) for encoded in encodings)
    rows = []
    for text, encoded, span, label in zip(texts, encodings, spans, labels, strict=True):
        ids = np.pad(encoded.ids, (0, length - len(encoded.ids)))
        tokens = locate(text, encoded, span)
        rows.append(hide(ids, [tokens], label, mask_id=model.tokenizer.mask_id))
    # Each is a `Hidden` of one row; join them field by field.
    return Hidden._make(map(np.concatenate, zip(*rows, strict=True)))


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


def _to_unit_length(sketches: np.ndarray) -> np.ndarray:
    """Scales each row; that of a span which changes nothing stays zero."""
    lengths = np.linalg.norm(sketches, axis=-1, keepdims=True)
    return sketches / np.where(lengths > 0, lengths, 1)


def _sketch_whole_and_masked(
    model: PretrainedClassifier, projections: LayerPairs, texts: Hidden, quantity: str
) -> np.ndarray:
    """Sketches the gradient of a quantity for the whole and for the masked texts, [2, N, D]."""
    sketch_texts = _sketch_losses if quantity == "loss" else _sketch_logits
    # A text stands once for each of its spans, but needs only one pass through the network.
    rows = np.column_stack([np.vstack([texts.ids, texts.masked]), np.tile(texts.label, 2)])
    distinct, places = np.unique(rows, axis=0, return_inverse=True)
    sketches = sketch_texts(model, projections, distinct[:, :-1], distinct[:, -1])
    return sketches[places.reshape(2, -1)]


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


def _check_variants(variants: Sequence[Any]) -> None:
    if len(variants) == 0:
        raise ValueError(
            "`variants` must hold at least one set of parameters, got none; pass `[model.params]`."
        )


def _check_examples(
    model: PretrainedClassifier, texts: Sequence[str], spans: Sequence[Any], labels: Sequence[int]
) -> None:
    if isinstance(texts, str) or isinstance(spans, str):
        raise TypeError("`texts` and `spans` must be lists, got a string; write [text] and [span].")
    if not 0 < len(texts) == len(spans) == len(labels):
        raise ValueError(
            "`texts`, `spans` and `labels` must be equally long and not empty, got "
            f"{len(texts)}, {len(spans)} and {len(labels)}; repeat a text for each of its spans."
        )
    for label in labels:
        if label not in range(len(model.classes)):
            raise ValueError(
                f"`labels` must be numbers below {len(model.classes)}, got {label!r}; give each "
                "class by its index in `model.classes`."
            )
