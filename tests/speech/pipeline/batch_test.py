"""Recordings of any length and number, with a recognizer that tells how loud each piece is."""

import functools
import io
import json
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer.speech.pipeline import batch
from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.pipeline.options import Options
from gossamer.speech.transcript import Transcript, Word

from .reader import one_by_one

longest = []


def read(waveform, _nbest):
    longest.append(len(waveform))
    text = f"{np.abs(waveform).max():.1f}"
    labels = [(letter, 0.25) for letter in text]
    return Result([Transcript(text, labels, -1.0)], [Word(text, 0.25, 0.5)])


ENGINE = Engine(8000, 2.0, one_by_one(read))
NO_VAD = functools.partial(Options, vad=False)  # the recordings are constant levels


def run(paths, engine, options, prefix=""):
    return batch.run(batch.make_plan(paths, options, prefix=prefix), engine)


@pytest.fixture
def folder(tmp_path):
    """A long recording, a call of two channels, and a text."""
    long = np.repeat([0.1, 0.2, 0.3], 12000) * (np.arange(36000) % 12000 > 1600)
    soundfile.write(tmp_path / "long.wav", long, 8000)
    soundfile.write(tmp_path / "call.wav", np.full((8000, 2), (0.5, 0.75)), 8000)
    (tmp_path / "broken.wav").write_text("not audio")
    return tmp_path


def test_a_long_recording_is_read_in_pieces(folder, capsys):
    longest.clear()
    assert run([folder / "long.wav"], ENGINE, NO_VAD()) == 0
    assert capsys.readouterr().out == "0.1 0.2 0.3\n"
    assert max(longest) <= 16000
    assert run([folder / "long.wav"], ENGINE, NO_VAD(times=True)) == 0
    words = json.loads(capsys.readouterr().out)["words"]
    assert [word["word"] for word in words] == ["0.1", "0.2", "0.3"]
    starts = [word["seconds"] for word in words]
    assert starts[0] == 0.25
    np.testing.assert_allclose(np.diff(starts), 1.5, atol=0.2)  # a pause has 0.2 s


@pytest.mark.slow
def test_one_unreadable_file_does_not_stop_the_others(folder, capsys):
    assert run([folder], ENGINE, NO_VAD(), prefix="gossamer: ") == 2
    shown = capsys.readouterr()
    call, long = folder / "call.wav", folder / "long.wav"
    assert shown.out == f"{call}\t0.5\n{call}\t0.8\n{long}\t0.1 0.2 0.3\n"
    assert shown.err.startswith(f"gossamer: {folder / 'broken.wav'}: not readable")
    assert shown.err.count("\n") == 1


@pytest.mark.slow
def test_a_file_of_results_for_each_recording(folder, capsys):
    options = NO_VAD(format="vtt", output=folder / "results" / "vtt")
    assert run([folder], ENGINE, options) == 2
    assert capsys.readouterr().out == ""
    assert sorted(path.name for path in options.output.glob("[!.]*")) == ["call.vtt", "long.vtt"]
    written = (options.output / "call.vtt").read_text()
    assert written.startswith("WEBVTT\n\n00:00:00.250 --> 00:00:01.250\n<v Channel 1>0.5\n")


def test_a_channel_is_chosen_from_1(folder, capsys):
    assert run([folder / "call.wav"], ENGINE, NO_VAD(channel=2)) == 0
    assert capsys.readouterr().out == "0.8\n"
    assert run([folder / "call.wav"], ENGINE, NO_VAD(channel=3)) == 2
    assert "has 2 channel(s), so there is no 3" in capsys.readouterr().err


def test_what_makes_no_sense(folder):
    for options, message in (
        (Options(format="srt"), "add `--output FOLDER`"),
        (Options(format="tsv", times=True), "have formats of their own"),
        (Options(channel=0), "counts from 1"),
    ):
        with pytest.raises(ValueError, match=message):
            run([folder], ENGINE, options)
    with pytest.raises(ValueError, match="have the same name"):
        run([folder / "call.wav"] * 2, ENGINE, NO_VAD(output=folder / "results"))


def test_each_piece_is_flushed(folder, monkeypatch):
    seen = []

    class Pipe(io.StringIO):
        def flush(self):
            seen.append(self.getvalue())

    monkeypatch.setattr("sys.stdout", Pipe())
    assert run([folder / "long.wav"], ENGINE, NO_VAD()) == 0
    assert [text for text in seen if text][:2] == ["0.1", "0.1 0.2"]


@pytest.mark.slow
def test_loud_sound_without_words_is_told_on_standard_error(prompt, tmp_path, capsys):
    soundfile.write(tmp_path / "a.wav", prompt("agent-pass"), 8000)
    deaf = Engine(8000, 12.0, one_by_one(lambda *_: Result([Transcript("", [], 0.0)], [])))
    assert run([tmp_path / "a.wav"], deaf, Options()) == 0
    shown = capsys.readouterr()
    assert shown.out == "\n"
    assert shown.err.startswith(
        f"{tmp_path / 'a.wav'}: 3 s of loud sound gave no words (0:00-0:03)"
    )


def test_a_stream_of_two_equal_channels_is_one_transcript(monkeypatch, capsys):
    file = io.BytesIO()
    soundfile.write(file, np.full((8000, 2), 0.5), 8000, format="WAV")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(file.getvalue())))
    assert run([Path("-")], ENGINE, NO_VAD(stream=True)) == 0
    assert capsys.readouterr() == ("0.5\n", "")
