"""Semantic agreement (Sag): similarity of a text and the training texts that explain it.

    Sag = mean over queries q and their first k training texts e of cos( E(q), E(e) )

with the embeddings E of a sentence encoder, of whole texts or of spans.  The paper proposes the
measure and finds that it follows human judgment; pooling and encoder are our choice.

Sag rewards plain retrieval, whatever the model does: the cosine of the same embeddings is best by
construction.  So `compare` gives it only together with a measure of faithfulness, and always beside
retrieval and chance.

Baselines that know nothing of the model: retrieval of similar training texts, and chance.

    bm25      words in common, rare ones more (Okapi BM25)
    cosine    of sentence embeddings
    chance    independent normal numbers

An explanation that does no better than these on a measure has not been shown to explain.

References:
    W. Zhang et al., "On Sample Based Explanation Methods for NLP: Efficiency, Faithfulness, and
        Semantic Evaluation", 2021, arXiv:2106.04753.
    S. Robertson, H. Zaragoza, "The Probabilistic Relevance Framework: BM25 and Beyond", 2009.
"""

import collections
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ...core.attribution.faithfulness import datamodeling_score
from ...language.texts.data import Text
from ...language.texts.tokens import split_words

K1, B = 1.2, 0.75  # the usual values


def bm25_scores(queries: Sequence[str], train: Sequence[str]) -> np.ndarray:
    """BM25 of each training text for each query, [Q, N]."""
    documents = [collections.Counter(split_words(text)) for text in train]
    lengths = np.array([sum(document.values()) for document in documents], float)
    penalty = K1 * (1 - B + B * lengths / lengths.mean())
    postings: dict[str, list[tuple[int, int]]] = collections.defaultdict(list)
    for number, document in enumerate(documents):
        for word, count in document.items():
            postings[word].append((number, count))
    scores = np.zeros((len(queries), len(train)))
    for row, query in zip(scores, queries, strict=True):
        for word in split_words(query):
            occurrences = postings.get(word)
            if occurrences is not None:
                rows, counts = np.array(occurrences).T
                rarity = np.log(1 + (len(train) - len(rows) + 0.5) / (len(rows) + 0.5))
                row[rows] += rarity * counts * (K1 + 1) / (counts + penalty[rows])
    return scores


def cosine_scores(queries: np.ndarray, train: np.ndarray) -> np.ndarray:
    """Cosines of embeddings of length 1, [Q, D] and [N, D], as scores [Q, N]."""
    return queries @ train.T


def chance_scores(num_queries: int, num_train: int, seed: int) -> np.ndarray:
    """Scores [Q, N] at random."""
    return np.random.default_rng(seed).normal(size=(num_queries, num_train))


def sign_by_label(scores: np.ndarray, queries: np.ndarray, train: np.ndarray) -> np.ndarray:
    """Similarities as support: positive for training texts of the query's label, else negative.

    Args:
        scores: [Q, N] similarities.
        queries: [Q] labels.
        train: [N] labels.
    """
    return np.where(queries[:, None] == train[None], scores, -scores)


class Measures(NamedTuple):
    """One method on all queries."""

    sag: float
    lds: float


def semantic_agreement(
    queries: np.ndarray, train: np.ndarray, scores: np.ndarray, *, top: int = 5
) -> float:
    """Mean cosine of each query and its `top` most supporting training texts.

    Args:
        queries: [Q, D] embeddings of length 1, of texts or spans.
        train: [N, D] the same of training texts or their spans.
        scores: [Q, N].
        top: k, from 1 to N.

    Returns:
        From -1 to 1.
    """
    if not 1 <= top <= len(train):
        raise ValueError(f"`top` must be from 1 to {len(train)} training texts, got {top}.")
    first = np.argsort(-scores, axis=1, kind="stable")[:, :top]
    return float(np.einsum("qd,qkd->qk", queries, train[first]).mean())


def compare(
    methods: Mapping[str, np.ndarray],
    queries: Sequence[Text],
    train: Sequence[Text],
    *,
    query_embeddings: np.ndarray,
    train_embeddings: np.ndarray,
    subsets: np.ndarray,
    losses: np.ndarray,
    top: int = 5,
    seed: int = 0,
) -> dict[str, Measures]:
    """Sag and the linear datamodeling score of methods, with the baselines beside them.

    Args:
        methods: scores [Q, N] by name.
        queries: [Q] texts that are explained.
        train: [N] training texts.
        query_embeddings: [Q, D] of length 1.
        train_embeddings: [N, D] of length 1.
        subsets: [S, N], see `gossamer.core.attribution.faithfulness`.
        losses: [S, Q] after training on each subset.
        top: texts of an explanation.
        seed: of the scores by chance.

    Returns:
        Measures by name; "BM25", "cosine" and "chance" are always there.
    """
    labels = [np.array([example.label for example in texts]) for texts in (queries, train)]
    texts = [[example.text for example in group] for group in (queries, train)]
    everything = {
        **methods,
        "BM25": sign_by_label(bm25_scores(*texts), *labels),
        "cosine": sign_by_label(cosine_scores(query_embeddings, train_embeddings), *labels),
        "chance": chance_scores(len(queries), len(train), seed),
    }
    for name, scores in everything.items():
        if scores.shape != (len(queries), len(train)):
            raise ValueError(
                f"`methods` must be scores [{len(queries)}, {len(train)}], got {name!r} with "
                f"{list(scores.shape)}."
            )
    return {
        name: Measures(
            semantic_agreement(query_embeddings, train_embeddings, scores, top=top),
            float(datamodeling_score(scores, subsets, losses).mean()),
        )
        for name, scores in everything.items()
    }
