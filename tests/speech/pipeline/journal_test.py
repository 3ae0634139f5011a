"""Runs that are interrupted by real signals, with a recognizer that tells how loud a piece is."""

import concurrent.futures
import dataclasses
import signal

import numpy as np
import pytest
import soundfile

from gossamer.core.files import own_files
from gossamer.speech.pipeline import batch
from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.pipeline.options import Options
from gossamer.speech.transcript import Word, of_words


class Command:
    """Subtitles of two recordings, a.wav and b.wav, of three pieces each."""

    def __init__(self, folder):
        self.folder, self.output = folder, folder / "subtitles"
        self.options = Options(format="srt", output=self.output, vad=False)
        self.record("a", 0.1, 0.2, 0.3)
        self.record("b", 0.4, 0.5, 0.6)

    def record(self, name, *levels):
        samples = np.repeat(levels, 12_000) * (np.arange(36_000) % 12_000 > 1600)
        soundfile.write(self.folder / f"{name}.wav", samples, 8000)

    def run(self, stop_at=None, number=signal.SIGINT, model="model", status=0):
        """Returns the levels that were decoded; the signal comes at the level `stop_at`."""
        decoded = []

        def transcribe(pieces, nbest):
            (piece,) = pieces
            level = f"{piece.waveform.max():.1f}"
            if level == stop_at:
                signal.raise_signal(number)
            decoded.append(level)
            words = [Word(f"{piece.context.detected_language}>{level}", 0.25, 1.25, np.float32(1))]
            piece.context.detected_language = level
            return [Result([of_words(words, -1.0)], words)]

        engine = Engine(8000, 2.0, transcribe)
        plan = batch.make_plan([self.folder], self.options)
        assert batch.run(plan, engine, model_identity=model) == status
        return " ".join(decoded)

    def read(self):
        paths = set(self.output.iterdir()) - {self.output / own_files.RECORD}
        return {path.name: path.read_text() for path in paths}


EVERYTHING = "0.1 0.2 0.3 0.4 0.5 0.6"


@pytest.fixture
def interrupted(tmp_path):
    command = Command(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        command.run(stop_at="0.6")
    return command


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "error"), [(signal.SIGINT, KeyboardInterrupt), (signal.SIGTERM, SystemExit)]
)
def test_the_same_command_goes_on(tmp_path, capsys, number, error):
    command = Command(tmp_path)
    with pytest.raises(error):
        command.run(stop_at="0.6", number=number)
    assert "the same command goes on" in capsys.readouterr().err
    kept = command.read()
    assert "b.srt" not in kept
    assert kept["b.srt.part"].endswith("0.4>0.5\n\n")

    assert command.run() == "0.6"
    assert "1 of 2 recordings are finished" in capsys.readouterr().err
    resumed = command.read()
    assert sorted(resumed) == ["a.srt", "b.srt"]
    assert command.run() == EVERYTHING
    assert command.read() == resumed


def test_another_model_starts_anew(interrupted):
    assert interrupted.run(model="other") == EVERYTHING


@pytest.mark.slow
def test_another_option_starts_anew(interrupted):
    interrupted.options = dataclasses.replace(interrupted.options, line_length=30)
    assert interrupted.run() == EVERYTHING


def test_changed_recordings_get_no_old_results(interrupted):
    interrupted.record("a", 0.7, 0.8, 0.9)
    interrupted.record("b", 0.4, 0.5, 0.9)
    assert interrupted.run() == "0.7 0.8 0.9 0.4 0.5 0.9"


@pytest.mark.slow
def test_a_corrected_result_stays_and_the_run_goes_on(interrupted, capsys):
    (interrupted.output / "a.srt").write_text("corrected")
    assert interrupted.run(status=2) == "0.6"
    assert "a.srt: not replaced" in capsys.readouterr().err
    assert interrupted.read()["a.srt"] == "corrected"
    assert "b.srt" in interrupted.read()


@pytest.mark.slow
def test_overwrite_replaces_a_corrected_result_and_still_resumes(interrupted):
    expected = interrupted.read()["a.srt"]
    (interrupted.output / "a.srt").write_text("corrected")
    interrupted.options = dataclasses.replace(interrupted.options, overwrite=True)
    assert interrupted.run() == "0.6"
    assert interrupted.read()["a.srt"] == expected


@pytest.mark.slow
def test_a_recording_that_is_added_later_is_transcribed(tmp_path):
    command = Command(tmp_path)
    command.run()
    command.record("c", 0.7, 0.8, 0.9)
    command.run()
    assert sorted(command.read()) == ["a.srt", "b.srt", "c.srt"]


@pytest.mark.slow
def test_half_a_line_costs_only_its_piece(interrupted):
    (journal,) = interrupted.output.glob(".*.journal")
    journal.write_bytes(journal.read_bytes()[:-20])
    with pytest.raises(KeyboardInterrupt):
        interrupted.run(stop_at="0.6")
    assert interrupted.run() == "0.6"


def test_an_interruption_leaves_no_readable_copy_of_private_results(tmp_path):
    command = Command(tmp_path)
    command.run()
    (command.output / "b.srt").chmod(0o600)
    with pytest.raises(KeyboardInterrupt):
        command.run(stop_at="0.6")
    copies = [command.output / "b.srt.part", *command.output.glob(".*.journal")]
    assert [path.stat().st_mode & 0o777 for path in copies] == [0o600, 0o600]


def test_another_text_under_the_name_of_an_unfinished_file_stays(tmp_path):
    command = Command(tmp_path)
    command.output.mkdir()
    (command.output / "b.srt.part").write_text("mine")
    with pytest.raises(KeyboardInterrupt):
        command.run(stop_at="0.6")
    assert command.read()["b.srt.2.part"].endswith("0.4>0.5\n\n")
    command.run()
    assert sorted(command.read()) == ["a.srt", "b.srt", "b.srt.part"]
    assert command.read()["b.srt.part"] == "mine"


@pytest.mark.slow
def test_runs_share_a_folder_but_no_recording(tmp_path, capsys):
    command = Command(tmp_path)
    command.record("c", 0.7, 0.8, 0.9)
    others = {}

    def run(names, meanwhile=lambda: None):
        def transcribe(pieces, nbest):
            meanwhile()
            words = [Word(f"{pieces[0].waveform.max():.1f}", 0.25, 1.25, 1.0)]
            return [Result([of_words(words, -1.0)], words)]

        paths = [tmp_path / f"{name}.wav" for name in names]
        options = dataclasses.replace(command.options, format="txt")
        return batch.run(
            batch.make_plan(paths, options), Engine(8000, 2.0, transcribe), model_identity="model"
        )

    def run_others():
        if not others:
            with concurrent.futures.ThreadPoolExecutor(1) as thread:
                others.update({names: thread.submit(run, names) for names in ("b", "a", "ac")})

    assert run("a", meanwhile=run_others) == 0
    assert others["b"].result() == 0
    assert "is transcribing the same recordings" in str(others["a"].exception())
    assert others["ac"].result() == 2
    assert "a.txt: another process is writing it" in capsys.readouterr().err
    texts = {"a.txt": "0.1 0.2 0.3\n", "b.txt": "0.4 0.5 0.6\n", "c.txt": "0.7 0.8 0.9\n"}
    assert command.read() == texts
