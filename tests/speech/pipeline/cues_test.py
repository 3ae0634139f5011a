from pathlib import Path

import pytest

from gossamer.speech.pipeline import formats
from gossamer.speech.pipeline.engine import Result
from gossamer.speech.transcript import Word

TEXT = (
    "Mr. J. Smith arrived late. Although the weather in the northern part of the country had been "
    "dreadful all week, the meeting took place as planned and ended well before noon."
)


def cues(words, **sizes):
    timed = [Word(x, 0.3 * n, 0.3 * n + 0.3) for n, x in enumerate(words)]
    recording = formats.Recording(Path(), "", [iter([Result([], timed)])])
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


def times(*results, **options):
    parts = [Result([], words, start=words[0].start) for words in results]
    subtitles = formats.srt(formats.Recording(Path(), "", [iter(parts)]), **options)
    return [cue.splitlines()[1].replace("00:00:", "") for cue in subtitles]


def test_a_short_cue_stays_as_long_as_there_is_room():
    yeah, why, so = [Word("Yeah,", 8.62, 8.78)], [Word("why?", 9.4, 9.5)], [Word("So.", 20, 23)]
    expected = ["08,620 --> 09,400", "09,400 --> 10,400", "20,000 --> 23,000"]
    assert times(yeah, why, so) == times(yeah + why + so) == expected
    assert times(yeah, wrap=False) == ["08,620 --> 08,780"]


def test_a_live_cue_does_not_wait_for_the_next_utterance():
    def results():
        yield Result([], [Word("Yeah,", 1.0, 1.2)])
        pytest.fail("the cue was held back")

    assert "Yeah" in next(formats.srt(formats.Recording(Path(), "", [results()]), is_live=True))
