"""Parakeet through `speech.load` and the commands, with random weights."""

import json
import re
import shutil
import warnings
from types import SimpleNamespace

import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.cli.main import main
from gossamer.core.guards import resources
from gossamer.core.models import hub_names
from gossamer.core.quantization.qat import Stored
from gossamer.speech.hub import model_cache
from gossamer.speech.pipeline.engine import Piece
from gossamer.speech.recognizers.parakeet import _calibration, cached, quantized_weights
from gossamer.speech.recognizers.parakeet.checkpoint import open_checkpoint
from gossamer.speech.recognizers.parakeet.programs import ParakeetPrograms

from . import miniatures

pytestmark = pytest.mark.filterwarnings("ignore:Parakeet is unsure")


def transcribe(model, nbest=1, **options):
    recognizer = speech.load(model, vad=False, **{"bits": 32} | options)
    return recognizer.transcribe(miniatures.waveform(), 16_000, nbest=nbest)


@pytest.fixture
def recording(tmp_path):
    soundfile.write(tmp_path / "sweep.wav", miniatures.waveform(), 16_000, "FLOAT")
    return str(tmp_path / "sweep.wav")


@pytest.mark.release
@pytest.mark.parametrize("kind", ["tdt", "rnnt"])
def test_the_text_is_that_of_transformers(parakeets, by_transformers, kind):
    tokenizer = open_checkpoint(parakeets[kind]).tokens.tokenizer
    transcription = transcribe(parakeets[kind])
    assert transcription.text.split() == tokenizer.decode(by_transformers[f"{kind}/greedy"]).split()
    starts = [round(word.start / 0.08) for word in transcription.words]
    assert set(starts) <= set(by_transformers[f"{kind}/frames"].tolist())


@pytest.mark.release
def test_chunks_and_batches_change_no_frame(parakeets, by_transformers, tmp_path):
    checkpoint, waveform = open_checkpoint(parakeets["tdt"]), miniatures.waveform()
    programs = ParakeetPrograms(checkpoint, checkpoint.load_params(), 32, tmp_path / "programs")
    whole, short, none = programs.encode([waveform, waveform[:3000], waveform[:100]], 64)
    np.testing.assert_allclose(whole, by_transformers["tdt/encoded"], atol=1e-3)
    np.testing.assert_allclose(short, programs.encode([waveform[:3000]], 32)[0], atol=1e-4)
    assert (len(short), len(none)) == (3, 0)
    (in_long_window,) = programs.encode([waveform], 512)  # as the row of a test set may need
    np.testing.assert_allclose(in_long_window, by_transformers["tdt/encoded"], atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("beam", [1, 4])
def test_a_piece_without_a_frame_has_no_words(parakeets, beam):
    engine = speech.load(parakeets["tdt"], bits=32, beam=beam).engine
    (result,) = engine.transcribe([Piece(np.zeros(100, np.float32))], 1)
    assert (result.transcripts[0].text, result.words) == ("", [])


@pytest.mark.release
def test_a_beam_that_finds_no_text_gives_way_to_greedy_search(parakeets):
    greedy = transcribe(parakeets["tdt"]).text
    assert transcribe(parakeets["tdt"], beam=4, length_reward=-30.0).text == greedy != ""


@pytest.mark.release
def test_an_nbest_list_is_sorted_and_distinct(parakeets):
    alternatives = transcribe(parakeets["tdt"], nbest=3, beam=8).alternatives
    assert len({alternative.text for alternative in alternatives}) == 3
    assert alternatives == sorted(alternatives, key=lambda alternative: -alternative.score)


@pytest.mark.release
def test_hotwords_and_a_text_are_preferred(parakeets, tmp_path):
    (tmp_path / "text").write_text("Zed zed.\n" * 9)
    assert "zed" not in transcribe(parakeets["tdt"], beam=16).text.lower()
    assert "Zed" in transcribe(parakeets["tdt"], words=["Zed"], boost=9.0).text
    assert "zed" in transcribe(parakeets["tdt"], domain=tmp_path / "text", language_weight=3.0).text


@pytest.mark.release
def test_an_unsure_text_names_whisper(parakeets):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        transcribe(parakeets["rnnt"])
    assert any("Whisper knows 99 languages" in str(warning.message) for warning in caught)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["ngram", pytest.param("language-model", marks=pytest.mark.slow)])
def test_language_models_are_trained_in_its_tokens(parakeets, tmp_path, recording, capsys, kind):
    model, text = str(parakeets["tdt"]), tmp_path / "text"
    text.write_text("".join(f"Zed {'zed ' * number}zed.\n" for number in range(30)))
    output = str(tmp_path / ("tokens.arpa" if kind == "ngram" else "run"))
    lstm = ["--run", output, "--optimizer.steps=40", "--model.size=16", "--model.embedding-size=8"]
    lstm += ["--optimizer.learning-rate=0.1", "--batch-size=4"]
    words = ["--output", output] if kind == "ngram" else lstm
    assert main(["train", kind, "--data", str(text), "--labels-of", model, *words]) == 0
    capsys.readouterr()
    options = ["--bits=32", "--no-vad", "--beam=8", "--language-model", output]
    assert main(["transcribe", "--model", model, *options, "--language-weight=3", recording]) == 0
    assert "zed" in capsys.readouterr().out.lower()
    assert main(["transcribe", "--model=prompts", *options[2:], recording]) == 2


