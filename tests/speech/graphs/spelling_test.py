"""Letters of a model of words against sums over its words, one by one."""

import dataclasses

import numpy as np
import pytest

from gossamer.speech.graphs import arpa, ngram, spelling
from gossamer.speech.text import Vocabulary

TEXTS = ["a cab", "a cad bad", "bad cab a cad", "ab a bad", "cab a cab", "dab ab's a", "a cab ab"]
LETTERS = Vocabulary.of(TEXTS)
MODEL = ngram.train(TEXTS, order=3)


def after(speller, *texts):
    """Probabilities of the next label after texts of one length."""
    state = np.full((len(texts), spelling.STATE), 1, np.float32)
    for tokens in np.array([[0, *LETTERS.encode(text)] for text in texts]).T:
        log_probs, state = speller(tokens, state)
    return np.exp(log_probs)


def by_words(text):
    *history, begun = text.split(" ")
    masses = np.zeros(len(LETTERS))
    for word in MODEL.words[3:]:
        if word.startswith(begun):
            log_prob = MODEL.score([" ".join([*history, word])])[0][-2]
            masses[LETTERS.encode(f"{word} "[len(begun)])] += np.exp(log_prob)
    return masses / masses.sum()


@pytest.mark.slow
@pytest.mark.parametrize(
    "texts", [[""], ["a", "c"], ["a ca", "ab's", "bad ", "a ab"], ["a cab a", "cab a c", "ddd a c"]]
)
def test_a_letter_has_the_share_of_the_words_that_go_on_with_it(texts):
    found = after(spelling.Spelling(MODEL, LETTERS), *texts)
    np.testing.assert_allclose(found, [by_words(text) for text in texts], atol=spelling.ESCAPE)
    np.testing.assert_allclose(found.sum(axis=1), 1, rtol=1e-6)


def test_an_unknown_word_can_be_spelled_to_any_length():
    speller = spelling.Spelling(MODEL, LETTERS)
    np.testing.assert_allclose(after(speller, "c")[0, LETTERS.encode("c")], 1e-4 / 7, rtol=1e-4)
    np.testing.assert_allclose(after(speller, 40 * "c")[0, 1:], 1 / 7, rtol=1e-5)


def score(speller, labels):
    """The log probability of a sequence of labels."""
    state, total = np.ones((1, spelling.STATE), np.float32), 0.0
    for previous, label in zip([0, *labels], labels, strict=False):
        log_probs, state = speller(np.array([previous]), state)
        total += log_probs[0, label]
    return total


@pytest.mark.parametrize(
    "pieces",
    [
        " a| cab| ab|'s| bad| ",
        " |a| c|ab| a|b'|s| |b|a|d| ",
        " a| |cab| |a|b|'s| b|ad| ",
    ],
)
def test_words_have_their_probability_however_they_are_split(pieces):
    pieces = pieces.split("|")
    vocabulary = Vocabulary(sorted({*LETTERS.pieces, *pieces}))
    found = score(
        spelling.Spelling(MODEL, vocabulary), [1 + vocabulary.pieces.index(x) for x in pieces]
    )
    # The labels never end a sentence, so each word's probability is its share among words.
    words, expected = ["a", "cab", "ab's", "bad"], 0.0
    for count, word in enumerate(words):
        log_probs = {
            x: MODEL.score([" ".join([*words[:count], x])])[0][-2] for x in MODEL.words[3:]
        }
        expected += log_probs[word] - np.logaddexp.reduce([*log_probs.values()])
    np.testing.assert_allclose(found, expected, atol=len(pieces) * 3 * spelling.ESCAPE)


def test_subwords_spell_an_unknown_word_to_any_length_and_know_the_next():
    vocabulary = Vocabulary(sorted({*LETTERS.pieces, "ccc", " cab"}))
    speller, unknown = spelling.Spelling(MODEL, vocabulary), "a d" + 42 * "c"
    by_letters = spelling.Spelling(MODEL, LETTERS)
    gains = [
        score(model, labels.encode(f"{unknown} cab a")) - score(model, labels.encode(unknown[:9]))
        for model, labels in ((speller, vocabulary), (by_letters, LETTERS))
    ]
    np.testing.assert_allclose(*gains, atol=10 * spelling.ESCAPE)


def test_subwords_that_span_words_are_refused():
    with pytest.raises(ValueError, match=r"'a cab'; take a `LanguageModel`"):
        spelling.Spelling(MODEL, Vocabulary(sorted({*LETTERS.pieces, "a cab"})))


def test_capitals_are_read_as_small_letters(tmp_path):
    capitals = dataclasses.replace(MODEL, words=(*ngram.SPECIAL, *map(str.upper, MODEL.words[3:])))
    arpa.write_arpa(tmp_path / "capitals.arpa", capitals)
    spellers = spelling.read(tmp_path / "capitals.arpa", LETTERS), spelling.Spelling(MODEL, LETTERS)
    found, expected = (after(speller, "a ca") for speller in spellers)
    np.testing.assert_allclose(found, expected, rtol=1e-6)  # the file has eight digits


def test_words_of_other_letters_are_refused(tmp_path):
    arpa.write_arpa(tmp_path / "other.arpa.gz", ngram.train(["zwei öfen"]))
    assert spelling.is_arpa(tmp_path / "other.arpa.gz")
    with pytest.raises(ValueError, match=r"other\.arpa\.gz: its words must be spelled"):
        spelling.read(tmp_path / "other.arpa.gz", LETTERS)
