"""A quantized Whisper in one file, as its maker writes it and as others open it."""

import json
import shutil

import chex
import numpy as np
import pytest

from gossamer.cli.main import main
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.hub.whisper_files import open_checkpoint
from gossamer.speech.recognizers.whisper import quantized_weights
from gossamer.speech.recognizers.whisper.tokens import WhisperTokens

from ..speech.recognizers.whisper import miniatures

RECORDING = str(PROMPTS / "vm-goodbye.flac")


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """A file whose original and cache are gone, and the parameters that the original gave."""
    folder = tmp_path_factory.mktemp("maker")
    original, path = miniatures.write(folder / "original"), folder / "small.safetensors"
    settings = {"is_multilingual": True, "language": "de"}
    (original / "generation_config.json").write_text(json.dumps(settings))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(quantized_weights, "cache_dir", lambda: folder / "cache")
        patch.setattr(quantized_weights, "_BATCHES", 3)
        assert main(["quantize", str(original), "--output", str(path)]) == 0
        own_weights = f"{original}/model.safetensors"
        assert main(["quantize", str(original), "--output", own_weights, "--overwrite"]) == 2
        params = quantized_weights.load(open_checkpoint(original), None, 4)
    assert not list(folder.glob("cache/whisper/*/blocks"))
    floats = open_checkpoint(original).load_params()
    for gone in (original, folder / "cache"):
        shutil.rmtree(gone)
    return path, params, floats


@pytest.mark.release
def test_the_file_alone_is_the_model(shared, tmp_path, monkeypatch, capsys):
    path, params, floats = shared
    monkeypatch.setattr(quantized_weights, "cache_dir", lambda: tmp_path / "cache")
    shutil.copy(path, tmp_path / "quantized.safetensors")
    for name in (path, tmp_path):
        checkpoint = open_checkpoint(name)
        assert WhisperTokens(checkpoint).language == "de"
        loaded = quantized_weights.load(checkpoint, None, 4)
        chex.assert_trees_all_equal(loaded, params)
    exact = floats["decoder.layers.0.fc1.weight"]
    dequantized = quantized_weights.load(checkpoint, None, 32)["decoder.layers.0.fc1.weight"]
    assert 0 < np.linalg.norm(dequantized - exact) < 0.3 * np.linalg.norm(exact)
    capsys.readouterr()
    assert main(["transcribe", "--model", str(path), "--format=jsonl", RECORDING]) == 0
    assert "quantizing" not in capsys.readouterr().err


@pytest.mark.slow
def test_the_hub_needs_only_that_file(shared, mock_hub):
    mock_hub.publish("lab/small", "a" * 40, {"quantized.safetensors": shared[0].read_bytes()})
    assert WhisperTokens(open_checkpoint("lab/small")).language == "de"
    mock_hub.requests.clear()
    assert open_checkpoint("lab/small").packed[0].read_bytes() == shared[0].read_bytes()
    assert not mock_hub.requests


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("transcribe --example --model flipped", "its checksum differs"),
        ("transcribe --example --model small --bits 8", "has weights of 4 bits"),
        ("quantize small --output again", "is quantized already"),
        ("quantize cut --output again", "is no model that `gossamer quantize` wrote"),
        ("train whisper --model small --data prompts", "has no float weights to train"),
    ],
)
def test_what_the_file_cannot_do_gets_one_line(
    shared, tmp_path, monkeypatch, capsys, words, message
):
    monkeypatch.chdir(tmp_path)
    content = shared[0].read_bytes()
    files = {
        "small": content,
        "cut": content[:-9],
        "flipped": content[:-1] + bytes([content[-1] ^ 1]),
    }
    for name, changed in files.items():
        (tmp_path / name).write_bytes(changed)
    assert main(words.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
