"""What tests of speech share: noise, and a batch of sequences."""

import json
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy
import tokenizers

from gossamer.core import hub
from gossamer.speech import audio
from gossamer.speech.corpora.corpus import PROMPTS


@pytest.fixture(scope="session")
def noise() -> Callable[..., np.ndarray]:
    """``(seconds, seed) -> [samples]``: noise of 8 kHz that swells and ebbs."""

    def make(seconds, seed=0):
        generator = np.random.default_rng(seed)
        samples = generator.normal(scale=0.1, size=int(8000 * seconds))
        envelope = np.abs(np.sin(np.arange(len(samples)) / 900))
        return (samples * envelope).astype(np.float32)

    return make


def normal(key, *shape):
    """Drawn in a row: draws of four dimensions take ten times longer to compile."""
    return jax.random.normal(key, (math.prod(shape),)).reshape(shape)


def paddings_of(lengths, num_frames):
    return (np.arange(num_frames)[None] >= np.array(lengths)[:, None]).astype(np.float32)


@pytest.fixture
def batch(key):
    """Inputs [4, 7, 5] of an LSTM, their paddings [4, 7] and their lengths."""
    lengths = [7, 1, 4, 0]
    inputs = normal(key, 4, 7, 5)
    return inputs, jnp.asarray(paddings_of(lengths, 7)), lengths


@pytest.fixture(scope="session")
def whisper_tiny(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Its name, once it is downloaded; the session has a cache of its own for it."""
    name = "openai/whisper-tiny"
    try:
        for file in (
            "config.json",
            "generation_config.json",
            "tokenizer.json",
            "model.safetensors",
        ):
            hub.download(name, file)
    except ValueError as error:
        pytest.skip(str(error))
    with pytest.MonkeyPatch.context() as patch:
        folder = tmp_path_factory.mktemp("whisper")
        patch.setattr("gossamer.speech.whisper._weights.cache_dir", lambda: folder)
        yield name


@pytest.fixture(scope="session")
def miniature(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a Whisper with random weights: one layer and head, a token for each byte."""
    folder, random = tmp_path_factory.mktemp("miniature"), np.random.default_rng(0)
    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    tokenizer = tokenizers.Tokenizer(
        tokenizers.models.BPE({x: n for n, x in enumerate(letters)}, [])
    )
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    special = "endoftext startoftranscript en de translate transcribe nospeech notimestamps"
    tokenizer.add_special_tokens([f"<|{name}|>" for name in special.split()])
    tokenizer.save(str(folder / "tokenizer.json"))
    config = {"model_type": "whisper", "d_model": 64, "vocab_size": 264, "num_mel_bins": 80}
    config |= {"encoder_attention_heads": 1, "decoder_attention_heads": 1, "decoder_layers": 1}
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "generation_config.json").write_text('{"is_multilingual": true}')
    shapes = {"encoder.conv1": (64, 80, 3), "encoder.conv2": (64, 64, 3)}
    for part, kinds in {"encoder": ["self"], "decoder": ["self", "encoder"]}.items():
        layer = f"{part}.layers.0"
        shapes |= {f"{layer}.fc1": (256, 64), f"{layer}.fc2": (64, 256)}
        shapes |= {f"{part}.layer_norm": (64,), f"{layer}.final_layer_norm": (64,)}
        for kind in kinds:
            shapes |= {f"{layer}.{kind}_attn.{x}_proj": (64, 64) for x in ("q", "k", "v", "out")}
            shapes[f"{layer}.{kind}_attn_layer_norm"] = (64,)
    tensors = {f"{name}.bias": np.zeros(x[0]) for name, x in shapes.items() if "k_proj" not in name}
    shapes |= {"encoder.embed_positions": (1500, 64), "decoder.embed_positions": (448, 64)}
    for name, shape in (shapes | {"decoder.embed_tokens": (264, 64)}).items():
        drawn = random.normal(size=shape) / math.prod(shape[1:]) ** 0.5
        tensors[f"{name}.weight"] = drawn if len(shape) > 1 else np.ones(shape)
    tensors = {f"model.{name}": x.astype(np.float32) for name, x in tensors.items()}
    safetensors.numpy.save_file(tensors, folder / "model.safetensors")
    return folder


@pytest.fixture(scope="session")
def prompt() -> Callable[..., np.ndarray]:
    """``(name, rate) -> samples`` of a bundled recording."""
    return lambda name, rate=8000: audio.read(PROMPTS / f"{name}.flac", rate)


@pytest.fixture(scope="session")
def no_speech() -> dict[str, np.ndarray]:
    """Six seconds of each of some sounds of a telephone line, at 8 kHz."""
    time, hiss = np.arange(48_000) / 8000, np.random.default_rng(0).normal(size=48_000)

    def tone(*frequencies: Any) -> Any:
        return sum(0.12 * np.sin(2 * np.pi * x * time) for x in frequencies)

    pitch = np.repeat([220, 294, 247, 330, 262, 196] * 2, 4000)
    chords = tone(*(pitch * x * y for x in (1, 1.26, 1.5) for y in (1, 2, 3)))
    return {
        "silence": 0 * time,
        "hiss": 0.003 * hiss,
        "hum": tone(50, 150) / 10 + 0.001 * hiss,
        "ringback": tone(440, 480) * (time % 4 < 2),
        "busy": tone(480, 620) * (time % 1 < 0.5),
        "keys": tone(np.where(time < 3, 697, 852), 1336) * (time % 0.35 < 0.15),
        "beep": tone(1000) * (np.abs(time - 3) < 0.25),
        "music": chords * np.exp(-6 * (time % 0.5)) / 2,
    }
