import dataclasses

import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.cli.main import main
from gossamer.speech.corpora.corpus import Utterance, Utterances
from gossamer.speech.jobs import evaluation
from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.recognizers.parakeet.programs import ParakeetPrograms
from gossamer.speech.recognizers.whisper.recognizer import Whisper
from gossamer.speech.runtime.packed_hybrid import PackedHybrid
from gossamer.speech.runtime.transcriber.transcriber import Transcriber
from gossamer.speech.transcript import Transcript

from ..pipeline.reader import one_by_one

HEARD = {1: "one two three four", 2: "five six seven eight", 3: "nine"}
SPOKEN = {1: "one two three four", 2: "five six eleven eight", 3: "nine"}


@pytest.fixture
def utterances():
    return Utterances.of(
        [
            Utterance(f"u{number}", text, np.full(8000, number / 8, np.float32), 8000)
            for number, text in SPOKEN.items()
        ]
    )


def hear(waveform, nbest):
    return Result([Transcript(HEARD[round(float(8 * np.median(waveform)))].title(), [], -1.0)], [])


ENGINE = Engine(8000, 12.0, one_by_one(hear))


@pytest.mark.slow
def test_counts_errors_in_order(utterances):
    result = evaluation.evaluate_engine(ENGINE, utterances, vad=False, timed=False)
    assert result.errors.rate == pytest.approx(1 / 9)
    assert result.errors.substitutions == 1
    assert [heard.text for heard in result.transcripts] == list(HEARD.values())
    assert np.isnan(result.real_time_factor)


@pytest.mark.slow
def test_shows_sentences_first_and_pairs_them_rightly(utterances):
    result = evaluation.evaluate_engine(ENGINE, utterances, vad=False)
    shown = evaluation.showcase(utterances, result, number=2)
    assert {prompt.name for prompt in shown} == {"u1", "u2"}
    for prompt in shown:
        assert prompt.hypothesis == HEARD[int(prompt.name[1])]
        assert prompt.log_mel.shape == (98, 40)
    assert len(evaluation.showcase(utterances, result, number=9)) == 3


