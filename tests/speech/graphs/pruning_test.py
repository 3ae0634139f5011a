"""Pruning against tables of all probabilities of models of a few words."""

import numpy as np
import pytest

from gossamer.speech.graphs import ngram, pruning

TEXTS = ["a b", "a b a", "b c a b", "c c", "a b c", "b a b a", "c a b", "a c", "b b", "a"] * 2
TEXTS += ["a b c a b", "c b a", "a b b"]


def tabulate(model, histories):
    """Log-probabilities [histories, words] of every word but <s> after each history."""
    words = np.arange(1, len(model.words))
    rows = []
    for history in histories:
        context = np.array([model.start])
        for word in history:
            _, context = model.advance(context, np.array([model.ids[word]]))
        rows.append(model.advance(np.repeat(context, len(words)), words)[0])
    return np.array(rows)


def stationary(model, histories):
    """How often an endless text of the model comes after each history, by its whole matrix."""
    log_probs, matrix = tabulate(model, histories), np.zeros((len(histories), len(histories)))
    for source, (history, row) in enumerate(zip(histories, log_probs, strict=True)):
        for word, log_prob in zip(model.words[1:], row, strict=True):
            after = () if word == ngram.END else (*history, word)[-2:]
            matrix[source, histories.index(after)] += np.exp(log_prob)
    values, vectors = np.linalg.eig(matrix.T)
    found = vectors[:, np.argmax(values.real)].real
    return found / found.sum()


@pytest.fixture(scope="module")
def model():
    return ngram.train(TEXTS, order=3)


@pytest.fixture(scope="module")
def histories(model):
    """The start, one word after it, and all pairs of words."""
    words = [word for word in model.words if word not in (ngram.BEGIN, ngram.END)]
    return [(), *((word,) for word in words), *((v, w) for v in words for w in words)]


@pytest.mark.slow
def test_what_an_n_gram_tells_is_the_divergence_without_it(model, histories):
    found, before = pruning.relative_entropies(model), tabulate(model, histories)
    often = stationary(model, histories)
    longest = range(model.offsets[3], model.offsets[4])
    for node in longest:
        kept = np.arange(model.offsets[-1]) != node
        after = tabulate(pruning.select(model, kept), histories)
        divergence = often @ np.sum(np.exp(before) * (before - after), axis=1)
        # Frequencies settle to 1e-4.
        np.testing.assert_allclose(found[node], divergence, rtol=2e-3, atol=1e-9)
    assert np.isinf(found[: model.offsets[2]]).all()


@pytest.mark.slow
@pytest.mark.parametrize("threshold", [0.0, 1e-3, 1e-2, 1.0])
def test_probabilities_sum_to_one(model, histories, threshold):
    smaller = pruning.prune(model, threshold)
    np.testing.assert_allclose(np.exp(tabulate(smaller, histories)).sum(axis=1), 1, rtol=1e-9)
    assert smaller.words == model.words
    assert smaller.order == model.order


def test_the_higher_the_threshold_the_smaller_the_model(model):
    models = [pruning.prune(model, threshold) for threshold in (0.0, 1e-3, 1e-2, 1.0)]
    sizes = [len(one.parents) for one in models]
    assert sizes == sorted(sizes, reverse=True)
    assert len(set(sizes)) == 4
    assert sizes[0] == len(model.parents)
    assert sizes[-1] == model.offsets[2]  # single words only
    np.testing.assert_allclose(models[0].log_probs, model.log_probs)
    np.testing.assert_allclose(models[0].log_backoffs, model.log_backoffs, atol=1e-9)
    perplexities = [one.perplexity(TEXTS).value for one in models]
    assert perplexities == sorted(perplexities)


def test_what_a_kept_n_gram_extends_is_kept(model):
    smaller = pruning.prune(model, 1e-2)
    assert smaller.offsets[4] > smaller.offsets[3]
    for node in range(smaller.offsets[3], smaller.offsets[4]):
        assert smaller.offsets[2] <= smaller.parents[node] < smaller.offsets[3]


def test_thresholds_are_not_negative(model):
    with pytest.raises(ValueError, match="`threshold` must be at least 0"):
        pruning.prune(model, -1.0)
