"""The methods that `attribution_faithfulness` compares, each on one small trained model."""

import functools
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from gossamer.benchmarks.analysis import agreement
from gossamer.benchmarks.analysis.exact_attribution import TappedPredictions, span_influence
from gossamer.core import attribution
from gossamer.language.classification import losses
from gossamer.language.config import EncoderConfig
from gossamer.language.explanation import spans
from gossamer.language.networks import Classifier
from gossamer.language.texts import data, tokens

CONFIG = EncoderConfig(layers=1, size=32, heads=2, hidden=64, max_length=24, dropout=0.0)
OPTIMIZER = optax.adam(3e-3, eps_root=1e-8)


class Problem(NamedTuple):
    """A trained model, and what is to be explained."""

    seed: int
    model: Classifier
    tokenizer: tokens.Tokenizer
    start: Any  # parameters before training
    checkpoints: list  # after each quarter of it
    order: np.ndarray  # [steps, batch]
    train: list[data.Text]
    queries: list[data.Text]
    rows: tuple[dict, dict]  # training texts, queries, as arrays
    embedded: tuple[np.ndarray, np.ndarray]  # queries, training texts

    @property
    def params(self) -> Any:
        """The parameters after training."""
        return self.checkpoints[-1]

    @property
    def loss(self) -> losses.Nll:
        """The training loss of one text."""
        return losses.Nll(self.model)

    def strings(self) -> tuple[list[str], list[str]]:
        """Queries and training texts."""
        return [text.text for text in self.queries], [text.text for text in self.train]

    def labels(self) -> tuple[np.ndarray, np.ndarray]:
        """The labels of the queries, and those of the training texts."""
        return self.rows[1]["label"], self.rows[0]["label"]


def variants(problem: Problem) -> list:
    key = jax.random.key(problem.seed)
    return attribution.noisy_variants(problem.params, key, number=4, scale=0.05)


def influence(problem: Problem, solver, queries=None) -> np.ndarray:
    method = solver(problem.model)
    return attribution.influence_function(
        problem.loss,
        problem.params,
        problem.rows[0],
        problem.rows[1] if queries is None else queries,
        method=method,
        curvature=attribution.GaussNewton(losses.Predict(problem.model), losses.nll),
        damping=0 if isinstance(method, attribution.EKFAC) else None,  # it has its own
    )


def representer(problem: Problem, which: int = 1) -> np.ndarray:
    """Scores of queries (1) or of training texts (0); l2 only scales them."""
    model, params, rows = problem.model, problem.params, problem.rows
    features = [
        np.asarray(model.apply({"params": params}, examples["ids"], method="features"))
        for examples in rows
    ]
    logits = np.asarray(losses.Predict(model)(params, rows[0]))
    slopes = np.asarray(jax.nn.softmax(logits)) - np.eye(logits.shape[1])[rows[0]["label"]]
    return attribution.representer_scores(
        features[0], slopes, features[which], rows[which]["label"], l2=0.003
    )


class SpanScores(NamedTuple):
    """Scores between the most important span of each query and clauses of training texts."""

    scores: np.ndarray  # [Q, S]
    owners: np.ndarray  # [S] training text of each clause
    queries: list[str]
    clauses: list[str]


def span_scores(problem: Problem, formula: spans.Formula = "loss") -> SpanScores:
    hidden, queries, clauses, owners = ([], []), [], [], []
    for text in problem.queries:
        encoded, text_spans, rows = hide(problem, text, spans.enumerate_spans)
        importance = spans.span_importance(problem.model, problem.params, rows)
        best = int(importance.argmax())
        hidden[1].append(spans.Hidden(*(field[best : best + 1] for field in rows)))
        queries.append(cut(text, encoded, text_spans[best]))
    for number, text in enumerate(problem.train):
        encoded, text_spans, rows = hide(problem, text, spans.split_clauses)
        if text_spans:
            hidden[0].append(rows)
            clauses += [cut(text, encoded, span) for span in text_spans]
            owners += [number] * len(text_spans)
    train, test = (spans.Hidden(*map(np.concatenate, zip(*part, strict=True))) for part in hidden)
    scores = span_influence(problem.model, variants(problem), train, test, formula=formula)
    return SpanScores(scores, np.array(owners), queries, clauses)


