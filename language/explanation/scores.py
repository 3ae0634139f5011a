"""The relative influence of a packed classifier's training texts on queries.

Relative influence is TracInF divided by the norm of the training text's gradient.  It takes one
derivative for each training text and each variant of the parameters.  `score_all` computes all of
them.  `score_shortlist` is for many queries and large training sets: it sketches all gradients
once, lets the sketches choose a few texts for each query, and scores only these.
"""

import os
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from ...core.attribution import Blocks
from ..classification import text_gradients
from ..classification.classifier import TrainedClassifier
from ..classification.losses import Margin, Nll
from ..texts.tokens import TEXTS
from .evidence import Examples, mean_scores, raise_norms, select

# Each parameter matrix is sketched to SIZE x SIZE numbers.  The recall of a shortlist in
# docs/experiments/language.md is measured with this size.
SIZE = 8
Report = Callable[[int, int], None]  # called with the amount of finished work and of all work
Score = Callable[[list[Any], Examples, np.ndarray], np.ndarray]
"""``score(gradients, queries, required)`` -> relative influence [Q, N] on Q queries.

`gradients` are the queries' at each variant of the parameters; `required` [Q, N] marks training
texts that must be scored even if a shortlist would miss them."""


def score_all(
    model: TrainedClassifier,
    examples: Examples,
    *,
    passes: int = 1,
    block_size: int = 64,
    report: Report | None = None,
) -> Score:
    """Makes a `Score` function that scores every training text.

    Args:
        model: a trained classifier.
        examples: the texts it was trained on.
        passes: how often the function will be called, for the total that is reported.
        block_size: texts in a batch.
        report: called with the numbers of finished and of all texts, over all passes and variants.
    """
    num_texts = len(model.gradient_norms)
    total = passes * len(model.variants) * num_texts
    earlier = 0  # texts of the finished walks through the training set

    def report_total(done: int, _: int) -> None:
        nonlocal earlier
        if report is not None:
            report(earlier + done, total)
        if done == num_texts:
            earlier += done

    blocks = Blocks(block_size, report=report_total, padding=TEXTS)

    def score(gradients: list[Any], queries: Examples, required: np.ndarray) -> np.ndarray:
        del queries, required
        influence = mean_scores(Nll(model.model), model, gradients, examples, blocks)
        return influence / raise_norms(model.gradient_norms)

    return score


def score_shortlist(
    model: TrainedClassifier,
    examples: Examples,
    number: int,
    *,
    block_size: int = 64,
    journal: str | os.PathLike[str] | None = None,
    report: Report | None = None,
) -> Score:
    """Sketches the training texts, and makes a `Score` function that scores a few for each query.

    Texts outside a query's shortlist get the score 0.

    Args:
        model: a trained classifier.
        examples: the texts it was trained on.
        number: length of a shortlist; half of it are supporting texts and half opposing ones.
        block_size: texts in a batch.
        journal: folder that caches the sketches.
        report: called with the numbers of sketched and of all training texts.
    """
    key = jax.random.key(0)  # queries and training texts must share their projections
    loss, blocks = Nll(model.model), Blocks(block_size, padding=TEXTS)
    journaled = Blocks(block_size, journal=journal, report=report, padding=TEXTS)
    sketches = text_gradients.sketches(loss, model.params, examples, key, SIZE, journaled)
    norms = raise_norms(model.gradient_norms)
    per_side = -(-number // 2)  # rounded up

    def score(gradients: list[Any], queries: Examples, required: np.ndarray) -> np.ndarray:
        query_sketches = text_gradients.sketches(
            Margin(model.model), model.params, queries, key, SIZE, blocks
        )
        rankings = np.argsort(query_sketches @ sketches.T / norms, axis=1)  # most opposing first
        scores = np.zeros(rankings.shape, np.float32)
        for query, ranking in enumerate(rankings):
            rows = np.unique(
                [*ranking[:per_side], *ranking[-per_side:], *np.flatnonzero(required[query])]
            )
            gradient = select(gradients, slice(query, query + 1))
            influence = mean_scores(loss, model, gradient, select(examples, rows), blocks)[0]
            scores[query, rows] = influence / norms[rows]
        return scores

    return score
