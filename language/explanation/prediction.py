"""Explanations of a packed classifier's prediction by its training texts, span by span.

`explain` answers three questions about a text: which class the model gives it, which span of it
decides that, and which spans of which training texts caused it.

1. The test span.  Spans are masked one at a time; the importance of a span is the drop of the class
   logit.  The test span is the most important one, after a penalty for each further word.
2. The query is the class margin of the test span alone, all other words masked (`losses.Margin`).
   The importance would be a poor query: in a confident model, training on a text of the same class
   raises the logit without the span more than the logit with it, so that texts of the other class
   would rank first.
3. Every training text is scored by TracInF, the inner product of its gradient with the query's,
   averaged over variants of the final parameters.  That is one forward-mode derivative for each
   variant; no gradient of a training text is formed.
4. Texts are ranked by relative influence (RelatIF): that score over the norm of their gradient,
   which was stored at the end of training.  Otherwise a few texts that the model never learned,
   with norms hundreds of times larger, would explain everything.  Duplicates of the test text rank
   first.
5. In the top supporting and opposing texts, `evidence.examine` marks a span.

`explainer` shares the first two steps and the ranking, and takes its scores from an index.

References:
    W. Zhang et al., "On Sample Based Explanation Methods for NLP: Efficiency, Faithfulness, and
        Semantic Evaluation", 2021, arXiv:2106.04753.
    E. Barshan, M.-E. Brunet, G. K. Dziugaite, "RelatIF: Identifying Explanatory Training Samples
        via Relative Influence", 2020, arXiv:2003.11630.
"""

import dataclasses
import functools
import os
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from ...core.attribution import Blocks
from ...core.attribution.directional import example_gradients, fit_blocks
from ..classification.classifier import TrainedClassifier, predict
from ..classification.losses import Margin
from ..texts.data import Text, as_arrays, check_texts
from ..texts.tokens import Encoded, split_words, unread
from . import evidence, spans
from .evidence import Evidence, Scored
from .scores import Report, Score, score_all, score_shortlist
from .spans import Span

TOGETHER = 32  # most test texts that share a pass over the training texts; memory may allow fewer


class Explanation(NamedTuple):
    """Why a text was given a class: its deciding span, and training texts for and against."""

    text: str
    classes: tuple[str, ...]  # the names of all classes
    probabilities: np.ndarray  # [classes]
    label: int  # the class that is explained, an index into `classes`
    span: Scored  # the test span; its score is the drop of the logit when it is masked
    importances: list[Scored]  # all spans that were tried, with that drop as their score
    supporting: list[Evidence]  # duplicates of the text first, then the strongest
    opposing: list[Evidence]  # the strongest first
    scores: np.ndarray  # [N] relative influence of every training text on the test span
    read: int | None = None  # characters seen of a truncated text; if negative, its last ones


def describe(explanation: Explanation) -> dict[str, Any]:
    """Describes an explanation as a JSON-serializable dict."""

    def describe_text(text: str, label: int, span: Scored, **number: float) -> dict[str, Any]:
        words = text[span.start : span.end]
        return {"text": text, "label": explanation.classes[label], **number, "span": words}

    def describe_side(side: list[Evidence]) -> list[dict[str, Any]]:
        return [
            describe_text(item.text.text, item.text.label, item.span, score=item.score)
            for item in side
        ]

    probability = float(explanation.probabilities[explanation.label])
    return {
        **describe_text(
            explanation.text, explanation.label, explanation.span, probability=probability
        ),
        "supporting": describe_side(explanation.supporting),
        "opposing": describe_side(explanation.opposing),
    }