@pytest.mark.slow
def test_long_sets_are_read_in_parts_of_like_length(monkeypatch, capsys):
    """Nothing but a part is in memory, and what is told is the order of the list."""
    monkeypatch.setattr(evaluation, "PART_MINUTES", 2 / 60)
    lengths, loaded = [3, 1, 2, 1, 1], []

    def load(index):
        loaded.append(index)
        return Utterance(str(index), f"w{index}", np.full(8 * lengths[index], index, "f4"), 8)

    def read(waveforms):
        parts.append([len(waveform) // 8 for waveform in waveforms])
        return [Transcript(f"w{int(waveform[0])}", [], 0.0) for waveform in waveforms]

    parts = []
    held_out = Utterances(load, np.array(lengths, float), tuple(f"w{i}" for i in range(5)))
    result = evaluation.evaluate_reader(read, held_out, timed=False)
    assert result.errors.rate == 0
    assert sorted(loaded) == list(range(5))
    assert [length for part in parts for length in part] == sorted(lengths)
    assert max(map(sum, parts)) <= 3
    assert "of 0.13 minutes of speech" in capsys.readouterr().err
    assert evaluation.evaluate_reader(read, held_out).real_time_factor > 0


def test_refuses_an_empty_split():
    with pytest.raises(ValueError, match="`utterances` must not be empty"):
        evaluation.evaluate_engine(ENGINE, Utterances.of([]))


def test_each_utterance_reaches_the_engine_at_its_rate_with_the_moments_of_its_side(utterances):
    def transcribe(pieces, nbest):
        seen.extend((len(piece.waveform), piece.moments) for piece in pieces)
        return [hear(piece.waveform, nbest) for piece in pieces]

    seen, engine = [], Engine(16000, 12.0, transcribe, measure_side=lambda waveforms: 0)
    with_sides = dataclasses.replace(utterances, moments={"u1": 7, "u2": 7, "u3": 9})
    evaluation.evaluate_engine(engine, with_sides, vad=False)
    assert seen == [(16000, 7), (16000, 7), (16000, 9)]


def test_a_model_that_normalizes_each_recording_gets_no_moments(utterances):
    def transcribe(pieces, nbest):
        assert [piece.moments for piece in pieces] == [None]
        return [hear(pieces[0].waveform, nbest)]

    with_sides = dataclasses.replace(utterances, moments={"u1": 7, "u2": 7, "u3": 9})
    result = evaluation.evaluate_engine(Engine(8000, 12.0, transcribe), with_sides, vad=False)
    assert [heard.text for heard in result.transcripts] == list(HEARD.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "limit", "longest_piece"), [("prompts", 120, 12), ("english-transducer", 30, 20)]
)
def test_a_transducer_gets_rows_whole_up_to_a_limit(
    model, limit, longest_piece, prompt, monkeypatch
):
    def encode_all(transcriber, waveforms, moments):
        batches.append([len(waveform) / 8000 for waveform in waveforms])
        return [np.zeros((0, transcriber.manifest["joiner_size"]), np.float32) for _ in waveforms]

    def make_row(seconds):
        with_pause = np.pad(prompt("agent-pass"), (0, 3 * 8000))  # at which the detector would cut
        return Utterance(str(seconds), "text", np.resize(with_pause, seconds * 8000), 8000)

    batches = []
    monkeypatch.setattr(Transcriber, "encode_all", encode_all)
    speech.load(model, beam=1).evaluate([make_row(15), make_row(limit)])
    assert batches == [[15, limit]]
    batches.clear()
    speech.load(model, beam=1, vad=False).evaluate([make_row(limit + 1)])
    (pieces,) = batches
    assert max(pieces) <= longest_piece
    assert sum(pieces) == pytest.approx(limit + 1)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:Parakeet is unsure")
@pytest.mark.parametrize(("family", "limit"), [("hybrid", 120), ("parakeet", 120), ("whisper", 30)])
def test_other_families_get_rows_whole_up_to_a_limit(family, limit, request, prompt, monkeypatch):
    """The miniatures have random weights, whose doubtful results `transcribe` would cut up."""
    if family == "hybrid":
        recognizer = speech.load("hybrid")
        watched = PackedHybrid, "_run_lstm", lambda waveform: waveform
    elif family == "parakeet":
        recognizer = speech.load(request.getfixturevalue("parakeets")["tdt"], bits=32, beam=1)
        watched = ParakeetPrograms, "_extract", lambda waveform: waveform
    else:
        recognizer = speech.load(request.getfixturevalue("miniature"), bits=32)
        watched = Whisper, "_encode", lambda piece, frames: piece.waveform
    owner, name, get_waveform = watched
    encode, heard = getattr(owner, name), set()

    def watch(self, *arguments):
        heard.add(len(get_waveform(*arguments)) / recognizer.sample_rate)
        return encode(self, *arguments)

    monkeypatch.setattr(owner, name, watch)
    with_pause = np.pad(prompt("agent-pass"), (0, 3 * 8000))  # at which the detector would cut
    rows = [Utterance(str(x), "text", np.resize(with_pause, x * 8000), 8000) for x in (15, limit)]
    recognizer.evaluate(rows)
    assert heard == {15, limit}
    assert recognizer.engine.max_row_seconds == limit


@pytest.mark.release
def test_the_command_gives_whisper_whole_rows_in_batches(miniature, prompt, tmp_path, monkeypatch):
    def transcribe(whisper, pieces, nbest):
        batches.append([len(piece.waveform) / 16_000 for piece in pieces])
        return [Result([Transcript("Hello!", [], 0.0)], [])] * len(pieces)

    batches = []
    monkeypatch.setattr(Whisper, "transcribe", transcribe)
    with_pause = np.pad(prompt("agent-pass"), (0, 3 * 8000))  # at which the detector would cut
    for seconds in 15, 30:
        soundfile.write(tmp_path / f"{seconds}.wav", np.resize(with_pause, seconds * 8000), 8000)
    (tmp_path / "rows.tsv").write_text("audio\ttext\n15.wav\thello\n30.wav\thello\n")
    assert main(["evaluate", str(miniature), "--bits=32", f"--data={tmp_path}/rows.tsv"]) == 0
    assert batches == [[15, 30]]