def hide(problem: Problem, text: data.Text, find):
    """A text's tokens, the spans that `find` gives, and the text with each of them masked."""
    encoded = problem.tokenizer.encode(text.text)
    text_spans = find(text.text, encoded)
    ids = np.pad(encoded.ids, (0, CONFIG.max_length - len(encoded.ids)))
    return (
        encoded,
        text_spans,
        spans.hide(ids, text_spans, text.label, mask_id=problem.tokenizer.mask_id),
    )


def cut(text: data.Text, encoded: tokens.Encoded, span: spans.Span) -> str:
    """The words of a span, as they stand in the text."""
    first, last = spans.characters(encoded, span)
    return text.text[first:last]


def largest_of_texts(by_span: SpanScores, number: int) -> np.ndarray:
    """[Q, N]: of each of `number` training texts the score of the clause that matters most."""
    scores = np.zeros((len(by_span.scores), number))
    for clause in np.argsort(np.abs(by_span.scores).max(0), kind="stable"):
        owner = by_span.owners[clause]
        larger = np.abs(by_span.scores[:, clause]) > np.abs(scores[:, owner])
        scores[larger, owner] = by_span.scores[larger, clause]
    return scores


SOLVERS = {
    "IF, CG": lambda model: attribution.CG(steps=20),
    "IF, LiSSA": lambda model: attribution.LiSSA(steps=200),
    "IF, Arnoldi": lambda model: attribution.Arnoldi(rank=24, steps=32),
    "IF, EK-FAC": lambda model: attribution.EKFAC(
        TappedPredictions(model), sampled=True, relative_damping=0.1
    ),
}
METHODS = {  # scores [Q, N]
    "chance": lambda p: agreement.chance_scores(len(p.queries), len(p.train), p.seed),
    "BM25": lambda p: agreement.sign_by_label(agreement.bm25_scores(*p.strings()), *p.labels()),
    "cosine": lambda p: agreement.sign_by_label(agreement.cosine_scores(*p.embedded), *p.labels()),
    "gradient dot": lambda p: attribution.gradient_dot(p.loss, p.params, *p.rows),
    "gradient cosine": lambda p: attribution.gradient_cosine(p.loss, p.params, *p.rows),
    "TracIn": lambda p: attribution.tracin(p.loss, p.checkpoints, *p.rows),
    "TracInF": lambda p: attribution.tracin_f(p.loss, variants(p), *p.rows),
    "TracIn++": lambda p: largest_of_texts(span_scores(p), len(p.train)),
    "mixed spans": lambda p: largest_of_texts(span_scores(p, "mixed"), len(p.train)),
    **{name: functools.partial(influence, solver=make) for name, make in SOLVERS.items()},
    "representer": representer,
    "metagradient": lambda p: attribution.metagradient_scores(
        p.loss, OPTIMIZER, p.start, p.rows[0], p.rows[1], p.order
    ),
}


def self_influence(problem: Problem, checkpoints: list) -> np.ndarray:
    per_checkpoint = [
        attribution.self_influence(problem.loss, params, problem.rows[0]) for params in checkpoints
    ]
    return np.mean(per_checkpoint, axis=0)


SUSPICIONS = {  # [N], high where a label looks wrong; too dear where a method is not here
    "gradient dot": lambda p: self_influence(p, p.checkpoints[-1:]),
    "TracIn": lambda p: self_influence(p, p.checkpoints),
    "TracInF": lambda p: self_influence(p, variants(p)),
    "IF, Arnoldi": lambda p: influence(p, SOLVERS["IF, Arnoldi"], p.rows[0]).diagonal(),
    "IF, EK-FAC": lambda p: influence(p, SOLVERS["IF, EK-FAC"], p.rows[0]).diagonal(),
    "representer": lambda p: representer(p, 0).diagonal(),
}
