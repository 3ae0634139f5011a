import numpy as np
import pytest

from gossamer.speech.graphs import arpa, ngram, token_ngrams

PIECES = "<blank>", "<unk>", "a", "b", "c", "."


def read(step, labels):
    """The probabilities of the label after some."""
    state = np.zeros((1, token_ngrams.STATE), np.float32)
    for label in (0, *labels):
        log_probs, state = step(np.array([label]), state)
    return np.exp(log_probs[0])


@pytest.fixture
def model(tmp_path):
    random = np.random.default_rng(0)
    sentences = [np.append(random.integers(2, 5, 4), 5) for _ in range(30)]
    arpa.write_arpa(tmp_path / "model.arpa", token_ngrams.train(sentences, PIECES, order=3))
    return arpa.read_arpa(tmp_path / "model.arpa")


@pytest.mark.slow
@pytest.mark.parametrize("history", ["", "a", "a b", "c c a", "b a c a ."])
def test_a_label_goes_on_with_the_sentence_or_begins_the_next(model, history):
    def probability(history, word):
        return np.exp(model.score([f"{history} {word}"])[0][-2])

    ending = np.exp(model.score([history])[0][-1])
    expected = [probability(history, x) + ending * probability("", x) for x in PIECES[2:]]
    found = read(token_ngrams.TokenNGrams(model, PIECES), map(PIECES.index, history.split()))
    np.testing.assert_allclose(found[2:], expected, rtol=1e-5)


def test_the_history_begins_anew_after_a_sentence(model):
    step = token_ngrams.TokenNGrams(model, PIECES)
    np.testing.assert_array_equal(read(step, [3, 2, 5, 4]), read(step, [4]))


def test_unknown_labels_share_their_probability_and_foreign_words_are_refused():
    step = token_ngrams.TokenNGrams(ngram.train(["a b"], order=2), PIECES)
    assert read(step, [2]).sum() == pytest.approx(1, abs=0.05)  # but for empty sentences
    with pytest.raises(ValueError, match="'word' is none"):
        token_ngrams.TokenNGrams(ngram.train(["a word"]), PIECES)
