"""Explanations of a prediction by training texts, span by span.

`explain` answers three questions about a text: which class the model gives it, which span of it
decides that, and which spans of which training texts caused it.

1. Spans are masked one at a time; the test span is the one that lowers the class logit most, with
   a penalty for each further word.
2. Every training text is scored by its influence on the class margin of the test span alone, all
   other words masked (TracInF with the query `losses.Margin`).  This is one forward-mode derivative
   per variant of the parameters; no gradient of a training text is formed.  (The importance is a
   poor query: for a confident model, training on texts of the same class raises the logit without
   the span more than that of the whole text, so that texts of the other class rank first.)
3. Texts are ranked by influence over their gradient norm, stored at the end of training; otherwise
   a few unlearned texts with norms hundreds of times larger would explain everything.  Exact
   duplicates of the text rank first.
4. In the top supporting and opposing texts, each span is scored alone: its margin for its text's
   label, times |<g, g_test>| / ||g||, with g the gradient of that margin.

Several test texts, whose gradients are formed, share each pass over the training texts.

References:
    W. Zhang et al., "On Sample Based Explanation Methods for NLP: Efficiency, Faithfulness, and
        Semantic Evaluation", 2021, arXiv:2106.04753.
    E. Barshan, M.-E. Brunet, G. K. Dziugaite, "RelatIF: Identifying Explanatory Training Samples
        via Relative Influence", 2020, arXiv:2003.11630.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ...core.attribution import Blocks, example_gradients
from ...core.attribution.directional import fit_blocks
from ..classification.classifier import TrainedClassifier, predict
from ..classification.losses import Margin
from ..texts.data import Text, as_arrays, check_texts
from ..texts.tokens import Encoded, split_words, unread
from . import spans
from .evidence import (
    Evidence,
    Scored,
    by_size,
    examine,
    find_decisive,
    pad,
    to_characters,
)
from .scores import Score, score_all, score_shortlist
from .spans import Span

TOGETHER = 32  # texts that share a pass over the training texts, at most


class Explanation(NamedTuple):
    """Why a text was given a class."""

    text: str
    classes: tuple[str, ...]
    probabilities: np.ndarray  # [classes]
    label: int  # the class that is explained
    span: Scored  # the test span with its importance, a difference of logits
    importances: list[Scored]  # of all spans that were considered
    supporting: list[Evidence]  # falling, duplicates of the text first
    opposing: list[Evidence]  # the strongest first
    scores: np.ndarray  # [N] relative influence of every training text on the test span
    read: int | None = None  # characters before truncation, None for all


def describe(explanation: Explanation) -> dict[str, Any]:
    """An explanation as a JSON-serializable dict."""

    def evidence(each: Evidence) -> dict[str, Any]:
        text, span = each.text, each.span
        return {
            "text": text.text,
            "label": explanation.classes[text.label],
            "score": each.score,
            "span": text.text[span.start : span.end],
        }

    span = explanation.span
    return {
        "text": explanation.text,
        "label": explanation.classes[explanation.label],
        "probability": float(explanation.probabilities[explanation.label]),
        "span": explanation.text[span.start : span.end],
        "supporting": [evidence(each) for each in explanation.supporting],
        "opposing": [evidence(each) for each in explanation.opposing],
    }


class _Options(NamedTuple):
    """See `explain`."""

    top: int
    candidates: int
    longest: int
    block_size: int


class _Question(NamedTuple):
    """A text, its class, and the span that decides it."""

    text: str
    encoded: Encoded
    probabilities: np.ndarray  # [classes]
    label: int
    considered: list[Span]
    importances: np.ndarray  # of them
    place: int  # of the test span among them


def explain(
    model: TrainedClassifier,
    train: Sequence[Text],
    test_text: str,
    *,
    span: tuple[int, int] | str | None = None,
    label: int | None = None,
    top: int = 5,
    candidates: int = 10,
    longest: int = 4,
    block_size: int = 64,
    shortlist: int = 0,
    journal: str | os.PathLike[str] | None = None,
    report: Callable[[int, int], None] | None = None,
) -> Explanation:
    """Explains the class of a text by spans of training texts.

    Args:
        model: a trained classifier.
        train: the texts it was trained on, all of them in their order.
        test_text: what to explain.
        span: the characters (from, to) of the test span, or its words as they stand in the text;
            by default the most important span.
        label: the class to explain; the predicted one by default.
        top: number of supporting texts to return, and of opposing ones.
        candidates: training texts in which spans are looked for, on each side; at least `top`.
        longest: maximum words in a span.
        block_size: texts in a batch.
        shortlist: training texts to score, chosen by sketches of the gradients of all, for large
            training sets or networks; the others have the score 0. 0 scores all.
        journal: folder that caches the sketches, which take most of the time.
        report: called with the number of training texts that are scored, or sketched, and of all.

    Raises:
        FloatingPointError: if a score is not finite.

    Example:
        >>> explanation = explain(classifier.load("runs/reviews"), corpus.train, "A dull film.")
        >>> explanation.supporting[0].text
    """
    _check(model, train, top, candidates, shortlist)
    question = _ask(model, test_text, span, label, longest, block_size)
    options = _Options(top, candidates, longest, block_size)
    examples = as_arrays(train, model.tokenizer)
    if shortlist:
        score = score_shortlist(
            model, examples, shortlist, block_size=block_size, journal=journal, report=report
        )
    else:
        score = score_all(model, examples, block_size=block_size, report=report)
    return next(_answer(model, train, examples["ids"], [question], options, score))


def explain_all(
    model: TrainedClassifier,
    train: Sequence[Text],
    test_texts: Sequence[str],
    *,
    top: int = 5,
    candidates: int = 10,
    longest: int = 4,
    block_size: int = 64,
    shortlist: int = 0,
    journal: str | os.PathLike[str] | None = None,
    report: Callable[[int, int], None] | None = None,
) -> Iterator[Explanation]:
    """Explains the predicted classes of many texts, in a fraction of the time for each.

    Arguments are those of `explain`.  `report` counts the training texts of all passes; with a
    `shortlist`, sketches are half of the work.
    """
    _check(model, train, top, candidates, shortlist)
    options = _Options(top, candidates, longest, block_size)
    examples = as_arrays(train, model.tokenizer)
    # A group of queries holds its gradients at all variants.
    together = fit_blocks(Blocks(TOGETHER), list(model.variants)).size
    groups = [test_texts[at : at + together] for at in range(0, len(test_texts), together)]
    tell = report or (lambda done, total: None)
    if shortlist:
        score = score_shortlist(
            model, examples, shortlist, block_size=block_size, journal=journal,
            report=lambda done, total: tell(done, 2 * total),
        )  # fmt: skip
    else:
        score = score_all(model, examples, passes=len(groups), block_size=block_size, report=tell)
    answered = 0
    for group in groups:
        questions = [_ask(model, text, None, None, longest, block_size) for text in group]
        for found in _answer(model, train, examples["ids"], questions, options, score):
            answered += 1
            if shortlist:
                tell(len(test_texts) + answered, 2 * len(test_texts))
            yield found


def _check(
    model: TrainedClassifier, train: Sequence[Text], top: int, candidates: int, shortlist: int
) -> None:
    if not 1 <= top <= candidates:
        raise ValueError(f"`candidates` must be at least `top` >= 1, got {candidates} and {top}.")
    if shortlist and shortlist < 2 * candidates:
        raise ValueError(
            f"`shortlist` must be 0 or at least twice the {candidates} `candidates`, got "
            f"{shortlist}."
        )
    if len(train) != len(model.gradient_norms):
        raise ValueError(
            f"`train` must hold the {len(model.gradient_norms)} texts that the model was trained "
            f"on, got {len(train)}; {model.corpus!r} is their corpus."
        )
    check_texts(model.corpus, train, model.texts)


def _ask(
    model: TrainedClassifier,
    text: str,
    span: tuple[int, int] | str | None,
    label: int | None,
    longest: int,
    block_size: int,
) -> _Question:
    """The span of a text that decides its class."""
    probabilities = predict(model, [text])[0]
    label = int(probabilities.argmax()) if label is None else label
    if not 0 <= label < len(model.classes):
        raise ValueError(f"`label` must be below {len(model.classes)} classes, got {label}.")
    encoded = model.tokenizer.encode(text)
    found = spans.enumerate_spans(text, encoded, longest=longest)
    if not found:
        raise ValueError(f"`test_text` must have at least one word, got {text!r:.40}.")
    chosen = None if span is None else _locate(text, encoded, span)
    considered = found if chosen is None or chosen in found else [*found, chosen]
    hidden = spans.hide(pad(model, encoded), considered, label, mask_id=model.tokenizer.mask_id)
    importances = spans.span_importance(model.model, model.params, hidden, block_size=block_size)
    place = considered.index(chosen) if chosen else find_decisive(encoded, considered, importances)
    return _Question(text, encoded, probabilities, label, considered, importances, place)


def _answer(
    model: TrainedClassifier,
    train: Sequence[Text],
    ids: np.ndarray,
    questions: Sequence[_Question],
    options: _Options,
    score: Score,
) -> Iterator[Explanation]:
    """Explains some texts by one pass over the training texts for each variant."""
    alone = [
        spans.keep(
            pad(model, each.encoded),
            each.considered[each.place : each.place + 1],
            each.label,
            mask_id=model.tokenizer.mask_id,
        )
        for each in questions
    ]
    queries = {name: np.concatenate([row[name] for row in alone]) for name in alone[0]}
    vectors = [example_gradients(Margin(model.model), params, queries) for params in model.variants]
    duplicates = np.stack([_duplicates(model, each, train, ids) for each in questions])
    scores = score(vectors, queries, duplicates)
    for number, (each, same, found) in enumerate(zip(questions, duplicates, scores, strict=True)):
        own = [jax.tree.map(lambda x, at=number: x[at : at + 1], tree) for tree in vectors]
        supporting, opposing = (
            examine(
                model,
                train,
                _rank(sign * found, same)[: options.candidates],
                found,
                own,
                top=options.top,
                longest=options.longest,
                block_size=options.block_size,
            )
            for sign in (1, -1)
        )
        importances = zip(each.considered, each.importances, strict=True)
        yield Explanation(
            each.text,
            model.classes,
            each.probabilities,
            each.label,
            to_characters(each.encoded, each.considered[each.place], each.importances[each.place]),
            by_size([to_characters(each.encoded, *pair) for pair in importances]),
            supporting,
            opposing,
            found,
            unread(each.text, each.encoded),
        )


def _duplicates(
    model: TrainedClassifier, question: _Question, train: Sequence[Text], ids: np.ndarray
) -> np.ndarray:
    """Which training texts have the same words, [N] bool."""
    same = np.all(ids == pad(model, question.encoded), axis=1)  # unknown words look alike
    words = split_words(question.text)
    for row in np.flatnonzero(same).tolist():
        same[row] = split_words(train[row].text) == words
    return same


def _rank(scores: np.ndarray, first: np.ndarray) -> np.ndarray:
    """Rows with a positive score, descending, but those marked in `first` in front."""
    order = np.lexsort((-scores, ~first))
    return order[scores[order] > 0]


def _locate(text: str, encoded: Encoded, span: tuple[int, int] | str) -> Span:
    if isinstance(span, str):
        start = text.lower().find(span.lower())
        if start < 0 or not span.strip():
            raise ValueError(f"`span` must stand in the text, got {span!r}.")
        span = (start, start + len(span))
    return spans.find_span(encoded, *span)
