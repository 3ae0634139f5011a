"""The spans of training texts that tie them to a prediction.

Each span is scored with all other words masked: its margin for its text's label, times its relative
influence on the query.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ...core.attribution import Blocks, directional_scores
from ..classification import text_gradients
from ..classification.classifier import TrainedClassifier, predict_ids
from ..classification.losses import Margin
from ..texts.data import Text
from ..texts.tokens import TEXTS, Encoded, unread
from . import spans
from .spans import Span

FLOOR = 0.1  # added to gradient norms, relative to their median
PRICE = 0.15  # share by which the importance of a span must grow with each further word


class Scored(NamedTuple):
    """A span of a text, by its characters."""

    start: int
    end: int
    score: float


class Evidence(NamedTuple):
    """A training text and its influence."""

    text: Text
    score: float  # relative influence of the whole text on the test span; positive supports
    span: Scored  # the span that matters most for it
    spans: list[Scored]  # all of its spans, in falling order of |score|
    read: int | None = None  # characters before truncation, None for all


def examine(
    model: TrainedClassifier,
    train: Sequence[Text],
    rows: np.ndarray,
    scores: np.ndarray,
    vectors: list[Any],
    *,
    top: int,
    longest: int,
    block_size: int,
) -> list[Evidence]:
    """Scores the spans of training texts, all together.

    Args:
        model: a trained classifier.
        train: the texts it was trained on.
        rows: which of them, the strongest first.
        scores: [N] of all of them.
        vectors: the query's gradient [1, ...] at each variant of the parameters.
        top: texts to return; those without a span of positive margin are skipped.
        longest: maximum words in a span.
        block_size: texts in a batch.
    """
    texts = []
    for row in rows:
        encoded = model.tokenizer.encode(train[row].text)
        if found := spans.enumerate_spans(train[row].text, encoded, longest=longest):
            texts.append((row, encoded, found))
    if not texts:
        return []
    parts = [
        spans.keep(pad(model, encoded), found, train[row].label, mask_id=model.tokenizer.mask_id)
        for row, encoded, found in texts
    ]
    alone = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    ends = np.cumsum([len(found) for _, _, found in texts])
    margins = np.split(np.maximum(_margins(model, alone), 0), ends[:-1])
    speaking = [place for place, each in enumerate(margins) if each.any()][:top]
    if not speaking:
        return []
    values = np.concatenate(margins)
    # The other spans need no gradients.
    kept = np.isin(np.repeat(np.arange(len(texts)), np.diff(ends, prepend=0)), speaking)
    kept &= values > 0
    alone = {name: each[kept] for name, each in alone.items()}
    loss, blocks = Margin(model.model), Blocks(block_size, padding=TEXTS)
    influence = np.abs(mean_scores(loss, model, vectors, alone, blocks)[0])
    norms = text_gradients.norms(loss, model.params, alone, blocks)
    values[kept] *= influence / raise_norms(norms)
    values = np.split(values, ends[:-1])
    evidence = []
    for place in speaking:
        (row, encoded, found), each = texts[place], values[place]
        signed = np.sign(scores[row]) * each
        listed = [to_characters(encoded, *pair) for pair in zip(found, signed, strict=True)]
        best = listed[find_decisive(encoded, found, each)]
        read = unread(train[row].text, encoded)
        evidence.append(Evidence(train[row], float(scores[row]), best, by_size(listed), read))
    return evidence


def _margins(model: TrainedClassifier, examples: dict[str, np.ndarray]) -> np.ndarray:
    """What `losses.Margin` is the negative of, [S]."""
    logits = predict_ids(model.model, model.params, examples["ids"])
    label = np.take_along_axis(logits, examples["label"][:, None], 1)[:, 0]
    return label - (logits.sum(1) - label) / (logits.shape[1] - 1)


def mean_scores(
    loss: Any, model: TrainedClassifier, vectors: list[Any], examples: Any, blocks: Blocks
) -> np.ndarray:
    """TracInF of queries [Q, N], whose vectors at each variant are given."""
    passes = [
        directional_scores(loss, params, vector, examples, blocks=blocks)
        for params, vector in zip(model.variants, vectors, strict=True)
    ]
    return np.mean(passes, axis=0)


def raise_norms(norms: np.ndarray) -> np.ndarray:
    """Gradient norms [N] plus a floor, so that perfectly fitted texts do not dominate rankings."""
    return norms + FLOOR * np.median(norms)


def find_decisive(encoded: Encoded, found: Sequence[Span], values: np.ndarray) -> int:
    """The index of the span with the largest value for its length."""
    words = [len({encoded.words[number] for number in range(*span)}) for span in found]
    price = 1 + PRICE * (np.array(words) - 1)
    return int(np.argmax(np.where(values > 0, values / price, values * price)))


def pad(model: TrainedClassifier, encoded: Encoded) -> np.ndarray:
    """The ids of a text, padded to the model's maximum length."""
    room = model.tokenizer.max_length - len(encoded.ids)
    return np.pad(encoded.ids, (0, room))


def to_characters(encoded: Encoded, span: Span, score: float) -> Scored:
    """A span of tokens by its characters."""
    return Scored(*spans.characters(encoded, span), float(score))


def by_size(scored: list[Scored]) -> list[Scored]:
    """Sorted by descending absolute score."""
    return sorted(scored, key=lambda each: -abs(each.score))
