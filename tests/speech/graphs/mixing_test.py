"""Mixtures against the weighted mean of the probabilities of their parts."""

import numpy as np
import pytest

from gossamer.speech.graphs import mixing, ngram

GENERAL = ["a b c", "b c a", "c a b a", "a a b", "b b c", "c"] * 2
SPECIAL = ["d a", "d a b", "a d", "d d a"]


@pytest.fixture(scope="module")
def models():
    return [ngram.train(GENERAL, order=3), ngram.train(SPECIAL, order=2)]


def predict(model, history):
    """Probabilities of all words but <s> after a history, by name."""
    context = np.array([model.start if history[:1] == ("<s>",) else 0])
    for word in history[history[:1] == ("<s>",) :]:
        _, context = model.advance(context, np.array([model.ids.get(word, 2)]))
    words = np.arange(1, len(model.words))
    log_probs, _ = model.advance(np.repeat(context, len(words)), words)
    return dict(zip(model.words[1:], np.exp(log_probs), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("history", [(), ("a",), ("d",), ("<s>",), ("a", "b"), ("<s>", "d")])
def test_listed_n_grams_have_the_mean_of_their_probabilities(models, history):
    mixed = mixing.mix(models, [0.7, 0.3])
    parts = [predict(model, history) for model in models]
    found = predict(mixed, history)
    assert sum(found.values()) == pytest.approx(1)
    node = np.array([0])
    for word in history:
        node = mixed.find(node, np.array([mixed.ids[word]]))
    for word, prob in found.items():
        if not history or mixed.find(node, np.array([mixed.ids[word]]))[0]:
            wanted = 0.7 * parts[0].get(word, 0) + 0.3 * parts[1].get(word, 0)
            assert prob == pytest.approx(wanted, rel=1e-9), word


def test_all_n_grams_of_the_parts_are_listed(models):
    mixed = mixing.mix(models, [0.5, 0.5])
    assert mixed.order == 3
    assert set(mixed.words) == set(models[0].words) | set(models[1].words)
    trigrams = models[0].offsets[4] - models[0].offsets[3]
    assert mixed.offsets[4] - mixed.offsets[3] == trigrams


def test_one_model_alone_stays_as_it_is(models):
    mixed = mixing.mix(models[:1], [1.0])
    assert mixed.words == models[0].words
    np.testing.assert_allclose(mixed.log_probs, models[0].log_probs)
    np.testing.assert_allclose(mixed.log_backoffs, models[0].log_backoffs, atol=1e-9)


def test_weights_are_those_of_the_least_perplexity(models):
    sentences = ["a b c a", "c a b", "d a b"]
    weights = mixing.weigh(models, sentences)
    assert weights.sum() == pytest.approx(1)
    probs = [np.exp(np.concatenate(model.score(sentences))) for model in models]
    probs[0] = np.where(np.concatenate([models[0].encode(t) for t in sentences]) == 2, 0, probs[0])
    probs[1] = np.where(np.concatenate([models[1].encode(t) for t in sentences]) == 2, 0, probs[1])
    tried = np.linspace(0.001, 0.999, 999)
    likelihoods = [np.log(a * probs[0] + (1 - a) * probs[1]).sum() for a in tried]
    assert weights[0] == pytest.approx(tried[np.argmax(likelihoods)], abs=5e-3)


@pytest.mark.parametrize("weights", [[1.0], [0.5, 0.6], [1.0, 0.0]])
def test_weights_must_be_shares(models, weights):
    with pytest.raises(ValueError, match="`weights` must be 2 positive numbers"):
        mixing.mix(models, weights)


def test_weights_need_sentences(models):
    with pytest.raises(ValueError, match="`sentences` must hold"):
        mixing.weigh(models, [])
