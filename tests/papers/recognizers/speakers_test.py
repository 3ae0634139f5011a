"""Splits by speaker."""

import numpy as np
import pytest
import soundfile

from gossamer.papers.recognizers import speakers

NAMES = [letter * 3 for letter in "abcdefghij"]


def write_manifest(folder, names):
    """Each speaker says its name once, and then twice."""
    lines = ["audio\ttext\tspeaker"]
    for number, name in enumerate(names):
        for words in 1, 2:
            noise = np.random.default_rng([number, words]).uniform(-0.1, 0.1, 8000)
            soundfile.write(folder / f"{name}{words}.wav", noise, 8000)
            lines.append(f"{name}{words}.wav\t{' '.join([name] * words)}\t{name}")
    (folder / "names.tsv").write_text("\n".join(lines))
    return str(folder / "names.tsv")


def speakers_of(utterances):
    return {text.split()[0] for text in utterances.texts}


@pytest.fixture
def data(tmp_path):
    return speakers.load(write_manifest(tmp_path, NAMES), 0)


def test_validation_speakers_are_never_tested_and_halves_swap(data):
    validation = speakers_of(data.split(0, is_pilot=True).corpus.test)
    assert len(validation) == 2
    halves = set()
    for number in range(8):
        corpus, pilot = data.split(number).corpus, data.split(number, is_pilot=True).corpus
        train, test = speakers_of(corpus.train), speakers_of(corpus.test)
        assert len(train) == len(test) == 4
        assert train | test == set(NAMES) - validation
        assert speakers_of(data.split(number ^ 1).corpus.train) == test
        assert (speakers_of(pilot.train), speakers_of(pilot.test)) == (train, validation)
        halves.add(frozenset(train))
    assert len(halves) > 2


def test_a_speakers_errors_are_in_the_same_column_in_every_split(data):
    columns = {}
    for split in map(data.split, range(6)):
        texts = split.corpus.test.texts
        assert sorted(split.count_words()) == [0] * 4 + [3] * 4
        for name in speakers_of(split.corpus.test):
            errors = split.count_errors([text.replace(name, "x") for text in texts])
            assert errors.sum() == errors.max() == 3
            assert columns.setdefault(name, errors.argmax()) == errors.argmax()
    assert sorted(columns.values()) == list(range(8))


def test_too_few_speakers_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"got 5; give more speakers"):
        speakers.load(write_manifest(tmp_path, NAMES[:5]), 0)


@pytest.mark.slow
def test_without_a_manifest_speakers_are_generated():
    corpus = speakers.load(None, 10).split(0).corpus
    assert len(corpus.train) == len(corpus.test) == 4 * 12
