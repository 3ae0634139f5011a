"""Whisper's functions and files; the oracle is transformers' own export of whisper-tiny to ONNX."""

import json

import jax
import ml_dtypes
import numpy as np
import onnxruntime
import pytest
from safetensors.numpy import save_file

import gossamer
from gossamer.core.models import hub
from gossamer.speech.features import whisper_mel
from gossamer.speech.hub import whisper, whisper_files

TOKENS = np.array([[50258, 50259, 50359, 50363, 2555, 3242, 428, 11524]])


@pytest.mark.release
def test_logits_are_those_of_transformers(whisper_tiny, prompt):
    features = whisper_mel.window(prompt("agent-pass", 16_000), 3000)[None]
    encoder, decoder = (
        onnxruntime.InferenceSession(hub.download("Xenova/whisper-tiny", f"onnx/{name}.onnx"))
        for name in ("encoder_model", "decoder_model_merged")
    )
    (encoded,) = encoder.run(["last_hidden_state"], {"input_features": features.mT})
    inputs = {x.name: np.zeros((1, 6, 0, 64), np.float32) for x in decoder.get_inputs()}  # no past
    inputs |= {"input_ids": TOKENS, "encoder_hidden_states": encoded, "use_cache_branch": [False]}
    (expected,) = decoder.run(["logits"], inputs)
    params = whisper_files.open_checkpoint(whisper_tiny).load_params()
    found = jax.jit(whisper.apply)(params, features, TOKENS)
    np.testing.assert_allclose(found, expected, atol=2e-3)  # 1e-4 of logits of up to 25, in float32


@pytest.mark.release
def test_packed_texts_do_not_see_each_other_and_all_lowers_for_accelerators(whisper_tiny, prompt):
    features = whisper_mel.window(prompt("auth-thankyou", 16_000), 200)[None]
    params = whisper_files.open_checkpoint(whisper_tiny).load_params()
    inputs = params, features, np.hstack([TOKENS[:, ::-1], TOKENS]), np.tile(np.arange(8), (1, 2))
    together = jax.jit(whisper.apply_packed)(*inputs)
    np.testing.assert_allclose(
        together[:, 8:], jax.jit(whisper.apply)(params, features, TOKENS), atol=1e-3
    )
    exported = jax.export.export(jax.jit(whisper.apply_packed), platforms=["cuda", "tpu"])(*inputs)
    assert "gossamer" not in "".join(
        x for x in exported.mlir_module().splitlines() if "custom_call" in x
    )


@pytest.mark.slow
@pytest.mark.parametrize(("samples", "filters"), [(0, 80), (5000, 80), (15_900, 128), (16_000, 80)])
def test_features_are_those_of_a_padded_recording(samples, filters):
    waveform = np.random.default_rng(0).normal(0, 0.1, samples).astype(np.float32)
    padded = np.pad(np.pad(waveform, (0, 16_000 - samples)), 200, "reflect")
    frames = np.lib.stride_tricks.sliding_window_view(padded, 400)[::160][:100]
    power = np.abs(np.fft.rfft(frames * np.hanning(401)[:400])) ** 2
    logs = np.log10(np.maximum(power @ whisper_mel._constants(16_000, 400, filters)[1], 1e-10))
    expected = (np.maximum(logs, logs.max() - 8) + 4) / 4
    np.testing.assert_allclose(whisper_mel.window(waveform, 100, filters), expected, atol=1e-4)


@pytest.fixture
def folder(whisper_tiny, tmp_path):
    """As a fine-tuning may leave it: shards of bfloat16, and the older files of the tokenizer."""
    checkpoint = whisper_files.open_checkpoint(whisper_tiny)
    config = checkpoint.read_json("config.json") | {"forced_decoder_ids": None}
    tokenizer = checkpoint.read_json("tokenizer.json")
    added = {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    tensors = {
        f"model.{k}": x.astype(ml_dtypes.bfloat16) for k, x in checkpoint.load_params().items()
    }
    tensors["proj_out.weight"] = tensors["model.decoder.embed_tokens.weight"]
    places = {name: f"model-{len(name) % 2}.safetensors" for name in tensors}
    for shard in {*places.values()}:
        save_file({k: x for k, x in tensors.items() if places[k] == shard}, tmp_path / shard)
    files = {"config": config, "vocab": tokenizer["model"]["vocab"], "added_tokens": added}
    for name, content in (files | {"model.safetensors.index": {"weight_map": places}}).items():
        (tmp_path / f"{name}.json").write_text(json.dumps(content))
    return tmp_path


@pytest.mark.release
def test_a_fine_tuned_folder_transcribes(folder, prompt):
    found = gossamer.speech.load(folder, bits=32).transcribe(prompt("agent-pass"), 8000)
    assert (found.text[:26], found.language) == ("Please enter your password", "en")


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (
            "model-1.safetensors",
            b"cut off",
            "model-1.safetensors: is damaged or cut off; remove it",
        ),
        ("model.safetensors.index.json", None, "has no model.safetensors; write it"),
        ("vocab.json", b"[", "vocab.json: is damaged"),
        ("added_tokens.json", None, "its tokenizer is not that of this model"),
        ("config.json", b'{"model_type": "bert"}', "not a Whisper model.*'bert'"),
    ],
)
def test_a_broken_folder_is_refused_with_the_remedy(folder, name, content, message):
    (folder / name).unlink()
    if content:
        (folder / name).write_bytes(content)
    with pytest.raises(ValueError, match=message):
        gossamer.speech.load(folder, bits=32)
