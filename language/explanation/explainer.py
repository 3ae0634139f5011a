"""Explanations of a pretrained classifier by its training texts, from its final weights alone.

The influence function of a training text n on a query is

    (1 - p_n) g_query^T H^-1 g_n.

Here g is the gradient of the log odds of a text's label, and p_n the probability of that label, so
that (1 - p_n) g_n is the negative gradient of the training loss.  H is the damped Gauss-Newton
matrix of the dense layers.  `_index` holds a sketch of H^(-1/2) g_n for every training text.

Texts rank by relative influence, as in `prediction`: their influence over the norm of their
whitened loss gradient.  A gradient is a sum over tokens, so a span gets the terms of its own.

The query has three parts of equal length: the gradient of the whole text, the terms of the span
that decides its class, and the gradient of that span as a text of its own.  The first keeps the
class, which among many classes a few words rarely do, and the last finds a shortcut.

References:
    P. W. Koh, P. Liang, "Understanding Black-box Predictions via Influence Functions", 2017,
        arXiv:1703.04730.
    E. Barshan, M.-E. Brunet, G. K. Dziugaite, "RelatIF: Identifying Explanatory Training Samples
        via Relative Influence", 2020, arXiv:2003.11630.
"""

import contextlib
import functools
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy.special import expit, softmax

from ...core.files.data_folder import cache_dir
from ...core.guards import user_warnings
from ...core.guards.texts import show
from ...core.runs.progress import Amount
from ..config import Columns
from ..hub import bert
from ..texts import data
from ..texts.data import Text
from ..texts.tokens import Encoded
from . import _index, _odds, _sketches, _training_texts, spans
from .evidence import Evidence, make_evidence, raise_norms, rank
from .prediction import Explanation, Question
from .spans import Span

# Every span that is masked costs a forward pass, so these two bound the time of an explanation.
# They are our choice; docs/experiments/language.md measures no others.
_MAX_WORDS = 24  # single words of a text that are masked in turn
_MAX_PHRASES = 12  # spans of several words that are masked in turn

_MIN_NORM = 1e-300  # if the model is certain of most texts, even their median norm can be 0


class _Target(NamedTuple):
    """What is explained of a text."""

    classes: tuple[str, ...]
    probabilities: np.ndarray
    label: int  # index into `classes`
    signs: np.ndarray  # [logits] of the log odds whose gradient is the query, see `_odds`
    weights: np.ndarray  # [logits] of the sum whose drop is the importance of a span


