"""The front door of speech, for every family of recognizers."""

import dataclasses
import io
import itertools
import json
import shutil

import numpy as np
import pytest
import soundfile
import soxr

import gossamer
from gossamer.cli.main import main
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.pipeline.engine import Engine, Result
from gossamer.speech.runtime import trunk
from gossamer.speech.transcript import Transcript, Word

PATH = PROMPTS / "agent-pass.flac"
TEXT = "please enter your password followed by the pound key"
STARTS = [0.0, 0.32, 0.53, 0.71, 1.73, 2.16, 2.3, 2.39, 2.8]  # by pocketsphinx, see words.tsv
SAMPLES, RATE = soundfile.read(PATH, dtype="float32")
MANY_SPEAKERS = [pytest.param(x, marks=pytest.mark.slow) for x in ("english", "english-transducer")]


@pytest.fixture(scope="module", params=["prompts", "hybrid", *MANY_SPEAKERS])
def recognizer(request):
    return gossamer.speech.load(request.param)


@pytest.fixture(scope="module")
def prompts():
    return gossamer.speech.load("prompts")


def errors(text):
    return gossamer.speech.word_error_rate([TEXT], [text]).rate


@pytest.mark.release
def test_words_have_times_and_confidences(recognizer):
    found = recognizer.transcribe(PATH)
    assert errors(found.text) < 0.25
    assert [word.text for word in found.words] == found.text.split()
    assert all(0 <= x.start < x.end < 3.4 and 0 < x.confidence <= 1 for x in found.words)
    assert found == recognizer.transcribe(SAMPLES, RATE)


@pytest.mark.sampled(1, 1)
def test_alignment_finds_the_words(recognizer):
    found = recognizer.align(PATH, "Please enter your password, followed by the pound key.")
    assert [word.text for word in found.words] == TEXT.split()
    assert found.seconds == pytest.approx(len(SAMPLES) / RATE, abs=1e-3)
    # A transducer may emit a word anywhere within it.
    np.testing.assert_allclose(
        [x.start for x in found.words], STARTS, atol=0.15 if found.phones else 0.4
    )
    with pytest.raises(ValueError, match="do not fit the 360 words"):
        recognizer.align(SAMPLES, f"{TEXT} " * 40, RATE)


@pytest.mark.sampled(1)
def test_another_text_gets_a_warning(recognizer, no_speech):
    with pytest.warns(UserWarning, match="the text does not fit the audio"):
        recognizer.align(PATH, "the number is not in service today")
    with pytest.warns(UserWarning, match="the text does not fit the audio"):
        recognizer.align(no_speech["hiss"], "hello", RATE)


@pytest.mark.release
def test_no_words_without_speech(recognizer, no_speech):
    assert not any(recognizer.transcribe(samples, RATE).words for samples in no_speech.values())


@pytest.mark.sampled(1, 1)
def test_a_stream_that_never_ends_gives_each_utterance_at_its_pause(recognizer):
    turn = np.concatenate([SAMPLES, np.zeros(RATE, np.float32)])
    given = []
    blocks = (given.append(len(x)) or x for x in itertools.cycle(np.array_split(turn, 40)))
    words = []
    for segment in recognizer.stream(blocks, RATE):
        assert sum(given) / RATE - segment.end < 3
        words += segment.words
        if segment.end > 2 * len(turn) / RATE - 1.5:
            break
    assert errors(" ".join(x.text for x in words if x.start > len(turn) / RATE - 0.5)) < 0.35


@pytest.mark.slow
def test_samples_of_other_types_rates_and_channels(prompts):
    text = prompts.transcribe(PATH).text
    assert prompts.transcribe((SAMPLES * 32768).astype(np.int16), RATE).text == text
    assert prompts.transcribe(soxr.resample(SAMPLES.astype(float), RATE, 44100), 44100).text == text
    call = np.stack([np.pad(SAMPLES, (0, 5 * RATE)), np.pad(SAMPLES, (5 * RATE, 0))], axis=1)
    assert {x.channel for x in prompts.transcribe(call, RATE).segments} == {1, 2}
    assert {x.channel for x in prompts.transcribe(call, RATE, channel=2).segments} == {2}
    assert prompts.transcribe(SAMPLES[:0], RATE).segments == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("audio", "rate", "message"),
    [
        (SAMPLES, None, "need their `sample_rate`"),
        (SAMPLES, 16, "need their `sample_rate`"),
        (np.stack([SAMPLES] * 2), RATE, r"\[samples, channels\], got \(2, "),
        (SAMPLES * 32768, RATE, "scale them"),
        (SAMPLES * np.nan, RATE, "finite floats"),
        (np.zeros(100, np.uint8), RATE, "int16"),
        ("absent.wav", None, "absent.wav"),
    ],
)
def test_audio_that_would_be_misread_is_refused(prompts, audio, rate, message):
    with pytest.raises(ValueError, match=message):
        prompts.transcribe(audio, rate)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "options", "message"),
    [
        ("englsh", {}, r"nor a bundled model of that name \(english, english-transducer"),
        (
            "hybrid",
            {"length_reward": 1},
            "no option `length_reward`; it takes acoustic_scale, arpa",
        ),
        ("hybrid", {"graph_beam": 0}, "`beam` must be positive"),
        ("hybrid", {"graph_beam": 9, "beam": 9}, "leave out `beam`"),
        ("hybrid", {"nbest": 3}, "give it to `transcribe`"),
        ("prompts", {"graph_beam": 9}, "no option `graph_beam`"),
        ("prompts", {"beam": 0}, "at least 1"),
        ("prompts", {"runtime": "torch"}, "auto, jax or onnx"),
    ],
)
def test_bad_models_and_options_are_refused_at_once(model, options, message):
    with pytest.raises(ValueError, match=message):
        gossamer.speech.load(model, **options)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["hybrid", "prompts"])
