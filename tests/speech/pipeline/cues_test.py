from pathlib import Path

import pytest

from gossamer.speech.pipeline import formats
from gossamer.speech.transcript import Word

TEXT = (
    "Mr. J. Smith arrived late. Although the weather in the northern part of the country had been "
    "dreadful all week, the meeting took place as planned and ended well before noon."
)


def cues(words, **sizes):
    timed = [Word(x, 0.3 * n, 0.3 * n + 0.3) for n, x in enumerate(words)]
    recording = formats.Recording(Path(), "", [iter([formats.Part(1, 0.0, [], timed)])])
    return [cue.splitlines()[2:-1] for cue in formats.srt(recording, **sizes)]


def test_cues_end_at_sentences_and_commas():
    found = cues(TEXT.split())
    assert found[0] == ["Mr. J. Smith arrived late."]
    assert found[-1] == ["the meeting took place as planned", "and ended well before noon."]


@pytest.mark.slow
@pytest.mark.parametrize(("line_length", "lines"), [(42, 2), (20, 1), (30, 3), (9, 2)])
def test_all_words_fit(line_length, lines):
    found = cues(TEXT.split(), line_length=line_length, lines=lines)
    assert " ".join(line for cue in found for line in cue) == TEXT
    assert max(map(len, found)) <= lines
    assert max(len(line) for cue in found for line in cue) <= line_length


def test_wide_characters_count_twice_and_a_long_word_stays_whole():
    assert cues("我们今天去学校" * 4) == [["我们今天去学校" * 2] * 2]
    assert cues(["x" * 50]) == [["x" * 50]]