@pytest.mark.release
def test_the_first_call_tells_each_stage_as_it_begins(
    parakeets, mock_hub, tmp_path, monkeypatch, recording, capsys
):
    files = {path.name: path.read_bytes() for path in parakeets["tdt"].iterdir()}
    mock_hub.publish("someone/parakeet", "a" * 40, files)
    monkeypatch.setattr(cached, "cache_dir", lambda: tmp_path / "cache")
    had_weights, announce = [], model_cache.announce

    def note_download(*arguments):
        had_weights.append(any(x.endswith("/model.safetensors") for x in mock_hub.requests))
        announce(*arguments)

    monkeypatch.setattr(model_cache, "announce", note_download)
    command = ["transcribe", "--model", "someone/parakeet", "--no-vad", recording]
    assert main(command) == 0
    first = capsys.readouterr()
    stages = ["downloading", "quantizing", "preparing", "rounding", "storing", "compiling"]
    assert [*dict.fromkeys(re.findall("|".join(stages), first.err))] == stages
    assert had_weights == [True]

    assert main(command) == 0
    later = capsys.readouterr()
    assert later.out == first.out
    assert not re.search("|".join(stages), later.err)


@pytest.mark.release
def test_the_short_name_and_the_variable_choose_the_pinned_model(
    parakeets, mock_hub, monkeypatch, recording, capsys
):
    name = hub_names.SHORT_NAMES["parakeet"]
    files = {path.name: path.read_bytes() for path in parakeets["tdt"].iterdir()}
    mock_hub.publish(name, hub_names.REVISIONS[name], files)
    monkeypatch.setenv("GOSSAMER_MODEL", "parakeet")
    assert main(["transcribe", "--bits=32", "--no-vad", "--format=jsonl", recording]) == 0
    assert json.loads(capsys.readouterr().out)["text"] == transcribe(parakeets["tdt"]).text
    mock_hub.requests.clear()
    assert main(["transcribe", "--bits=32", "--no-vad", recording]) == 0
    assert not mock_hub.requests


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lacking", "message"), [("disk", "HF_HUB_CACHE"), ("memory", "GB of mem")]
)
@pytest.mark.filterwarnings("ignore:Not enough free disk space")
def test_too_small_a_machine_is_told_before_the_download(
    parakeets, mock_hub, monkeypatch, lacking, message
):
    files = {path.name: path.read_bytes() for path in parakeets["tdt"].iterdir()}
    mock_hub.publish("lab/bird", "a" * 40, files)
    if lacking == "disk":
        monkeypatch.setattr(
            shutil, "disk_usage", lambda _: SimpleNamespace(free=9, total=99, used=90)
        )
    else:
        monkeypatch.setattr(resources, "count_memory", lambda: 9)
    with pytest.raises(ValueError, match=message):
        speech.load("lab/bird")
    assert not any("model.safetensors" in str(request) for request in mock_hub.requests)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (
            "--language de",
            "finds the language itself, and cannot be told one. Leave out `--language`",
        ),
        ("--translate", "is for Whisper"),
        ("--graph.beam 3", "`--graph.beam` is for a hybrid"),
        ("--beam 4 --source-model lm", "`--source-model` is for a transducer"),
        ("--bits 8 --activation-bits 4", "4 with weights of 4 bits"),
        ("--domain text --beam 1", "need a beam search"),
        ("--domain text --beam 4 --language-model words.arpa", "not both"),
        ("--beam 4 --language-model words.arpa", "words.arpa: its words must be the recognizer's"),
        ("--beam 4 --language-model nowhere", "there is no such file"),
        ("--domain unspellable", "unspellable: holds no"),
    ],
)
def test_wrong_options_get_one_line_before_any_work(
    parakeets, tmp_path, monkeypatch, capsys, words, message
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(quantized_weights, "load", None)
    (tmp_path / "text").write_text("some words\nother words\n")
    (tmp_path / "unspellable").write_text("\n")
    assert main(["train", "ngram", "--data", "text", "--output", "words.arpa"]) == 0
    assert main(["transcribe", "--example", "--model", str(parakeets["tdt"]), *words.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.release
def test_all_of_it_goes_into_four_bits_and_one_file(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(_calibration, "_BATCHES", 3)
    # The usual miniature only just writes its first label, and any rounding may silence it.
    original, path = miniatures.write(tmp_path / "original", blank_logit=2.0), tmp_path / "small"
    assert main(["quantize", str(original), "--output", str(path)]) == 0
    floats = open_checkpoint(original).load_params()
    shutil.rmtree(original)

    checkpoint = open_checkpoint(path)
    params = quantized_weights.load(checkpoint, 4)
    codes = {name: x.codes.bits for name, x in params.items() if isinstance(x, Stored)}
    assert codes == {name: 4 for name, x in floats.items() if x.ndim > 1 and x.size >= 1024}

    def encode(params, bits):
        return ParakeetPrograms(checkpoint, params, bits, tmp_path / "programs").encode(
            [miniatures.waveform()], 64
        )[0]

    exact = encode(floats, 32)
    assert 0 < np.linalg.norm(encode(params, 4) - exact) < 0.3 * np.linalg.norm(exact)
    capsys.readouterr()
    options = {"bits": 4}, {"bits": 4, "activation_bits": 4}, {"bits": 32}
    confidences = [[word.confidence for word in transcribe(path, **x).words] for x in options]
    assert all(confidences)
    assert len({tuple(row) for row in confidences}) == 3
    assert "quantizing" not in capsys.readouterr().err
