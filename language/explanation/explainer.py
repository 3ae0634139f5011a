"""Explanations of a pretrained classifier by its training texts, from its final weights alone.

The influence of a training text n on a query is, with the gradients g of log odds and the damped
Gauss-Newton matrix H of the dense layers,

    (1 - p_n) g_query^T H^-1 g_n,

where p_n is the probability of its label; `_index` holds sketches of all H^(-1/2) g_n.  As in
`prediction`, the query is the span that decides a class, with all other words masked, and texts
rank by their influence over the length of their gradient.  The influence of a text is a sum over
its tokens, and that of a span the sum over the span's.
"""

import contextlib
import functools
import os
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from scipy.special import expit, softmax

from ...core.files.data_folder import cache_dir
from ...core.guards.texts import show
from ...core.runs.progress import Amount
from ..config import Columns
from ..hub import bert
from ..texts import data
from ..texts.data import Text
from ..texts.tokens import Encoded, unread
from . import _index, _sketches, _training_texts, spans
from .evidence import Evidence, by_size, find_decisive, raise_norms, to_characters
from .prediction import Explanation, _locate, _rank
from .spans import Span

_WORDS, _PHRASES = 24, 12  # of a text that are masked in turn, at most


class Explainer:
    """A classifier of BERT's family with an index of its training texts.

    The index is made at the first use, with progress on standard error; an interrupted one goes on.

    Args:
        model: a name on the hub, a folder of `save_pretrained`, or a result of `hub.bert.load`.
        corpus: a table of the training texts, or the texts; None for those of a model that
            `gossamer train language` wrote.  Labels are the model's classes, by name or number.
        columns: of a table that has other names for them, or pairs of texts.
        classes: names for those of the model, in the order of its logits.
        folder: that keeps the index; by default one in the cache.
        sketch_size: k; the index takes k x k bytes for each text and dense layer.

    Raises:
        ValueError: if model or table cannot be read, or do not fit each other.
    """

    model: bert.PretrainedClassifier
    corpus: str
    """The name of the training texts."""
    train: Sequence[Text]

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
        if not 1 <= sketch_size <= 256:
            raise ValueError(f"`sketch_size` must be from 1 to 256, got {sketch_size}.")
        self._recipe = _index.Recipe(sketch_size)
        model = model if isinstance(model, bert.PretrainedClassifier) else bert.load(model)
        if not model.is_exclusive:
            raise ValueError(
                f"{model.name}: gives a number, or several labels of a text, not one class; "
                "`gossamer.core.attribution` explains any loss."
            )
        if classes and not len(set(classes)) == len(classes) == len(model.classes):
            raise ValueError(f"`classes` must be {len(model.classes)} different names.")
        self.model = model._replace(classes=tuple(classes) or model.classes)
        if corpus is None:
            self.corpus, self.train = _training_texts.recall(model.name)
        elif isinstance(corpus, str | os.PathLike):
            self.corpus = os.fspath(corpus)
            self.train = _training_texts.read(corpus, self.model.classes, columns or Columns())
        else:
            self.corpus, self.train = "", corpus
        if not self.train:
            raise ValueError("`corpus` must have at least one text.")
        self._check_labels([x.label for x in self.train])
        self._ids = model.tokenizer.encode_ids([x.text for x in self.train])
        self._folder = cache_dir() / "indexes" if folder is None else Path(folder)

    def explain(
        self,
        text: str,
        *,
        span: tuple[int, int] | str | None = None,
        label: int | None = None,
        top: int = 5,
        longest: int = 4,
    ) -> Explanation:
        """Explains the class of a text by spans of training texts; see `explanation.explain`."""
        if top < 1:
            raise ValueError(f"`top` must be at least 1, got {top}.")
        encoded = self.model.tokenizer.encode(text)
        if not (found := spans.enumerate_spans(text, encoded, longest=longest)):
            raise ValueError(f"`text` must have at least one word, got {text!r:.40}.")
        chosen = [] if span is None else [_locate(text, encoded, span)]
        (logits,) = bert._logits_of_ids(self.model, [encoded.ids])
        self._check_labels([label := int(logits.argmax()) if label is None else label])
        importances = self._weigh_spans(encoded, found, chosen, logits[label], label)
        values = np.array([*importances.values()])
        (best,) = chosen or [[*importances][find_decisive(encoded, [*importances], values)]]
        (query,) = self._sketch([self._alone(encoded, best)], [label])
        query /= np.linalg.norm(query) or 1
        slopes = expit(-self._opened.odds.astype(float))
        weights = slopes / np.maximum(raise_norms(slopes * self._opened.norms), 1e-300)
        scores = weights * self._opened.products(query[None])[0]
        same = np.array([encoded.ids.tobytes() == ids.tobytes() for ids in self._ids])
        sides = [_rank(sign * scores, same)[:top].tolist() for sign in (1, -1)]
        evidence = self._examine([*sides[0], *sides[1]], query, weights, scores, longest)
        return Explanation(
            text,
            self.model.classes,
            softmax(logits),
            label,
            to_characters(encoded, best, importances[best]),
            by_size([to_characters(encoded, *pair) for pair in importances.items()]),
            [evidence[row] for row in sides[0] if row in evidence],
            [evidence[row] for row in sides[1] if row in evidence],
            scores,
            unread(text, encoded),
        )

    def influence(self, texts: Sequence[str], labels: Sequence[int] | None = None) -> np.ndarray:
        """How much each training text raises the log odds of a class of whole texts.

        Args:
            texts: the queries.
            labels: the class of each; by default the predicted one.

        Returns:
            [texts, training texts], up to a positive factor.
        """
        if labels is None:
            labels = [int(x.argmax()) for x in bert.logits(self.model, texts)]
        if isinstance(texts, str) or not 0 < len(texts) == len(labels):
            raise ValueError("`texts` must be a list of texts, with as many `labels`.")
        self._check_labels(labels)
        ids = self.model.tokenizer.encode_ids(texts)
        groups = (slice(start, start + _index.PART) for start in range(0, len(ids), _index.PART))
        products = [self._opened.products(self._sketch(ids[x], labels[x])) for x in groups]
        return np.vstack(products) * expit(-self._opened.odds)

    @functools.cached_property
    def _opened(self) -> _index.Index:
        labels = [x.label for x in self.train]
        table = os.path.abspath(self.corpus) if self.corpus else data.digest(self.train)
        name = self.model.name
        owner = f"{os.path.abspath(name) if os.path.isdir(name) else name} {table}"
        with contextlib.ExitStack() as stack:

            @functools.cache
            def progress() -> Amount:
                show(f"Making the index of the training texts, in {self._folder}", file=sys.stderr)
                return stack.enter_context(Amount(len(labels), "texts"))

            def report(done: int, remark: str) -> None:
                progress().report(done, remark)

            index = _index.open_index(
                self._folder, owner, self.model, self._ids, labels, self._recipe, report
            )
        if (share := np.mean(index.odds > 0)) < 1 / len(self.model.classes):
            warnings.warn(
                f"the model is sure of the labels of only {share:.0%} of the texts; are they its "
                "training texts, with the classes in its order? `--classes` sets that.",
                stacklevel=4,
            )
        return index

    def _check_labels(self, labels: Sequence[int]) -> None:
        if odd := [x for x in labels if x not in range(len(self.model.classes))]:
            raise ValueError(
                f"a label must be a number below {len(self.model.classes)} classes, got {odd[0]!r}."
            )

    def _mask(self, encoded: Encoded, *hidden: Span) -> np.ndarray:
        ids, tokenizer = encoded.ids.copy(), self.model.tokenizer
        for span in hidden:
            ids[span.start : span.end] = tokenizer.mask_id
        return np.where(tokenizer.is_special(encoded.ids), encoded.ids, ids)

    def _alone(self, encoded: Encoded, span: Span) -> np.ndarray:
        return self._mask(encoded, Span(0, span.start), Span(span.end, len(encoded.ids)))

    def _sketch(self, texts: Sequence[np.ndarray], labels: Sequence[int]) -> np.ndarray:
        sketches, _ = _index.sketch(self.model, self._opened.projections, texts, labels)
        return self._opened.even_out(sketches)

    def _weigh_spans(
        self, encoded: Encoded, found: list[Span], chosen: list[Span], logit: float, label: int
    ) -> dict[Span, float]:
        """The importance of single words, and of the longer spans that they make promising."""

        def measure(some: list[Span]) -> dict[Span, float]:
            logits = bert._logits_of_ids(self.model, [self._mask(encoded, x) for x in some])
            return dict(zip(some, logit - logits[:, label], strict=True))

        words = [x for x in found if encoded.words[x.start] == encoded.words[x.end - 1]]
        phrases = sorted(set(found) - set(words))
        if len(words) > _WORDS:  # those with the largest share in the text's own gradient
            projections = self._opened.projections
            ((_, factors),) = _sketches.factorize(self.model, projections, [encoded.ids], [label])
            shares = factors.shares(factors.sketch())
            words = sorted(words, key=lambda x: -shares[x.start : x.end].sum())[:_WORDS]
        known, by_token = measure(words), np.zeros(len(encoded.ids))
        by_token[[x.start for x in known]] = [*known.values()]
        phrases.sort(key=lambda x: -by_token[x.start : x.end].sum() / (x.end - x.start) ** 0.5)
        return known | measure([*chosen, *phrases[:_PHRASES]])

    def _examine(
        self,
        rows: list[int],
        query: np.ndarray,
        weights: np.ndarray,
        scores: np.ndarray,
        longest: int,
    ) -> dict[int, Evidence]:
        """The spans of some training texts, by their row; texts without a word have none."""
        texts, labels = [self._ids[x] for x in rows], [self.train[x].label for x in rows]
        query, evidence = self._opened.even_out(query), {}
        for place, factors in _sketches.factorize(
            self.model, self._opened.projections, texts, labels
        ):
            row, text = rows[place], self.train[rows[place]]
            encoded = self.model.tokenizer.encode(text.text)
            if found := spans.enumerate_spans(text.text, encoded, longest=longest):
                shares = weights[row] * factors.shares(query)
                values = np.array([shares[x.start : x.end].sum() for x in found])
                listed = [to_characters(encoded, *x) for x in zip(found, values, strict=True)]
                best = listed[find_decisive(encoded, found, np.sign(scores[row]) * values)]
                read = unread(text.text, encoded)
                evidence[row] = Evidence(text, float(scores[row]), best, by_size(listed), read)
        return evidence
