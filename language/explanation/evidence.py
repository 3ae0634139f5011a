"""Evidence for a prediction: training texts, each with the span that ties it to the query.

`examine` scores the spans for a packed classifier.  The other functions rank texts and choose among
scored spans, for packed classifiers and for the index of `explainer` alike.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ...core.attribution import Blocks
from ...core.attribution.directional import directional_scores
from ..classification import text_gradients
from ..classification.classifier import TrainedClassifier, predict_ids
from ..classification.losses import Margin
from ..texts.data import Text
from ..texts.tokens import TEXTS, Encoded, unread
from . import spans
from .spans import Span

Examples = dict[str, np.ndarray]  # "ids" [N, T] and "label" [N]

# Both values are our choice; docs/experiments/language.md measures no others.
FLOOR = 0.1  # added to every gradient norm before dividing by it, times the median norm
PRICE = 0.15  # length penalty: a span of n words competes with its score / (1 + PRICE * (n - 1))
# The scores of the index are about cosines.  Below this one, up to half the supporting texts of
# Banking77 have another class than the query; above it, up to a ninth.
WEAK = 0.05


class Scored(NamedTuple):
    """A span of a text with a score; its words are ``text[start:end]``."""

    start: int
    end: int
    score: float


class Evidence(NamedTuple):
    """A training text that supports or opposes a prediction, and the span by which it does."""

    text: Text
    score: float  # relative influence of the whole text on the test span; positive supports
    span: Scored  # the span of the training text that matters most for that influence
    spans: list[Scored]  # all of its spans, in falling order of |score|
    read: int | None = None  # characters seen of a truncated text; if negative, its last ones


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
    """Scores the spans of some training texts of a packed classifier.

    Each span is taken alone, with all other words of its text masked.  Its strength is

        max(margin, 0) * |<g, g_query>| / ||g||,

    with its margin for the text's label and the gradient g of that margin: it must both speak for
    the label and be tied to the query.

    Args:
        model: a trained classifier.
        train: the N texts it was trained on.
        rows: indices into `train` of the texts to examine, the strongest first.
        scores: [N] relative influence of every training text on the query.
        vectors: the query's gradient, with leaves [1, ...], at each variant of the parameters.
        top: texts to return at most; those without a span of positive margin are skipped.
        longest: maximum words in a span.
        block_size: texts in a batch.
    """
    # The spans of all texts are stacked into one set of examples, so that batches are full.
    candidates, examples, owners = [], [], []
    for row in rows:
        encoded = model.tokenizer.encode(train[row].text)
        if text_spans := spans.enumerate_spans(train[row].text, encoded, longest=longest):
            owners += [len(candidates)] * len(text_spans)
            candidates.append((row, encoded, text_spans))
            examples.append(keep_spans(model, encoded, text_spans, train[row].label))
    if not candidates:
        return []
    examples, owners = concatenate(examples), np.array(owners)  # of each span, its candidate

    strengths = np.maximum(_margins(model, examples), 0)
    chosen = np.unique(owners[strengths != 0])[:top]
    if not chosen.size:
        return []

    # Gradients are the expensive part, and the other spans are not shown or have the strength 0.
    needed = np.isin(owners, chosen) & (strengths > 0)
    examples = select(examples, needed)
    loss, blocks = Margin(model.model), Blocks(block_size, padding=TEXTS)
    influence = np.abs(mean_scores(loss, model, vectors, examples, blocks)[0])
    norms = text_gradients.norms(loss, model.params, examples, blocks)
    strengths[needed] *= influence / raise_norms(norms)

    evidence = []
    for candidate in chosen:
        row, encoded, text_spans = candidates[candidate]
        score, span_strengths = float(scores[row]), strengths[owners == candidate]
        evidence.append(make_evidence(train[row], score, encoded, text_spans, span_strengths))
    return evidence


def make_evidence(
    text: Text, score: float, encoded: Encoded, text_spans: Sequence[Span], strengths: np.ndarray
) -> Evidence:
    """Marks the decisive span of a training text.

    Args:
        text: the training text.
        score: its relative influence on the query.
        encoded: its tokens.
        text_spans: S spans of it.
        strengths: [S] how far each span acts in the direction of the whole text, whether that
            supports or opposes the query.
    """
    signed = zip(text_spans, np.sign(score) * strengths, strict=True)
    scored = [to_characters(encoded, *pair) for pair in signed]
    decisive = scored[find_decisive(encoded, text_spans, strengths)]
    return Evidence(text, float(score), decisive, by_size(scored), unread(text.text, encoded))


def rank(scores: np.ndarray, is_duplicate: np.ndarray) -> np.ndarray:
    """Returns indices of the training texts with a positive score, the highest first.

    Duplicates of the explained text come before all others, whatever their positive score.
    """
    order = np.lexsort((-scores, ~is_duplicate))
    return order[scores[order] > 0]


def _margins(model: TrainedClassifier, examples: Examples) -> np.ndarray:
    """Returns the logit of each example's label minus the mean of its other logits, [S]."""
    logits = predict_ids(model.model, model.params, examples["ids"])
    of_label = np.take_along_axis(logits, examples["label"][:, None], 1)[:, 0]
    return of_label - (logits.sum(1) - of_label) / (logits.shape[1] - 1)


