"""The relative influence of training texts on queries: of all of them, or of a shortlist.

Scoring a text takes a derivative at each variant of the parameters.  For many queries and a large
training set, sketches of all gradients are made once; by their products with that of a query a few
texts are chosen, and these alone are scored.  The others get 0.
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
from .evidence import mean_scores, raise_norms

SIZE = 8  # of a sketch: each parameter matrix is projected to SIZE x SIZE
Examples = dict[str, np.ndarray]
Report = Callable[[int, int], None]
Score = Callable[[list[Any], Examples, np.ndarray], np.ndarray]
"""``(gradients at each variant, queries, [Q, N] texts to score in any case) -> [Q, N]``."""


def score_all(
    model: TrainedClassifier,
    examples: Examples,
    *,
    passes: int = 1,
    block_size: int = 64,
    report: Report | None = None,
) -> Score:
    """Scores every training text.

    Args:
        model: a trained classifier.
        examples: the texts it was trained on.
        passes: how often the result will be called.
        block_size: texts in a batch.
        report: called with the number of training texts that are scored and of all.
    """
    number = len(model.gradient_norms)
    finished = _Counter(number, passes * number * len(model.variants), report)
    blocks = Blocks(block_size, report=finished, padding=TEXTS)

    def score(vectors: list[Any], queries: Examples, wanted: np.ndarray) -> np.ndarray:
        del queries, wanted
        return mean_scores(Nll(model.model), model, vectors, examples, blocks) / raise_norms(
            model.gradient_norms
        )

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
    """Sketches the training texts, and scores those few that matter to a query.

    Args:
        model: a trained classifier.
        examples: the texts it was trained on.
        number: how many to score, half of them supporting and half opposing.
        block_size: texts in a batch.
        journal: folder that caches the sketches.
        report: called with the number of training texts that are sketched and of all.
    """
    key, blocks = jax.random.key(0), Blocks(block_size, padding=TEXTS)
    kept = Blocks(block_size, journal=journal, report=report, padding=TEXTS)
    sketches = text_gradients.sketches(Nll(model.model), model.params, examples, key, SIZE, kept)
    lengths, half = raise_norms(model.gradient_norms), -(-number // 2)

    def score(vectors: list[Any], queries: Examples, wanted: np.ndarray) -> np.ndarray:
        asked = text_gradients.sketches(
            Margin(model.model), model.params, queries, key, SIZE, blocks
        )
        order = np.argsort(asked @ sketches.T / lengths, axis=1)
        found = np.zeros(order.shape, np.float32)
        for place, (row, always) in enumerate(zip(order, wanted, strict=True)):
            chosen = np.unique([*row[:half], *row[-half:], *np.flatnonzero(always)])
            few = {name: x[chosen] for name, x in examples.items()}
            own = [jax.tree.map(lambda x, at=place: x[at : at + 1], tree) for tree in vectors]
            exact = mean_scores(Nll(model.model), model, own, few, blocks)[0]
            found[place, chosen] = exact / lengths[chosen]
        return found

    return score


class _Counter:
    """Progress over passes, each of which reports its own."""

    def __init__(self, each: int, total: int, report: Report | None):
        self._each, self._total, self._report, self._passes = each, total, report, 0

    def __call__(self, done: int, of: int) -> None:
        if self._report is not None:
            self._report(self._passes * self._each + done, self._total)
        self._passes += done == of