def test_a_folder_of_recordings_does_not_hide_a_bundled_model(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).mkdir()
    assert errors(gossamer.speech.load(name).transcribe(PATH).text) < 0.25


@pytest.mark.slow
def test_the_command_gives_the_same_words(capsys):
    found = gossamer.speech.load("prompts", beam=4).transcribe(PATH)
    assert main(["transcribe", "--model=prompts", "--beam=4", "--format=jsonl", str(PATH)]) == 0
    segments = json.loads(capsys.readouterr().out)["segments"]
    printed = [x["confidence"] for segment in segments for x in segment["words"]]
    assert printed == [round(word.confidence, 3) for word in found.words]


@pytest.mark.slow
def test_a_hybrid_takes_a_threshold_and_no_number_of_hypotheses():
    with pytest.raises(ValueError, match="set the pruning threshold `graph_beam`"):
        gossamer.speech.load("hybrid", beam=9)
    assert gossamer.speech.load("hybrid", graph_beam=9).engine.prepare().beam == 9


@pytest.fixture(scope="module")
def call(tmp_path_factory):
    """Two sides that speak in turn, and a silent third channel."""
    path = tmp_path_factory.mktemp("call") / "call.wav"
    sides = [np.pad(SAMPLES, (0, 4 * RATE)), np.pad(SAMPLES, (4 * RATE, 0))]
    soundfile.write(path, np.stack([*sides, 0 * sides[0]], axis=1), RATE)
    return path


@pytest.mark.release
@pytest.mark.parametrize("form", ["txt", "srt", "vtt", "tsv", "jsonl", "ctm"])
def test_python_writes_what_the_command_does(prompts, call, form, tmp_path, capsys):
    command = ["transcribe", "--model=prompts", "--line-length=20", f"--format={form}"]
    assert main([*command, str(call)]) == 0
    printed, transcription = capsys.readouterr().out, prompts.transcribe(call)
    assert transcription.format(form, line_length=20) == printed
    transcription.write(tmp_path / f"call.{form}", line_length=20)
    assert (tmp_path / f"call.{form}").read_text() == printed


@pytest.mark.slow
def test_corrected_words_reach_the_subtitles(prompts):
    transcription = prompts.transcribe(PATH)
    words = transcription.segments[0].words
    words[0] = words[0]._replace(text="Kindly")
    assert "Kindly" in transcription.format("srt")
    assert dataclasses.replace(transcription, segments=[]).format("vtt") == "WEBVTT\n\n"


@pytest.mark.slow
def test_bad_formats_write_nothing(prompts, tmp_path):
    transcription = prompts.transcribe(PATH)
    with pytest.raises(ValueError, match=r"one of txt, srt.*got 'docx'"):
        transcription.write(tmp_path / "a.docx")
    with pytest.raises(ValueError, match="at least 1"):
        transcription.write(tmp_path / "a.srt", lines=0)
    assert not list(tmp_path.iterdir())


@pytest.mark.release
@pytest.mark.parametrize(("name", "options"), [("prompts", {"beam": 4}), ("hybrid", {})])
def test_nbest_lists_are_those_of_the_command(name, options, call, capsys):
    flags = [f"--{option}={value}" for option, value in options.items()]
    assert main(["transcribe", f"--model={name}", *flags, "--nbest=3", str(call)]) == 0
    transcription = gossamer.speech.load(name, **options).transcribe(call, nbest=3)
    lines = [f"{entry.score:.2f}\t{entry.text}" for entry in transcription.alternatives]
    assert lines == capsys.readouterr().out.splitlines()
    assert {entry.channel for entry in transcription.alternatives} == {1, 2, 3}
    assert transcription.text.startswith(transcription.alternatives[0].text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"nbest": 0}, "at least 1"),
        ({"nbest": 3}, "load the model with `beam=8`"),
        ({"language": "de"}, "only one language"),
        ({"channel": 2}, "there is no 2"),
    ],
)
def test_bad_options_of_a_call_are_refused(prompts, options, message):
    with pytest.raises(ValueError, match=message):
        prompts.transcribe(PATH, **options)