def mean_scores(
    loss: Any, model: TrainedClassifier, vectors: list[Any], examples: Any, blocks: Blocks
) -> np.ndarray:
    """Computes TracInF [Q, N]: the mean over the model's variants of <g_query, g_example>.

    `vectors` holds the gradients of Q queries at each variant; `loss` gives those of N `examples`.
    """
    per_variant = [
        directional_scores(loss, params, gradients, examples, blocks=blocks)
        for params, gradients in zip(model.variants, vectors, strict=True)
    ]
    return np.mean(per_variant, axis=0)


def raise_norms(norms: np.ndarray) -> np.ndarray:
    """Returns gradient norms [N] plus a floor, as the denominators of relative influence.

    A perfectly fitted text has a norm near 0, and without the floor it could dominate a ranking.
    """
    return norms + FLOOR * np.median(norms)


def find_decisive(encoded: Encoded, found: Sequence[Span], values: np.ndarray) -> int:
    """Finds the index of the span in `found` whose value is highest after a length penalty."""
    num_words = [len(set(encoded.words[span.start : span.end])) for span in found]
    penalty = 1 + PRICE * (np.array(num_words) - 1)
    # Dividing a negative value would raise it, and so favor long spans.
    return int(np.argmax(np.where(values > 0, values / penalty, values * penalty)))


def pad(model: TrainedClassifier, encoded: Encoded) -> np.ndarray:
    """Returns the token ids of a text, padded with 0 to the model's maximum length."""
    return np.pad(encoded.ids, (0, model.tokenizer.max_length - len(encoded.ids)))


def keep_spans(
    model: TrainedClassifier, encoded: Encoded, text_spans: Sequence[Span], label: int
) -> Examples:
    """Makes one example for each span: the text with all other words masked."""
    return spans.keep(pad(model, encoded), text_spans, label, mask_id=model.tokenizer.mask_id)


def concatenate(parts: Sequence[Examples]) -> Examples:
    """Joins sets of examples along their leading axis."""
    return jax.tree.map(lambda *leaves: np.concatenate(leaves), *parts)


def select(tree: Any, rows: Any) -> Any:
    """Indexes the leading axis of every array of a tree, such as examples or their gradients."""
    return jax.tree.map(lambda leaf: leaf[rows], tree)


def to_characters(encoded: Encoded, span: Span, score: float) -> Scored:
    """Converts a span of tokens to the span of their characters, with a score."""
    return Scored(*spans.characters(encoded, span), float(score))


def by_size(scored: list[Scored]) -> list[Scored]:
    """Sorts scored spans by their absolute score, the largest first."""
    return sorted(scored, key=lambda span: -abs(span.score))