@dataclasses.dataclass(frozen=True)
class Question:
    """What is to be explained: a text, one of its classes, and the importances of its spans."""

    text: str
    encoded: Encoded
    classes: tuple[str, ...]
    probabilities: np.ndarray  # [classes]
    label: int  # the class to explain
    importances: dict[Span, float]  # drop of that class's logit when a span is masked
    requested: Span | None  # the span that the user asked about, which is among `importances`

    @functools.cached_property
    def span(self) -> Span:
        """The test span: the requested one, else the most important for its length."""
        tried, values = list(self.importances), np.array([*self.importances.values()])
        return self.requested or tried[evidence.find_decisive(self.encoded, tried, values)]

    def answer(
        self, supporting: list[Evidence], opposing: list[Evidence], scores: np.ndarray
    ) -> Explanation:
        """Joins the question with its evidence and the scores [N] of all training texts."""
        scored = {
            span: evidence.to_characters(self.encoded, span, importance)
            for span, importance in self.importances.items()
        }
        return Explanation(
            self.text,
            self.classes,
            self.probabilities,
            self.label,
            scored[self.span],
            evidence.by_size([*scored.values()]),
            supporting,
            opposing,
            scores,
            unread(self.text, self.encoded),
        )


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
    report: Report | None = None,
) -> Explanation:
    """Explains a packed classifier's prediction by spans of its training texts.

    It finds the span of the text that decides the class (the test span), and the training texts
    that support or oppose that decision most.  For a classifier of the hub take `Explainer`.

    Args:
        model: a packed classifier, from `load`.
        train: all texts that it was trained on, in their order.
        test_text: the text whose class is explained.
        span: the test span, by its characters (from, to) or by its words as they stand in the text;
            by default the span whose masking lowers the logit of the class most.
        label: index of the class to explain; by default the predicted one.
        top: number of supporting texts to return, and of opposing ones.
        candidates: number of texts on each side whose spans are scored, at least `top`; a text
            without a span that speaks for its label is passed over.
        longest: maximum words in a span.
        block_size: texts in a batch.
        shortlist: score only this many training texts, preselected by sketches of their gradients,
            which is faster for large training sets; the others get the score 0.  0 scores all.
        journal: folder that caches the sketches of a `shortlist`, which take most of the time.
        report: called with the numbers of finished and of all training texts.

    Raises:
        ValueError: if `train` is not what the model was trained on, or an option is out of range.
        FloatingPointError: if a score is not finite.

    Example:
        >>> from gossamer import language
        >>> model = language.load("runs/reviews")  # written by `gossamer train classifier`
        >>> train = language.load_corpus(model.corpus).train
        >>> explanation = language.explain(model, train, "The plot was dull.")
        >>> explanation.text[explanation.span.start : explanation.span.end]
        >>> explanation.supporting[0].text
    """
    _check(model, train, top, candidates, shortlist)
    question = _ask(model, test_text, span, label, longest, block_size)
    examples = as_arrays(train, model.tokenizer)
    if shortlist:
        score = score_shortlist(
            model, examples, shortlist, block_size=block_size, journal=journal, report=report
        )
    else:
        score = score_all(model, examples, block_size=block_size, report=report)
    options = top, candidates, longest, block_size
    return next(_answer(model, train, examples["ids"], [question], score, *options))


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
    report: Report | None = None,
) -> Iterator[Explanation]:
    """Explains the predicted classes of many texts, faster than `explain` does one by one.

    Up to `TOGETHER` texts share each pass over the training texts.  `explain` describes the
    arguments, except that `report` is called with the finished and the total amount of work.
    """
    _check(model, train, top, candidates, shortlist)
    examples = as_arrays(train, model.tokenizer)
    # The gradients of a group's queries, at all variants, must fit in memory together.
    group_size = fit_blocks(Blocks(TOGETHER), list(model.variants)).size
    starts = range(0, len(test_texts), group_size)
    tell = report or (lambda done, total: None)
    if shortlist:  # sketching counts as the first half of the work, and answering as the second
        score = score_shortlist(
            model, examples, shortlist, block_size=block_size, journal=journal,
            report=lambda done, total: tell(done, 2 * total),
        )  # fmt: skip
    else:
        score = score_all(model, examples, passes=len(starts), block_size=block_size, report=tell)
    options = top, candidates, longest, block_size
    for start in starts:
        group = test_texts[start : start + group_size]
        questions = [_ask(model, text, None, None, longest, block_size) for text in group]
        explanations = _answer(model, train, examples["ids"], questions, score, *options)
        for answered, explanation in enumerate(explanations, start + 1):
            if shortlist:
                tell(len(test_texts) + answered, 2 * len(test_texts))
            yield explanation


