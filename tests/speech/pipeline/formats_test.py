"""Formats of a call whose channels are read in pieces of different lengths."""

import json
from pathlib import Path

import pytest

from gossamer.core.files import table_file
from gossamer.speech.pipeline import formats
from gossamer.speech.pipeline.engine import Result
from gossamer.speech.pipeline.formats import Recording
from gossamer.speech.transcript import Transcript, Word


def part(channel, start, *words):
    text = " ".join(word.text for word in words)
    return Result([Transcript(text, [], -1.0)], list(words), channel=channel, start=start)


AGENT = [
    part(1, 0.0, Word("good", 0.5, 0.75, 0.5), Word("day", 0.75, 1.0, 1.0)),
    part(1, 9.0),
    part(1, 18.0, Word("<bye>", 3725.5, 3726.0, 0.75)),
]
CALLER = [part(2, 0.0), part(2, 5.0, Word("hi", 6.0, 6.5), Word("there", 7.5, 8.0))]


@pytest.fixture
def call():
    return Recording(Path("a call.wav"), "a call", [iter(AGENT), iter(CALLER)])


@pytest.fixture
def voicemail():
    return Recording(Path("b.wav"), "b", [iter(AGENT)])


def test_plain_text_is_a_line_for_each_channel(call, voicemail):
    assert "".join(formats.plain(call)) == "good day <bye>\nhi there\n"
    assert "".join(formats.plain(voicemail, is_named=True)) == "b.wav\tgood day <bye>\n"
    silence = Recording(Path("c.wav"), "c", [iter([part(1, 0.0)])])
    assert "".join(formats.plain(silence, is_named=True)) == "c.wav\t\n"


def test_subtitles_merge_channels_by_time(call, voicemail):
    assert "".join(formats.srt(call)) == (
        "1\n00:00:00,500 --> 00:00:01,500\nChannel 1: good day\n\n"
        "2\n00:00:06,000 --> 00:00:07,000\nChannel 2: hi\n\n"
        "3\n00:00:07,500 --> 00:00:08,500\nChannel 2: there\n\n"
        "4\n01:02:05,500 --> 01:02:06,500\nChannel 1: <bye>\n\n"
    )
    *_, last = formats.vtt(voicemail)
    assert last == "01:02:05.500 --> 01:02:06.500\n&lt;bye&gt;\n\n"


def test_tables(call):
    assert list(formats.tsv(call))[1] == "6000\t6500\thi\t2\ta call.wav\n"


def test_words_for_sclite_are_sorted_by_channel(call):
    assert list(formats.ctm(call)) == [
        "a_call 1 0.500 0.250 good 0.500\n",
        "a_call 1 0.750 0.250 day 1.000\n",
        "a_call 1 3725.500 0.500 <bye> 0.750\n",
        "a_call 2 6.000 0.500 hi\n",
        "a_call 2 7.500 0.500 there\n",
    ]


def test_an_object_for_each_recording(call):
    (line,) = formats.jsonl(call)
    found = json.loads(line)
    assert found["text"] == "good day hi there <bye>"
    assert found["confidence"] == 0.75
    assert found["segments"][1] == {
        "channel": 2,
        "start": 6.0,
        "end": 6.5,
        "text": "hi",
        "words": [{"word": "hi", "start": 6.0, "end": 6.5}],
    }


def test_long_segments_are_divided():
    words = [Word("seven77", second, second + 1.0) for second in range(30)]
    recording = Recording(Path("a"), "a", [iter([part(1, 0.0, *words)])])
    texts = [segment.text for segment in formats.segments(recording)]
    assert " ".join(texts).split() == ["seven77"] * 30
    assert max(map(len, texts)) == 79


def test_text_is_written_before_the_next_piece_is_read(voicemail):
    seen = []

    def read():
        for each in AGENT:
            seen.append(each.start)
            yield each

    written = formats.plain(Recording(Path("a"), "a", [read()]))
    assert next(written) == "good day"
    assert seen == [0.0]
    assert next(written) == " <bye>"


@pytest.mark.parametrize("times", [True, False])
def test_hypotheses_of_several_channels(call, times):
    lines = list(formats.listed(call, times=times, nbest=2))
    if times:
        assert [json.loads(line)["channel"] for line in lines] == [1, 2]
    else:
        assert lines == ["-3.00\tgood day <bye>\n", "-2.00\thi there\n"]


def write(form, name="a", word="one"):
    recording = Recording(Path(name), name, [iter([part(1, 0.0, Word(word, 0.0, 1.0))])])
    return formats.HEADS.get(form, "") + "".join(formats.FORMATS[form](recording))


def test_an_arrow_is_no_line_of_times():
    assert write("vtt", word="-->").splitlines()[3] == "--&gt;"
    assert write("srt", word="-->").count("-->") == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["=1+1", "tab\there", "line\nbreak", '"quoted', ";;comment"])
def test_names_break_no_table(name, tmp_path):
    (tmp_path / "a.tsv").write_text(write("tsv", name))
    assert "\t=" not in write("tsv", name)
    assert table_file.read(tmp_path / "a.tsv", ["audio"])[0].cells["audio"] == name
    assert len(write("ctm", name).split()) == 5
    assert not write("ctm", name).startswith(";;")


def test_text_keeps_a_sentence_whole_while_another_channel_speaks():
    first = part(1, 0.0, Word("Well,", 0.0, 1.0), Word("yes.", 3.0, 4.0), Word("Bye.", 5.0, 6.0))
    second = part(2, 0.0, Word("Do", 1.5, 2.0), Word("you?", 3.5, 4.5))
    (line,) = formats.jsonl(Recording(Path("a"), "a", [[first], [second]]))
    assert json.loads(line)["text"] == "Well, yes. Do you? Bye."
    assert [segment["channel"] for segment in json.loads(line)["segments"]] == [1, 2, 1, 2, 1]