class Explainer:
    """Explains a classifier of transformers, such as a RoBERTa, by the texts it was trained on.

    It needs only the final weights and the training texts.  Its first use sketches the gradient of
    every training text into an index on disk, with progress on standard error.  Later uses, in
    other processes too, find the index there, and resume it if it was interrupted.

    Args:
        model: a name on the Hugging Face hub, a folder of `save_pretrained`, or a result of
            `hub.bert.load`.
        corpus: the path of a table of the training texts, or the texts themselves.  A model that
            `gossamer train classifier` wrote knows its own.  The labels of a table are the model's
            classes, by name or by number.  If its logits do not exclude each other, bit c of a
            `Text`'s label says whether the text has class c.
        columns: the table's columns, if they have unusual names or hold pairs of texts.
        classes: new names for the model's classes, in the order of its logits.
        folder: where the index is kept; by default in the cache.
        sketch_size: k, from 1 to 256; the index takes k x k bytes for each text and dense layer.

    Raises:
        ValueError: if model or table cannot be read, or do not fit each other.

    Example:
        >>> from gossamer.language import Explainer
        >>> model = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
        >>> explainer = Explainer(model, "reviews.csv")  # with the columns text and label
        >>> explainer.model.classes
        ('NEGATIVE', 'POSITIVE')

        ``explainer.explain("A dull film.")`` then makes the index and returns an `Explanation`.
    """

    model: bert.PretrainedClassifier
    """The classifier that is explained."""
    corpus: str
    """The path or name of the training texts; empty if the texts themselves were given."""
    train: Sequence[Text]
    """The training texts, in the order of all scores."""

    def __init__(
        self,
        model: str | os.PathLike[str] | bert.PretrainedClassifier,
        corpus: str | os.PathLike[str] | Sequence[Text] | None = None,
        *,
        columns: Columns | None = None,
        classes: Sequence[str] = (),
        folder: str | os.PathLike[str] | None = None,
        sketch_size: int = 64,
    ):
        """Loads the model and tokenizes its training texts; the index is made at first use."""
        if not 1 <= sketch_size <= 256:
            raise ValueError(f"`sketch_size` must be from 1 to 256, got {sketch_size}.")
        self._recipe = _index.Recipe(sketch_size)
        model = model if isinstance(model, bert.PretrainedClassifier) else bert.load_any(model)
        if classes and not len(set(classes)) == len(classes) == len(model.classes):
            raise ValueError(f"`classes` must be {len(model.classes)} different names.")
        self.model = model._replace(classes=tuple(classes) or model.classes)
        # `self.corpus` is the name or path of the texts, and empty if they are given directly.
        if corpus is None:
            self.corpus, self.train = _training_texts.recall(model.name)
        elif isinstance(corpus, str | os.PathLike):
            self.corpus = os.fspath(corpus)
            read = _training_texts.read if model.is_exclusive else _training_texts.read_sets
            self.train = read(corpus, self.model.classes, columns or Columns())
        else:
            self.corpus, self.train = "", corpus
        if not self.train:
            raise ValueError("`corpus` must have at least one text.")
        self._labels = self._as_targets([text.label for text in self.train])
        self._ids = model.tokenizer.encode_ids([text.text for text in self.train])
        self._folder = cache_dir() / "indexes" if folder is None else Path(folder)

    def explain(
        self,
        text: str,
        *,
        span: tuple[int, int] | str | None = None,
        label: int | None = None,
        top: int = 5,
        longest: int = 4,
        against: int | None = None,
    ) -> Explanation:
        """Finds the span that decides a text's class, and training texts for and against it.

        Args:
            text: the text whose class is explained; of a pair, ``"first [SEP] second"``.
            span: the span to explain, by its characters (from, to) or by its words as they stand in
                the text; by default the span whose masking lowers the logit of the class most.
            label: index of the class to explain; by default the predicted one.  If logits do not
                exclude each other, the classes of the result are its absence and its presence.
            top: number of supporting texts to return, and of opposing ones.
            longest: maximum words in a span.
            against: index of another class, to ask why the text has `label` and not that one.
        """
        if top < 1:
            raise ValueError(f"`top` must be at least 1, got {top}.")
        encoded = self.model.tokenizer.encode(text)
        text_spans = spans.enumerate_spans(text, encoded, longest=longest)
        if not text_spans:
            raise ValueError(f"`text` must have at least one word, got {text!r:.40}.")
        requested = None if span is None else spans.locate(text, encoded, span)
        (logits,) = bert.logits_of_ids(self.model, [encoded.ids])
        target = self._choose_target(logits, label, against)
        factors = self._factorize(encoded.ids, target.signs)
        importances = _measure_spans(
            self.model, encoded, text_spans, requested, factors, logits, target.weights
        )
        question = Question(
            text,
            encoded,
            target.classes,
            target.probabilities,
            target.label,
            importances,
            requested,
        )
        query = self._make_query(encoded, question.span, factors, target.signs)
        if against is not None:
            # Not the gradient of the difference of two logits: to that one, texts of `label` often
            # seem opposed, since they are trained against a third class, their nearest rival.
            (signs,) = _odds.as_signs([against], len(logits))
            of_other = self._factorize(encoded.ids, signs)
            query = _normalize(query - self._make_query(encoded, question.span, of_other, signs))

        # 1 - p turns the gradient of a text's log odds into that of its loss.
        residuals = expit(-self.index.log_odds.astype(float))
        weights = residuals / np.maximum(raise_norms(residuals * self.index.norms), _MIN_NORM)
        scores = weights * self.index.products(query[None])[0]

        test_ids = question.encoded.ids.tobytes()
        is_duplicate = np.array([ids.tobytes() == test_ids for ids in self._ids])
        supporting, opposing = (rank(sign * scores, is_duplicate)[:top] for sign in (1, -1))
        evidence = self._examine([*supporting, *opposing], query, weights, scores, longest)
        if not self.model.is_exclusive:  # A text is shown with or without the one label.
            has_label = self._labels[:, np.flatnonzero(target.signs)[0]] > 0
            evidence = {
                row: item._replace(text=item.text._replace(label=int(has_label[row])))
                for row, item in evidence.items()
            }
        return question.answer(
            [evidence[row] for row in supporting if row in evidence],
            [evidence[row] for row in opposing if row in evidence],
            scores,
        )

    def influence(self, texts: Sequence[str], labels: Sequence[int] | None = None) -> np.ndarray:
        """Returns how much each training text raises the log odds of a class of whole texts.

        Args:
            texts: the queries.
            labels: the class of each query; by default the predicted one.

        Returns:
            [texts, training texts] influence functions, up to a common positive factor.  Unlike the
            scores of `explain`, they are not divided by the norms of the training texts' gradients.
        """
        if labels is None:
            labels = [int(logits.argmax()) for logits in bert.logits(self.model, texts)]
        if isinstance(texts, str) or not 0 < len(texts) == len(labels):
            raise ValueError("`texts` must be a list of texts, with as many `labels`.")
        self._check_labels(labels)
        signs = _odds.as_signs(labels, len(self.model.classes))
        signs = signs if self.model.is_exclusive else np.maximum(signs, 0)
        ids = self.model.tokenizer.encode_ids(texts)
        products = []
        for start in range(0, len(ids), _index.TEXTS_PER_PART):  # bounds the sketches in memory
            group = slice(start, start + _index.TEXTS_PER_PART)
            queries, _ = _index.sketch(self.model, self.index.projections, ids[group], signs[group])
            products.append(self.index.products(self.index.whiten(queries)))
        return np.vstack(products) * expit(-self.index.log_odds)

    @functools.cached_property
    def index(self) -> _index.Index:
        """The index of the training texts; the first access opens it, or makes it."""
        table = os.path.abspath(self.corpus) if self.corpus else data.digest(self.train)
        name = self.model.name
        owner = f"{os.path.abspath(name) if os.path.isdir(name) else name} {table}"
        with contextlib.ExitStack() as stack:

            @functools.cache  # begun by the first report, so that a finished index prints nothing
            def progress() -> Amount:
                show(f"Making the index of the training texts, in {self._folder}", file=sys.stderr)
                return stack.enter_context(Amount(len(self.train), "texts"))

            def report(done: int, remark: str) -> None:
                progress().report(done, remark)

            index = _index.open_index(
                self._folder, owner, self.model, self._ids, self._labels, self._recipe, report
            )
        # A model that does worse than chance on its training texts was not trained on these labels.
        if (share := np.mean(index.log_odds > 0)) < 1 / max(len(self.model.classes), 2):
            user_warnings.warn(
                f"the model is sure of the labels of only {share:.0%} of the texts; are they its "
                "training texts, with the classes in its order? `--classes` sets that."
            )
        return index

    def _check_labels(self, labels: Sequence[int]) -> None:
        for label in labels:
            if label not in range(len(self.model.classes)):
                raise ValueError(
                    f"a label must be a number below {len(self.model.classes)} classes, got "
                    f"{label!r}."
                )

    def _as_targets(self, labels: Sequence[int]) -> np.ndarray:
        """Returns training texts' classes [N], or the signs [N, classes] of their labels' bits."""
        if self.model.is_exclusive:
            self._check_labels(labels)
            return np.array(labels)
        num_classes = len(self.model.classes)
        if any(label >> num_classes for label in labels):
            raise ValueError(f"a label must have a bit for each of {num_classes} classes, no more.")
        return np.array(
            [[2 * (label >> c & 1) - 1 for c in range(num_classes)] for label in labels]
        )

    def _choose_target(self, logits: np.ndarray, label: int | None, against: int | None) -> _Target:
        chosen, classes = int(logits.argmax()) if label is None else label, self.model.classes
        self._check_labels([chosen, *([] if against is None else [against])])
        weights = np.eye(len(classes), dtype=int)[chosen]
        if not self.model.is_exclusive:
            if against is not None:
                raise ValueError("this model's labels do not compete; leave out `against`.")
            is_present = label is not None or logits[chosen] > 0
            names, signs = (
                (f"not {classes[chosen]}", classes[chosen]),
                weights * (2 * is_present - 1),
            )
            probabilities = expit([-logits[chosen], logits[chosen]])
            return _Target(names, probabilities, int(is_present), signs, signs)
        if against == chosen:
            raise ValueError(f"`against` must be another class than {classes[chosen]!r}.")
        signs = 2 * weights - 1
        weights -= np.arange(len(classes)) == against
        return _Target(classes, softmax(logits), chosen, signs, weights)

    def _factorize(self, ids: np.ndarray, signs: np.ndarray) -> _sketches.Factors:
        return next(_sketches.factorize(self.model, self.index.projections, [ids], signs[None]))[1]

    def _make_query(
        self, encoded: Encoded, span: Span, factors: _sketches.Factors, signs: np.ndarray
    ) -> np.ndarray:
        """Returns the whitened sketch [D] that the module describes; `factors` are the text's."""
        is_kept = self.model.tokenizer.is_special(encoded.ids)
        is_kept[span.start : span.end] = True
        alone = self._factorize(encoded.ids[is_kept], signs).sketch()
        parts = self.index.whiten(np.stack([factors.sketch(), factors.sketch(slice(*span)), alone]))
        return _normalize(sum(map(_normalize, parts), np.zeros_like(alone)))

    def _examine(
        self,
        rows: list[int],
        query: np.ndarray,
        weights: np.ndarray,
        scores: np.ndarray,
        longest: int,
    ) -> dict[int, Evidence]:
        """Splits the scores of some training texts among their spans.

        Args:
            rows: indices of the training texts to examine.
            query: [D] the whitened sketch of the query.
            weights: [N] factors that turn a product of sketches into relative influence.
            scores: [N] relative influence of every training text.
            longest: maximum words in a span.

        Returns:
            The evidence of each row, except those whose text has no word.
        """
        # The index has no single tokens, so the texts are sketched again, without stage 2 of the
        # whitening W.  As W is symmetric, the query takes it instead: <q, W x> = <W q, x>.
        query = self.index.whiten(query)
        texts, labels = [self._ids[row] for row in rows], self._labels[rows]
        evidence = {}
        for at, factors in _sketches.factorize(self.model, self.index.projections, texts, labels):
            row = rows[at]
            text = self.train[row]
            encoded = self.model.tokenizer.encode(text.text)
            if text_spans := spans.enumerate_spans(text.text, encoded, longest=longest):
                by_token = np.sign(scores[row]) * weights[row] * factors.token_scores(query)
                strengths = np.array([_sum_over(by_token, span) for span in text_spans])
                evidence[row] = make_evidence(text, scores[row], encoded, text_spans, strengths)
        return evidence


