"""Back-off weights: the probability mass that a history's listed n-grams leave for other words."""

import numpy as np

from .ngram import NGram

_LEAST = 1e-12  # floor of the left-over mass, where rounding leaves none


def extend(
    model: NGram, parents: np.ndarray, last_words: np.ndarray, log_probs: np.ndarray
) -> NGram:
    """Adds n-grams of the next higher order, with back-off weights that keep the model normalized.

    Args:
        model: any back-off model.
        parents: ``[n-grams]`` nodes of its longest n-grams, ascending.
        last_words: ``[n-grams]`` word ids, ascending within a parent.
        log_probs: ``[n-grams]`` natural logarithms of p(last word | parent).
    """
    # What the present model gives each new word after the history without its oldest word.
    suffixes, costs = model.locate(model.suffixes[parents], last_words)
    lower = np.exp(model.log_probs[suffixes] + costs)
    longer = append_order(model, parents, last_words, suffixes, log_probs, np.zeros(len(parents)))
    longer.log_backoffs[: model.offsets[-1]] = _balance(model, parents, np.exp(log_probs), lower)
    return longer


def append_order(
    model: NGram,
    parents: np.ndarray,
    last_words: np.ndarray,
    suffixes: np.ndarray,
    log_probs: np.ndarray,
    log_backoffs: np.ndarray,
) -> NGram:
    """Returns a new model with n-grams of the next higher order; the shorter ones stay as they are.

    The arrays are ``[n-grams]``, sorted by parent and last word, as the attributes of `NGram`.
    """
    return NGram(
        model.words,
        np.concatenate([model.parents, parents]),
        np.concatenate([model.last_words, last_words]),
        np.concatenate([model.suffixes, suffixes]),
        np.concatenate([model.log_probs, log_probs]),
        np.concatenate([model.log_backoffs, log_backoffs]),
        (*model.offsets, model.offsets[-1] + len(parents)),
    )


def _balance(model: NGram, parents: np.ndarray, probs: np.ndarray, lower: np.ndarray) -> np.ndarray:
    """Returns back-off weights [nodes] with which probabilities sum to one after longer n-grams.

    Args:
        model: the model without the new n-grams.
        parents: [n-grams] nodes.
        probs: [n-grams] probabilities of their last words.
        lower: [n-grams] probabilities of these words under the lower-order model.
    """
    nodes = model.offsets[-1]
    # The mass that a history's n-grams leave, and that of the other words in the lower order. Their
    # ratio is the back-off weight.
    left, free = (1 - np.bincount(parents, x, minlength=nodes) for x in (probs, lower))
    log_backoffs = np.log(np.maximum(left, _LEAST)) - np.log(np.maximum(free, _LEAST))
    return np.where(np.bincount(parents, minlength=nodes) > 0, log_backoffs, model.log_backoffs)
