"""Interpolation of n-gram models, e.g. a large general one with a small in-domain one.

A mixture ``p(w | h) = sum_i a_i p_i(w | h)`` is merged into one back-off model with the union of
the n-grams. After a history that only some models list, backed-off probabilities are approximate.

References:
    R. Iyer, M. Ostendorf and H. Gish, Using Out-of-Domain Data to Improve In-Domain Language
    Models, 1997 (IEEE Signal Processing Letters 4).
    A. Stolcke, SRILM - an Extensible Language Modeling Toolkit, 2002 (ICSLP).
"""

from collections.abc import Sequence

import numpy as np

from . import back_off
from .ngram import NEVER, SPECIAL, UNKNOWN, NGram

_SETTLED = 1e-4  # convergence tolerance of the weights
_TURNS = 100  # most EM iterations


def weigh(models: Sequence[NGram], sentences: Sequence[str]) -> np.ndarray:
    """The weights ``[models]`` under which sentences are likeliest, by expectation maximization.

    A model gives its unknown words probability zero; words unknown to all models are ignored.
    """
    if not sentences:
        raise ValueError("`sentences` must hold at least one sentence, got none.")
    rows = []
    for model in models:
        known = np.concatenate([model.encode(text) for text in sentences]) != model.ids[UNKNOWN]
        rows.append(np.where(known, np.exp(np.concatenate(model.score(sentences))), 0))
    probs = np.stack(rows)
    probs = probs[:, probs.any(axis=0)]
    weights = np.full(len(models), 1 / len(models))
    for _ in range(_TURNS):
        shares = weights[:, None] * probs
        before, weights = weights, np.mean(shares / shares.sum(axis=0), axis=1)
        if np.abs(weights - before).max() < _SETTLED:
            break
    return weights


def mix(models: Sequence[NGram], weights: Sequence[float] | np.ndarray) -> NGram:
    """The mixture of models, with the words of all.

    Args:
        models: any back-off models.
        weights: ``[models]``, positive, whose sum is one.

    Example:
        >>> from gossamer.speech.graphs.mixing import mix
        >>> from gossamer.speech.graphs.ngram import SPECIAL, train
        >>> model = mix([train(["press one"]), train(["call home"])], [0.9, 0.1])
        >>> len(model.words) - len(SPECIAL)
        4
    """
    weights = np.asarray(weights, np.float64)
    if len(weights) != len(models) or not (weights > 0).all() or abs(weights.sum() - 1) > 1e-6:
        raise ValueError(
            f"`weights` must be {len(models)} positive numbers whose sum is 1, got {weights}."
        )
    words = (*SPECIAL, *sorted({word for model in models for word in model.words} - {*SPECIAL}))
    numbers = np.arange(len(words))
    parts = [_Part(model, words) for model in models]
    log_probs = _mean([part.predict(numbers[:, None]) for part in parts], weights)
    log_probs[0] = NEVER * np.log(10)
    mixture = NGram(
        words,
        np.zeros(len(words) + 1, np.int64),
        np.concatenate([[0], numbers]),
        np.zeros(len(words) + 1, np.int64),
        np.concatenate([[0.0], log_probs]),
        np.zeros(len(words) + 1),
        (0, 1, len(words) + 1),
    )
    for length in range(2, max(model.order for model in models) + 1):
        listed = np.unique(np.concatenate([part.list(length) for part in parts]), axis=0)
        parents = np.zeros(len(listed), np.int64)
        for column in listed.T[:-1]:
            parents = mixture.find(parents, column)
        log_probs = _mean([part.predict(listed) for part in parts], weights)
        mixture = back_off.extend(mixture, parents, listed[:, -1], log_probs)
    return mixture


class _Part:
    """A component model, with its word ids in the mixture."""

    def __init__(self, model: NGram, words: tuple[str, ...]) -> None:
        self.model = model
        mixed = {word: number for number, word in enumerate(words)}
        # `numbers` maps the model's word ids to the mixture's, and `model_ids` maps them back.
        self.numbers = np.array([mixed[word] for word in model.words])
        self.model_ids = np.full(len(words), model.ids[UNKNOWN])
        self.model_ids[self.numbers] = np.arange(len(model.words))

    def list(self, length: int) -> np.ndarray:
        """[n-grams, length] word ids of all n-grams of a length."""
        model = self.model
        if length > model.order:
            return np.zeros((0, length), np.int64)
        nodes = np.arange(*model.offsets[length : length + 2])
        columns = []
        for _ in range(length):
            columns.append(self.numbers[model.last_words[nodes]])
            nodes = model.parents[nodes]
        return np.stack(columns[::-1], axis=1)

    def predict(self, listed: np.ndarray) -> np.ndarray:
        """[n-grams] natural logarithms of p(last word | those before it)."""
        contexts, last_words = np.zeros(len(listed), np.int64), listed[:, -1]
        for column in listed.T[:-1]:
            _, contexts = self.model.advance(contexts, self.model_ids[column])
        log_probs, _ = self.model.advance(contexts, self.model_ids[last_words])
        known = self.numbers[self.model_ids[last_words]] == last_words
        return np.where(known, log_probs, -np.inf)


def _mean(log_probs: Sequence[np.ndarray], weights: np.ndarray) -> np.ndarray:
    """Logarithms of the weighted means of probabilities."""
    return np.logaddexp.reduce(np.stack(log_probs) + np.log(weights)[:, None], axis=0)