def _measure_spans(
    model: bert.PretrainedClassifier,
    encoded: Encoded,
    text_spans: Sequence[Span],
    requested: Span | None,
    factors: _sketches.Factors,
    logits: np.ndarray,
    weights: np.ndarray,
) -> dict[Span, float]:
    """Returns how far a sum of a text's `logits` drops without each of its most promising spans.

    Masking every span would take too long in a large model.  Single words are masked first, and
    then those longer spans whose words were the most important.
    """

    def measure(tried: list[Span]) -> dict[Span, float]:
        masked = [mask(model, encoded, hidden) for hidden in tried]
        drops = (logits - bert.logits_of_ids(model, masked)) @ weights
        return dict(zip(tried, drops, strict=True))

    word_of = encoded.words  # by token
    words = [word for word in text_spans if word_of[word.start] == word_of[word.end - 1]]
    phrases = sorted(set(text_spans) - set(words))
    if len(words) > _MAX_WORDS:  # keep those that contribute most to the text's own gradient
        token_scores = factors.token_scores(factors.sketch())
        words.sort(key=lambda word: -_sum_over(token_scores, word))
    importances = measure(words[:_MAX_WORDS])

    by_token = np.zeros(len(encoded.ids))  # each word's importance, at its first token
    for word, importance in importances.items():
        by_token[word.start] = importance

    def promise(phrase: Span) -> float:
        # A plain sum would favor the longest phrases, and a mean the shortest.
        return _sum_over(by_token, phrase) / (phrase.end - phrase.start) ** 0.5

    phrases = sorted(phrases, key=promise, reverse=True)[:_MAX_PHRASES]
    return importances | measure([requested, *phrases] if requested else phrases)


def _normalize(x: np.ndarray) -> np.ndarray:
    return x / (np.linalg.norm(x) or 1)


def mask(model: bert.PretrainedClassifier, encoded: Encoded, *hidden: Span) -> np.ndarray:
    """Returns the token ids of a text with some spans masked; [CLS] and [SEP] always stay."""
    ids = encoded.ids.copy()
    for span in hidden:
        ids[span.start : span.end] = model.tokenizer.mask_id
    return np.where(model.tokenizer.is_special(encoded.ids), encoded.ids, ids)


def _sum_over(by_token: np.ndarray, span: Span) -> float:
    return by_token[span.start : span.end].sum()
