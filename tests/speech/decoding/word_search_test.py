"""Reading with a hybrid whose likelihoods are given, in a graph of two words."""

import dataclasses

import numpy as np
import pytest

from gossamer.speech.config import hybrid_folder
from gossamer.speech.config.run import DataConfig
from gossamer.speech.decoding import hybrid, word_search
from gossamer.speech.decoding.hybrid import FRAME_SECONDS
from gossamer.speech.decoding.word_search import WordSearch
from gossamer.speech.graphs import decoding_graph, graph_decoding, lexicon, ngram
from gossamer.speech.graphs.hmm import tying
from gossamer.speech.runtime import packed_hybrid

WORDS = ["ab", "ba", "ab ba"]


@pytest.fixture(scope="module")
def search():
    spoken = lexicon.graphemic(["ab", "ba"])
    states = tying.monophones(spoken.phones, states=1)
    graph = decoding_graph.build(spoken, ngram.train(WORDS, order=2), states)
    model = hybrid.Hybrid(None, DataConfig(), states, np.zeros(states.num_pdfs), None)  # type: ignore[arg-type]
    return WordSearch(model, graph, acoustic_scale=1.0)


def sound(search, phones, repeats=3):
    """Likelihoods ``[frames, pdfs]`` in which each phone is clear."""
    states = search.model.tying
    pdfs = [states.pdf("SIL", phone, "SIL", 0) for phone in phones]
    return np.log(0.02 + 0.9 * np.eye(states.num_pdfs, dtype=np.float32)[np.repeat(pdfs, repeats)])


@pytest.fixture
def heard(search, monkeypatch):
    """Waveforms are likelihoods here."""
    monkeypatch.setattr(hybrid, "log_likelihoods", lambda model, waveforms: list(waveforms))
    return [
        sound(search, ["a", "b", "SIL", "b", "a"]),
        sound(search, "ba"),
        np.zeros((0, 3), np.float32),
    ]


def test_words_and_when_they_begin(search, heard):
    one, other, nothing = word_search.transcribe(search, heard)
    assert [one.text, other.text, nothing.text] == ["ab ba", "ba", ""]
    assert "".join(label for label, _ in one.labels) == "ab ba"
    starts = sorted({second for _, second in one.labels})
    np.testing.assert_allclose(starts, [0, 9 * FRAME_SECONDS])


@pytest.mark.slow
def test_silence_is_no_word_however_large_its_prior(search, heard):
    silence = np.eye(3)[search.model.tying.pdf("SIL", "SIL", "SIL", 0)]
    log_priors = np.log(0.05 + 0.85 * silence)
    search = dataclasses.replace(search, model=search.model._replace(log_priors=log_priors))
    unsure = np.tile(np.log(0.2 + 0.4 * silence) - log_priors, (30, 1))
    assert graph_decoding.decode(search.graph, unsure, acoustic_scale=1.0).words
    found = word_search.transcribe(search, [unsure, heard[1] - log_priors])
    assert [each.text for each in found] == ["", "ba"]
    nbest, _ = word_search.transcribe_nbest_words(search, unsure, 3)
    assert [each.text for each in nbest] == [""]


@pytest.mark.release
def test_the_bundled_recognizer_hears_no_words_in_noise():
    model = packed_hybrid.read(hybrid_folder.ENGLISH / hybrid_folder.PACKED)
    search = word_search.open_run(hybrid_folder.ENGLISH, model=model)
    noise = np.random.default_rng(0).normal(size=16000).astype(np.float32)
    found = word_search.transcribe(search, [0 * noise, 1e-3 * noise, 0.05 * noise])
    assert [each.text for each in found] == ["", "", ""]


@pytest.mark.slow
def test_a_long_recording_is_read_in_parts(search, monkeypatch):
    """Each part is heard as "ba" here; its words begin where it does."""
    lengths = []

    def hear(model, waveforms):
        lengths.append([len(waveform) / 8000 for waveform in waveforms])
        return [sound(search, "ba") for _ in waveforms]

    monkeypatch.setattr(hybrid, "log_likelihoods", hear)
    monkeypatch.setattr(word_search, "TOGETHER", 2)
    long = np.random.default_rng(0).normal(size=130 * 8000).astype(np.float32)
    found, short = word_search.transcribe(search, [long, long[:8000]])
    assert (found.text, short.text) == (" ".join(["ba"] * (sum(map(len, lengths)) - 1)), "ba")
    assert max(map(len, lengths)) == 2
    starts = np.cumsum([0, *(seconds for part in lengths for seconds in part)])[:-2]
    assert max(np.diff(starts)) <= 60
    assert sorted({second for _, second in found.labels}) == pytest.approx(starts)


@pytest.mark.slow
def test_the_best_of_several_is_the_best(search, heard):
    found = [word_search.transcribe_nbest_words(search, each, 2)[0] for each in heard]
    best = word_search.transcribe(search, heard)
    assert [texts[0].text for texts in found] == [one.text for one in best]
    for texts, one in zip(found, best, strict=True):
        np.testing.assert_allclose(texts[0].score, one.score, rtol=1e-5)
        assert [x.score for x in texts] == sorted((x.score for x in texts), reverse=True)


def test_the_scale_is_chosen_by_its_errors(search, heard):
    quiet = dataclasses.replace(search, beam=40.0)

    def error(found):
        return sum(x.text != y for x, y in zip(found, ["ab ba", "ba", ""], strict=True))

    best, errors = word_search.tune(quiet, heard, error, [1e-4, 1.0, 2.0])
    assert best.acoustic_scale == 1.0
    assert errors[1:] == [0, 0]
    assert errors[0] > 0


@pytest.mark.parametrize("name", ["acoustic_scale", "beam"])
def test_refusals(search, name):
    with pytest.raises(ValueError, match=f"`{name}` must be positive"):
        dataclasses.replace(search, **{name: 0.0})


@pytest.mark.slow
def test_rescoring_gives_what_the_graph_of_the_other_model_finds(search):
    other = ngram.train(["ba ba"] * 9 + ["ab"], order=1)
    graph = decoding_graph.build(search.graph.lexicon, other, search.model.tying)
    unclear = np.maximum(
        sound(search, ["a", "b", "SIL", "b", "a"]),
        sound(search, ["b", "a", "SIL", "b", "a"]) - 0.01,
    )
    rescored = dataclasses.replace(search, rescorer=other)
    found, expected, plain = (
        word_search.find(each, unclear)
        for each in (rescored, dataclasses.replace(search, graph=graph), search)
    )
    assert (found.text, expected.text, plain.text) == ("ba ba", "ba ba", "ab ba")
    assert found.score == pytest.approx(expected.score, abs=1e-3)


def test_a_rescorer_of_other_words_is_refused(search):
    with pytest.raises(ValueError, match="only 0 of them; take the n-grams of normalized text"):
        dataclasses.replace(search, rescorer=ngram.train(["AB BA"], order=1))
