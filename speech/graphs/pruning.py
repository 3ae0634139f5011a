"""Entropy pruning of n-gram models.

Without the n-gram ``h w`` the word is predicted by its shorter history ``h'``, and the others after
``h`` share what is left, by another back-off weight ``a'``. The model then differs from the whole
one by the relative entropy

    D(h w) = -P(h) { p(w | h) [log p(w | h') + log a'(h) - log p(w | h)]
                     + [1 - sum_v p(v | h)] [log a'(h) - log a(h)] },

the sum over the ``v`` that are listed after ``h``. N-grams below a threshold are dropped, unless a
longer one extends them. ``P(h)`` is the rate of lookups after ``h`` in text sampled from the model
itself, since Kneser-Ney unigrams do not reflect word frequencies.

References:
    A. Stolcke, Entropy-based Pruning of Backoff Language Models, 1998 (arXiv:cs/0006025).
    C. Chelba, T. Brants, W. Neveitt and P. Xu, Study on Interaction between Entropy Pruning and
    Kneser-Ney Smoothing, 2010 (Interspeech).
"""

import numpy as np

from . import back_off
from .ngram import END, NGram

_SETTLED = 1e-4  # convergence tolerance of the context frequencies, in L1 norm
_TURNS = 100  # most iterations


def prune(model: NGram, threshold: float) -> NGram:
    """Drops the n-grams whose relative entropy is below a threshold.

    Args:
        model: any back-off model.
        threshold: relative entropy in nats for each word, for instance 1e-8.

    Returns:
        The smaller model; it has all words, and its probabilities sum to one as before.

    Raises:
        ValueError: if the threshold is negative.

    Example:
        >>> from gossamer.speech.graphs import ngram
        >>> from gossamer.speech.graphs.pruning import prune
        >>> model = ngram.train(["press one", "press two", "press one or two"])
        >>> len(prune(model, 1e-2).parents) < len(model.parents)
        True
    """
    if not threshold >= 0:
        raise ValueError(f"`threshold` must be at least 0, got {threshold}.")
    kept = relative_entropies(model) >= threshold
    for begin, end in reversed(list(zip(model.offsets[1:], model.offsets[2:], strict=False))):
        longer = slice(end, None)
        extended = np.bincount(model.parents[longer][kept[longer]], minlength=len(kept)) > 0
        kept[begin:end] |= extended[begin:end]
    return select(model, kept)


def relative_entropies(model: NGram) -> np.ndarray:
    """[nodes] nats per word that dropping each n-gram alone would cost; infinite for unigrams."""
    lower = _lower_probs(model)
    arrivals = _arrivals(model, lower)
    probs, parents = np.exp(model.log_probs), model.parents
    longer = slice(model.offsets[2], None)
    parents, p, q = parents[longer], probs[longer], lower[longer]
    free = np.maximum(1 - np.bincount(parents, q, minlength=len(probs)), 0)[parents]
    log_backoffs = model.log_backoffs[parents]
    left = free * np.exp(log_backoffs)  # 1 - sum_v p(v | h), without its rounding
    changed = np.log(left + p) - np.log(free + q)
    entropies = np.full(len(probs), np.inf)
    entropies[longer] = arrivals[parents] * (
        p * (np.log(p) - np.log(q) - changed) + left * (log_backoffs - changed)
    )
    return entropies


def select(model: NGram, kept: np.ndarray) -> NGram:
    """The model with a subset of its n-grams and recomputed back-off weights.

    Args:
        model: any back-off model.
        kept: ``[nodes]`` bool, closed under prefixes; unigrams are always kept.
    """
    size = model.offsets[2]
    numbers = np.cumsum(np.where(np.arange(len(kept)) < size, True, kept)) - 1
    pruned = NGram(
        model.words,
        model.parents[:size],
        model.last_words[:size],
        model.suffixes[:size],
        model.log_probs[:size],
        np.zeros(size),
        model.offsets[:3],
    )
    for begin, end in zip(model.offsets[2:], model.offsets[3:], strict=False):
        chosen = begin + np.flatnonzero(kept[begin:end])
        parents, last_words = numbers[model.parents[chosen]], model.last_words[chosen]
        pruned = back_off.extend(pruned, parents, last_words, model.log_probs[chosen])
    return pruned


def _lower_probs(model: NGram) -> np.ndarray:
    """[nodes] probability of each last word after the history without its first word."""
    longer = slice(model.offsets[2], None)
    contexts = model.suffixes[model.parents[longer]]
    nodes, costs = model.locate(contexts, model.last_words[longer])
    probs = np.zeros(model.offsets[-1])
    probs[longer] = np.exp(model.log_probs[nodes] + costs)
    return probs


def _arrivals(model: NGram, lower: np.ndarray) -> np.ndarray:
    """[nodes] lookups after each node, per word of an endless text sampled from the model.

    Words not found after a node are looked up after its suffix too. The mass passed on at first
    includes the words that were found; their share is subtracted afterward.
    """
    nodes, backoffs, probs = model.offsets[-1], np.exp(model.log_backoffs), np.exp(model.log_probs)
    levels = [slice(*bounds) for bounds in zip(model.offsets[1:], model.offsets[2:], strict=False)]
    following = np.where(model.last_words == model.ids[END], model.start, model.contexts)
    following[0] = 0
    state = np.zeros(nodes)
    state[model.start] = 1.0
    arrivals = state
    for _ in range(_TURNS):
        arrivals = state.copy()
        for level in reversed(levels[:-1]):
            passed = arrivals[level] * backoffs[level]
            arrivals += np.bincount(model.suffixes[level], passed, minlength=nodes)
        emitted = arrivals[model.parents] * probs
        emitted[0] = 0.0
        counted_twice = (arrivals * backoffs)[model.parents] * lower
        emitted -= np.bincount(model.suffixes, counted_twice, minlength=nodes)
        before, state = state, np.bincount(following, emitted, minlength=nodes)
        state = np.maximum(state, 0)
        state /= state.sum()
        if np.abs(state - before).sum() < _SETTLED:
            break
    return arrivals
