"""Reading a file loads what reads, not what trains; and gives what JAX gives."""

import json
import shutil
import subprocess
import sys

import numpy as np
import pytest
import soundfile

from gossamer.cli import transcribe
from gossamer.cli.main import main
from gossamer.cli.search import load_options, parse_search
from gossamer.core.kernels.cpp import library, numpy_calls
from gossamer.core.quantization.files.packed_file import Coded
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.runtime import trunk
from gossamer.speech.scoring.word_error import word_error_rate

HEAVY = (
    "jax",
    "jaxlib",
    "flax",
    "optax",
    "orbax",
    "grain",
    "tensorflow_datasets",
    "matplotlib",
    "scipy",
    "onnx",
    "onnxruntime",
    "rich",
)
PATH = str(PROMPTS / "vm-savefolder.flac")


def loaded(*words):
    """The modules that a command loads, and what it prints."""
    code = f"""
import json, sys
from gossamer.cli.main import main
try:
    main({list(words)})
except SystemExit:
    pass
print(json.dumps([name for name in sys.modules]))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    *lines, modules = done.stdout.splitlines()
    return set(json.loads(modules)), lines


@pytest.mark.release
@pytest.mark.parametrize("model", ["english", "hybrid", "english-transducer --beam 4"])
def test_a_recording_needs_no_jax(model, capsys):
    options = ["--model", *model.split()]
    modules, lines = loaded("transcribe", *options, PATH)
    assert not modules.intersection(HEAVY)
    assert main(["transcribe", "--runtime", "jax", *options, PATH]) == 0
    assert capsys.readouterr().out.splitlines() == lines


@pytest.mark.release
def test_neither_does_a_run(make_recognizer, tmp_path):
    recognizer.save(tmp_path / "recognizer.safetensors", make_recognizer("int4_paper"))
    modules, lines = loaded("transcribe", "--model", str(tmp_path), "--times", PATH)
    assert not modules.intersection(HEAVY)
    assert json.loads(lines[0])["audio"] == PATH


@pytest.mark.slow
def test_help_needs_no_numpy():
    for words in (["--help"], ["transcribe", "--help"]):
        modules, lines = loaded(*words)
        assert not modules.intersection([*HEAVY, "numpy", "soundfile"])
        assert any("examples" in line for line in lines)


@pytest.mark.release
def test_the_bundled_transducer_follows_a_held_out_sentence(capsys):
    said = "which folder should i save the message to"
    for options in ([], ["--stream"]):
        assert main(["transcribe", "--model", "english-transducer", *options, PATH]) == 0
        assert word_error_rate([said], [capsys.readouterr().out.strip()]).rate < 0.4


@pytest.mark.release
@pytest.mark.skipif(library.load() is None, reason="no C++ compiler was there")
@pytest.mark.parametrize(("name", "matrices"), [("english", 38), ("english-transducer", 43)])
def test_bundled_models_multiply_packed_weights_in_machine_code(
    name, matrices, monkeypatch, capsys
):
    multiplied, unpacked = set(), []
    project, numbers = numpy_calls._project, Coded.numbers.fget

    def note_product(x, weight, *others):
        multiplied.add(weight.lines.ctypes.data)
        return project(x, weight, *others)

    monkeypatch.setattr(numpy_calls, "_project", note_product)
    monkeypatch.setattr(Coded, "numbers", property(lambda x: unpacked.append(x) or numbers(x)))
    trunk._read.cache_clear()
    assert main(["transcribe", "--model", name, PATH]) == 0
    assert "which folder" in capsys.readouterr().out
    assert len(multiplied) == matrices
    assert {x.codes.shape for x in unpacked} <= {(29, 32)}  # the embedding of letters


@pytest.mark.slow
def test_a_bundled_search_gives_way_to_options():
    def parse(*words):
        command = [PATH, "--model", "english-transducer", *words]
        return parse_search(transcribe._parse, command, lambda found: found.model)

    own = parse("--stream")
    assert (own.beam, own.language_model.name) == (16, "words.arpa.gz")
    assert own.source_model.exists()
    wider = parse("--beam", "32", "--length-reward", "2")
    assert (wider.beam, wider.length_reward, wider.source_model) == (32, 2, own.source_model)
    assert parse("--stream", "--beam", "1").language_model is None
    assert parse("--beam", "4", "--model", "prompts").language_model is None


@pytest.mark.release
def test_the_example_is_found_from_any_folder(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["transcribe", "--example"]) == 0
    assert capsys.readouterr().out == "please enter your password followed by the pound key\n"


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="ffmpeg is missing")
def test_another_audio_stream_is_transcribed_and_aligned(tmp_path, capsys):
    video = str(tmp_path / ";;a\tb.mkv")
    streams = ["-i", PATH, "-i", PROMPTS / "auth-thankyou.flac", "-map", "0", "-map", "1"]
    subprocess.run(["ffmpeg", "-nostdin", "-v", "error", *streams, "-c", "copy", video], check=True)
    assert main(["transcribe", "--model", "hybrid", "--audio-stream", "2", video]) == 0
    assert capsys.readouterr().out == "thank you\n"
    assert main(["align", "--model", "hybrid", "--audio-stream", "2", video, "thank you"]) == 0
    assert capsys.readouterr().out.startswith("_;a_b 1 0.0")


@pytest.mark.slow
def test_options_of_whisper_are_refused_for_others(capsys):
    assert main(["transcribe", "--model", "english", "--language", "de", PATH]) == 2
    assert "`--language` is for Whisper" in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.parametrize("text", ["$25.", "Twenty-five dollars."])
def test_a_number_scores_alike_in_numerals_and_in_words(text, tmp_path, capsys):
    names = ["digits/20", "digits/5", "digits/dollars"]
    samples = np.concatenate([soundfile.read(PROMPTS / f"{name}.flac")[0] for name in names])
    soundfile.write(tmp_path / "price.wav", samples, 8000)
    (tmp_path / "price.tsv").write_text(f"audio\ttext\nprice.wav\t{text}\n")
    command = ["evaluate", "english", "--data", str(tmp_path / "price.tsv")]
    assert main([*command, "--normalizer", "whisper"]) == 0
    assert "word error rate 0.0%" in capsys.readouterr().out
    assert main([*command, "--sclite", str(tmp_path / "scores")]) == 0
    assert "word error rate 0.0%" in capsys.readouterr().out
    assert "twenty five dollars" in (tmp_path / "scores/reference.stm").read_text()


def test_a_model_changes_with_the_files_that_its_options_name(tmp_path):
    (tmp_path / "model").mkdir()
    files = tmp_path / "model" / "weights", tmp_path / "names.txt", tmp_path / "words.arpa"
    graph = transcribe.GraphOptions(arpa=files[2])
    arguments = transcribe.Arguments(audio=(), words=files[1], graph=graph)
    identities = {transcribe._identify_model(tmp_path / "model", arguments) for _ in range(2)}
    for file in files:
        file.write_text("new")
        identities.add(transcribe._identify_model(tmp_path / "model", arguments))
    assert len(identities) == 4


def test_a_hybrid_refuses_a_transducers_weight_and_beam():
    def load(*words):
        return load_options(transcribe._parse(["a.wav", *words]), "english", [*words])

    with pytest.raises(ValueError, match=r"`--length-reward` is for .* english is a hybrid"):
        load("--length-reward", "1")
    with pytest.raises(ValueError, match=r"`--beam` is for .* english is a hybrid"):
        load("--beam", "4")
