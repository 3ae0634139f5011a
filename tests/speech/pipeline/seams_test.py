"""Pieces overlap, and a recognizer that spoils the ends of each leaves no trace of the cuts."""

import numpy as np
import pytest

from gossamer.speech.pipeline import _seams
from gossamer.speech.pipeline.engine import Result
from gossamer.speech.pipeline.pipeline import Pipeline
from gossamer.speech.transcript import Word, of_words

from . import reader
from .reader import RATE


def words(text, start):
    return [Word(x, start + n, start + n + 0.8) for n, x in enumerate(text.split())]


@pytest.mark.parametrize(
    ("earlier", "later", "joined"),
    [
        ("went to the.", "Went to the station,", "went to the station,"),
        ("went.", "Went to", "went to"),  # the capital is the earlier's, the period the later's
        ("home. Then we.", "Home. Then we slept.", "home. Then we slept."),
        ("very very good", "Very very good indeed", "very very good indeed"),
        ("a b", "x y z", "x y z"),
        ("a b", "", "a b"),
    ],
)
def test_words_are_joined_where_both_pieces_agree(earlier, later, joined):
    found = _seams.join(words(earlier, 5), words(later, 5.1))
    assert " ".join(word.text for word in found) == joined


def test_what_the_later_piece_has_passed_over_is_kept():
    found = _seams.join(words("one two", 0), words("three", 2))
    assert [word.text for word in found] == ["one", "two", "three"]


@pytest.mark.parametrize("block_size", [700, 10**6])
@pytest.mark.parametrize("batch_size", [1, 4])
def test_a_long_recording_keeps_every_word_and_its_time(block_size, batch_size):
    samples, spoken = reader.speak(200)
    blocks = np.split(samples, range(block_size, len(samples), block_size))
    pieces = []
    engine = reader.make_engine(pieces, overlap_seconds=2.0, batch_size=batch_size)
    results = [*Pipeline(engine, vad=False).read(blocks)]

    found = [word for result in results for word in result.words]
    assert [word.text for word in found] == ["W0", *(x.text for x in spoken[1:-1]), "w199."]
    np.testing.assert_allclose([word.start for word in found], [x.start for x in spoken], atol=0.01)
    assert all(word.start >= result.start for result in results for word in result.words)
    assert len(pieces) > 10
    assert max(map(len, pieces)) <= engine.max_seconds * RATE


def test_lists_of_alternatives_come_from_pieces_that_do_not_overlap():
    samples, _ = reader.speak(60)
    pieces = []
    engine = reader.make_engine(pieces, overlap_seconds=2.0)
    list(Pipeline(engine, vad=False, nbest=2).read([samples]))
    assert sum(map(len, pieces)) == len(samples)


@pytest.mark.parametrize("lag", [-0.15, -0.08, 0.0, 0.08, 0.15])
@pytest.mark.parametrize("text", ["zero zero seven", "no no and no", "one one one one"])
@pytest.mark.parametrize("heard", [1, 2, 3])
def test_a_word_that_is_said_twice_is_written_twice(text, lag, heard):
    def quickly(text, start):
        return [Word(x, start + 0.3 * n, start + 0.3 * (n + 1)) for n, x in enumerate(text.split())]

    found = _seams.join(quickly(text, 17)[:heard], quickly(text.capitalize(), 17 + lag))
    assert " ".join(word.text for word in found) == text


def piece(found, *skipped):
    return Result([of_words(found, 0.0)], found, skipped=skipped)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (piece([], (2, 8)), piece(words("a b c", 5)), [(2, 5)]),
        (piece(words("a b c", 5)), piece([], (5, 12)), [(8.3, 12)]),
        (piece([], (2, 8)), piece([], (5, 12)), [(2, 5), (5, 12)]),
        (piece([], (2, 8)), piece(words("a", 7)), [(2, 5), (5, 6.5)]),
    ],
)
def test_only_sound_in_which_neither_piece_has_words_is_skipped(first, second, expected):
    joiner = _seams.Joiner()
    results = joiner.take(first, 5), joiner.take(second, None)
    np.testing.assert_allclose([span for result in results for span in result.skipped], expected)