def _check(
    model: TrainedClassifier, train: Sequence[Text], top: int, candidates: int, shortlist: int
) -> None:
    """Refuses options that contradict each other, and texts that are not the model's own."""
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
            f"on, got {len(train)}; {model.corpus or 'its table'!r} is their corpus."
        )
    check_texts(model.corpus, train, model.texts)


def _ask(
    model: TrainedClassifier,
    text: str,
    span: tuple[int, int] | str | None,
    label: int | None,
    longest: int,
    block_size: int,
) -> Question:
    """Predicts the class of a text, and measures the importance of each of its spans."""
    probabilities = predict(model, [text])[0]
    label = int(probabilities.argmax()) if label is None else label
    if not 0 <= label < len(model.classes):
        raise ValueError(f"`label` must be below {len(model.classes)} classes, got {label}.")
    encoded = model.tokenizer.encode(text)
    text_spans = spans.enumerate_spans(text, encoded, longest=longest)
    if not text_spans:
        raise ValueError(f"`test_text` must have at least one word, got {text!r:.40}.")
    requested = None if span is None else spans.locate(text, encoded, span)
    if requested and requested not in text_spans:  # it may have more than `longest` words
        text_spans.append(requested)

    ids = evidence.pad(model, encoded)
    hidden = spans.hide(ids, text_spans, label, mask_id=model.tokenizer.mask_id)
    drops = spans.span_importance(model.model, model.params, hidden, block_size=block_size)
    importances = dict(zip(text_spans, drops, strict=True))
    return Question(text, encoded, model.classes, probabilities, label, importances, requested)


def _answer(
    model: TrainedClassifier,
    train: Sequence[Text],
    train_ids: np.ndarray,
    questions: Sequence[Question],
    score: Score,
    top: int,
    candidates: int,
    longest: int,
    block_size: int,
) -> Iterator[Explanation]:
    """Finds the evidence for several questions, which share each pass over the training texts."""
    # Each query is a question's span alone, with all other words masked.
    queries = evidence.concatenate(
        [
            evidence.keep_spans(model, question.encoded, [question.span], question.label)
            for question in questions
        ]
    )
    margin = Margin(model.model)
    # One stack of the queries' gradients for each variant of the final parameters.
    gradients = [example_gradients(margin, params, queries) for params in model.variants]
    duplicates = np.stack(
        [_find_duplicates(model, question, train, train_ids) for question in questions]
    )
    examine = functools.partial(
        evidence.examine, model, train, top=top, longest=longest, block_size=block_size
    )
    for query, scores in enumerate(score(gradients, queries, duplicates)):
        gradient = evidence.select(gradients, slice(query, query + 1))
        # Only the `candidates` texts that rank first on each side are split into spans.
        supporting, opposing = (
            examine(evidence.rank(sign * scores, duplicates[query])[:candidates], scores, gradient)
            for sign in (1, -1)
        )
        yield questions[query].answer(supporting, opposing, scores)


def _find_duplicates(
    model: TrainedClassifier, question: Question, train: Sequence[Text], train_ids: np.ndarray
) -> np.ndarray:
    """Tells which training texts have the same words as the text of a question, [N] bool."""
    is_duplicate = np.all(train_ids == evidence.pad(model, question.encoded), axis=1)
    # Equal ids are not enough, since all unknown words have the same id.
    words = split_words(question.text)
    for row in np.flatnonzero(is_duplicate).tolist():
        is_duplicate[row] = split_words(train[row].text) == words
    return is_duplicate
