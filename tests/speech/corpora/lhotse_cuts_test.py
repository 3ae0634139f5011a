"""Cuts as lhotse writes them: who speaks in them, and which words are in their audio."""

import json

import pytest

from gossamer.speech.corpora import manifest_file


def span(text, start=0.0, duration=2.0, **fields):
    return {"text": text, "start": start, "duration": duration, "channel": 0, **fields}


@pytest.fixture
def read(tmp_path):
    """Reads cuts of two seconds, each given by its supervisions and named by its number."""

    def read(*cuts, **options):
        lines = []
        for number, supervisions in enumerate(cuts):
            sources = [{"type": "file", "channels": [0], "source": f"{number}.wav"}]
            cut = {"id": str(number), "start": 5.0, "duration": 2.0, "channel": 0}
            lines.append(cut | {"supervisions": supervisions, "recording": {"sources": sources}})
        path = tmp_path / "cuts.jsonl"
        path.write_text("\n".join(map(json.dumps, lines)))
        return manifest_file.read(path, language=None, split_seed=0, split_by="speakers", **options)

    return read


@pytest.mark.parametrize(
    "voices",
    [
        ["a", "b", "c", "d", "e", "f"],
        ["a", "b", "c", "d", "ab", "cd", "bd", "e", "f", "ef", "g", "h", "ih"],  # conversations
    ],
)
def test_no_held_out_cut_has_a_training_speaker(read, voices):
    voices = voices * 5
    cuts = [[span("yes", n, 0.9, speaker=x) for n, x in enumerate(cut)] for cut in voices]
    heard = {"train": set(), "dev": set(), "test": set()}
    for row in read(*cuts):
        heard[row.split].update(voices[int(row.name)])
    assert all(heard.values())
    assert heard["train"].isdisjoint(heard["dev"] | heard["test"])


def test_a_cut_that_was_trimmed_to_a_supervision_has_its_words_alone(read):
    others = [span("long before", -4, 4.5), span("yeah", 1, 0.3), span("long after", 1.8, 3)]
    supervisions = [entry | {"speaker": "bob"} for entry in others]
    speakers = {}
    (row,) = read([*supervisions, span("my turn", 0, 2.004, speaker="ann")], speakers=speakers)
    assert (row.text, row.start, row.end, speakers) == ("my turn", 5, 7, {"0": "ann"})


def test_supervisions_within_a_cut_are_joined_in_order(read):
    assert read([span("two", 1, 1.01), span("one", 0.1, 0.8)])[0].text == "one two"


@pytest.mark.parametrize("partly_outside", [span("early", -1, 1.5), span("late", 1.5, 1)])
def test_a_window_that_cuts_a_supervision_is_refused(read, partly_outside):
    with pytest.raises(ValueError, match=r"line 1: a supervision reaches .*keep_overlapping=False"):
        read([span("whole", 0.6, 0.8), partly_outside])


def test_the_language_of_a_supervision_keeps_its_letters(read):
    assert read([span("Grüße", language="German")])[0].text == "grüße"


def test_a_mixed_cut_is_refused(tmp_path):
    (tmp_path / "cuts.jsonl").write_text('{"id": "a", "tracks": [], "type": "MixedCut"}')
    with pytest.raises(ValueError, match="line 1: it is mixed or padded"):
        manifest_file.read(tmp_path / "cuts.jsonl", language="en", split_seed=0)