@pytest.mark.slow
def test_file_objects(prompts):
    expected = prompts.transcribe(PATH)
    assert prompts.transcribe(io.BytesIO(PATH.read_bytes())) == expected
    with PATH.open("rb") as file:
        assert prompts.transcribe(file).format("jsonl") == expected.format("jsonl")
        assert not file.closed
    for file, message in (
        (io.StringIO("RIFF"), "file: is open as text"),
        (io.BytesIO(b"no audio"), "file: not readable"),
        (io.BytesIO(), "file: not readable"),
    ):
        with pytest.raises(ValueError, match=message):
            prompts.transcribe(file)


@pytest.fixture
def toy():
    """A family of three lines, which says its language; and the sizes of its batches."""
    sizes = []

    def transcribe(pieces, nbest):
        sizes.append(len(pieces))
        texts = [piece.context.language or "none" for piece in pieces]
        return [Result([Transcript(text, [], 0.0)], [Word(text, 0, 1, 1)]) for text in texts]

    engine = Engine(RATE, 12.0, transcribe, batch_size=4, find_language=str.lower)
    return gossamer.speech.SpeechRecognizer(engine, vad=False), sizes


@pytest.mark.slow
def test_a_language_holds_for_one_call(toy):
    recognizer, _ = toy
    assert recognizer.transcribe(PATH, language="DE").text == "de"
    assert recognizer.transcribe(PATH).text == "none"
    assert [x.text for x in recognizer.stream([SAMPLES], RATE, language="IT")] == ["it"]
    assert recognizer.align(PATH, "None!").words == [Word("None!", 0, 1, 1)]


def test_many_recordings_share_batches_and_keep_their_order(toy, tmp_path):
    recognizer, sizes = toy
    for name in ("b.flac", "a.flac"):
        shutil.copy(PATH, tmp_path / name)
    transcriptions = recognizer.transcribe_all(
        [tmp_path, SAMPLES, io.BytesIO(PATH.read_bytes())], RATE
    )
    assert [x.path.name for x in transcriptions] == ["a.flac", "b.flac", "samples", "file"]
    assert sizes == [4]
    endless = recognizer.transcribe_all(itertools.repeat(SAMPLES), RATE)
    assert next(endless).text == "none"


def test_an_unreadable_recording_among_many(toy, tmp_path):
    recognizer, _ = toy
    recordings, errors = [PATH, "absent.wav", SAMPLES, PATH], []
    assert len(list(recognizer.transcribe_all(recordings, on_error=errors.append))) == 2
    assert ["absent.wav" in str(errors[0]), "`sample_rate`" in str(errors[1])] == [True, True]
    transcriptions = recognizer.transcribe_all(recordings)
    assert next(transcriptions).path == PATH
    with pytest.raises(ValueError, match=r"absent\.wav"):
        next(transcriptions)
    with pytest.raises(ValueError, match="holds no recordings"):
        list(recognizer.transcribe_all(tmp_path))
    with pytest.raises(ValueError, match="give one recording to `transcribe`"):
        recognizer.transcribe_all(SAMPLES, RATE)


@pytest.mark.release
def test_exports_and_jax_agree_with_numpy(prompts, tmp_path):
    assert main(["export", "prompts", "--output", str(tmp_path / "exported")]) == 0
    expected = [x[:3] for x in prompts.align(PATH, TEXT).words]
    for other in (
        gossamer.speech.load(tmp_path / "exported"),
        gossamer.speech.load("prompts", runtime="jax"),
    ):
        assert other.transcribe(PATH).text == prompts.transcribe(PATH).text
        assert [x[:3] for x in other.align(PATH, TEXT).words] == expected


@pytest.mark.slow
def test_cached_frames_give_the_same_words_and_are_encoded_once(tmp_path, monkeypatch):
    def transcribe(**options):
        return gossamer.speech.load("english-transducer", beam=1, **options).transcribe(PATH)

    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    expected = transcribe()
    assert not list(tmp_path.rglob("*.npy"))
    assert transcribe(cache_frames=True) == expected
    monkeypatch.setattr(trunk.Trunk, "encode", lambda *_: pytest.fail("it encodes again"))
    assert transcribe(cache_frames=True) == expected
