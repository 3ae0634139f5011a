"""N-grams in any letter case, and with words that nobody can pronounce."""

import dataclasses

import numpy as np
import pytest

from gossamer.cli.main import main
from gossamer.speech import load
from gossamer.speech.config import hybrid_folder
from gossamer.speech.decoding import biasing, hotwords
from gossamer.speech.decoding.options import GraphOptions
from gossamer.speech.graphs import arpa, lexicon, ngram, pronunciations, respelling

TEXTS = ["thank you", "you thank a_b", "thank you ab", "a_b you", "ab thank you"]
MODEL = ngram.train(TEXTS, order=3)


@pytest.fixture
def capitals(tmp_path):
    """`MODEL` as a file in capitals, whose words sort in another order than in lower case."""
    arpa.write_arpa(path := tmp_path / "capitals.arpa", MODEL)
    lines = [line.upper() if "\t" in line else line for line in path.read_text().splitlines()]
    path.write_text("\n".join(lines) + "\n")
    return path


def assert_same_scores(found, expected, texts=(*TEXTS, "you you ab")):
    scores = (np.concatenate(model.score(texts)) for model in (found, expected))
    np.testing.assert_allclose(*scores, rtol=1e-6)  # a file has eight digits


def test_capitals_give_the_model_in_lower_case(capitals):
    assert "<S>" in capitals.read_text()
    assert arpa.read_arpa(capitals).words[3:] == ("AB", "A_B", "THANK", "YOU")
    for model in respelling.read_words(capitals), biasing.read_domain(capitals):
        assert model.words == MODEL.words
        assert_same_scores(model, MODEL)


def test_the_spellings_of_a_word_add_up():
    mixed = ngram.train(["The cat", "the cat", "the dog", "The Cat saw the cat"], order=3)
    folded = respelling.respell(mixed, str.lower)
    assert folded.words[3:] == ("cat", "dog", "saw", "the")

    def first_word(model, word):
        return np.exp(model.score([word])[0][0])

    expected = first_word(mixed, "The") + first_word(mixed, "the")
    np.testing.assert_allclose(first_word(folded, "the"), expected)
    words = np.arange(1, len(folded.words))
    for context in np.unique(folded.contexts):
        log_probs, _ = folded.advance(np.full(len(words), context), words)
        np.testing.assert_allclose(np.exp(log_probs).sum(), 1)


def test_words_without_a_pronunciation_are_left_out(caplog):
    known = lexicon.graphemic(["thank", "you", "b"])
    kept = pronunciations.keep_pronounceable(MODEL, known, "graphemic", "en")
    assert kept.words[3:] == ("ab", "thank", "you")
    assert "'a_b'" in caplog.text
    assert_same_scores(kept, MODEL, ["ab thank you", "you you ab"])
    with pytest.raises(ValueError, match=r"recognizer's letters.*train ngram"):
        pronunciations.keep_pronounceable(ngram.train(["π ω1"]), known, "cmu", "en")
    numerals = ngram.train(["0 1984"])
    assert pronunciations.keep_pronounceable(numerals, known, "cmu", "en") is numerals


def test_hotwords_are_mixed_into_capitals(capitals):
    mixed = hotwords.mix_ngrams(capitals, biasing.Bias(["Thank Ed"]), "en")
    assert mixed.words[3:] == ("a_b", "ab", "ed", "thank", "you")


def test_the_command_mixes_capitals_as_lower_case(capitals, tmp_path, capsys):
    arpa.write_arpa(lower := tmp_path / "lower.arpa", MODEL)
    (text := tmp_path / "text.txt").write_text("thank you\nyou go\ngo home\n")
    printed = []
    for path in lower, capitals:
        words = ["--data", text, "--mix", path, "--output", path.with_suffix(".mixed")]
        assert main(["train", "ngram", *map(str, words)]) == 0
        printed.append(capsys.readouterr().out.replace(str(path), ""))
    assert printed[0] == printed[1]
    assert "share of 0.000" not in printed[0]


@pytest.mark.slow
def test_a_hybrid_searches_and_rescores_capitals_with_a_numeral(prompt, tmp_path):
    path = tmp_path / "capitals.arpa"
    model = ngram.train(["0 thank you", "goodbye"])
    arpa.write_arpa(path, dataclasses.replace(model, words=(*map(str.upper, model.words),)))
    assert load("hybrid", arpa=path).transcribe(prompt("auth-thankyou"), 8000).text == "thank you"
    assert "thank" in GraphOptions(rescore=path).open_run(hybrid_folder.PRETRAINED).rescorer.words
