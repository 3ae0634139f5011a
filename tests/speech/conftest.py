"""What tests of speech share: noise, and a batch of sequences."""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.files import locks
from gossamer.core.models import hub
from gossamer.speech import audio, word_error_rate
from gossamer.speech.corpora.corpus import PROMPTS, prompt_rows
from gossamer.speech.text import normalize

from ..arrays import normal
from .recognizers.parakeet import miniatures as parakeet_miniatures
from .recognizers.whisper import miniatures


@pytest.fixture(scope="session")
def noise() -> Callable[..., np.ndarray]:
    """``(seconds, seed) -> [samples]``: noise of 8 kHz that swells and ebbs."""

    def make(seconds, seed=0):
        generator = np.random.default_rng(seed)
        samples = generator.normal(scale=0.1, size=int(8000 * seconds))
        envelope = np.abs(np.sin(np.arange(len(samples)) / 900))
        return (samples * envelope).astype(np.float32)

    return make


def paddings_of(lengths, num_frames):
    return (np.arange(num_frames)[None] >= np.array(lengths)[:, None]).astype(np.float32)


@pytest.fixture
def batch(key):
    """Inputs [4, 7, 5] of an LSTM, their paddings [4, 7] and their lengths."""
    lengths = [7, 1, 4, 0]
    inputs = normal(key, 4, 7, 5)
    return inputs, jnp.asarray(paddings_of(lengths, 7)), lengths


@pytest.fixture(scope="session")
def whisper_tiny(tmp_path_factory: pytest.TempPathFactory, needs_hub: Any) -> Iterator[str]:
    """Its name, once it is downloaded; the session has a cache of its own for it."""
    name = "openai/whisper-tiny"
    with needs_hub():
        for file in (
            "config.json",
            "generation_config.json",
            "tokenizer.json",
            "model.safetensors",
        ):
            hub.download(name, file)
    with pytest.MonkeyPatch.context() as patch:
        folder = tmp_path_factory.mktemp("whisper")
        patch.setattr(
            "gossamer.speech.recognizers.whisper.quantized_weights.cache_dir", lambda: folder
        )
        yield name


@pytest.fixture(scope="session")
def whisper_first_call(
    whisper_tiny: str, tmp_path_factory: pytest.TempPathFactory
) -> tuple[str, str]:
    """The output and the messages of the command that quantizes whisper-tiny.

    The test process that asks first runs it, and the others copy its four bits into their caches.
    """
    from gossamer.cli.main import main
    from gossamer.speech.recognizers.whisper.quantized_weights import cache_folder

    own = tmp_path_factory.getbasetemp()
    shared = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "whisper-first-call"
    command = ["transcribe", "--model", whisper_tiny, str(PROMPTS / "agent-pass.flac")]
    with locks.one_at_a_time(shared):
        if (shared / "cache").exists():
            shutil.copytree(shared / "cache", cache_folder(), dirs_exist_ok=True)
        else:
            with (
                (shared / "output").open("w") as output,
                (shared / "messages").open("w") as messages,
                contextlib.redirect_stdout(output),
                contextlib.redirect_stderr(messages),
            ):
                assert main(command) == 0
            shutil.copytree(cache_folder(), shared / "cache")
        return (shared / "output").read_text(), (shared / "messages").read_text()


@pytest.fixture(scope="session")
def miniature(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a Whisper with random weights: one layer and head, a token for each byte."""
    return miniatures.write(tmp_path_factory.mktemp("miniature"))


@pytest.fixture(scope="session")
def parakeets(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Path]]:
    """The folders of a "tdt" and an "rnnt" with random weights, and a cache of their own."""
    root = tmp_path_factory.mktemp("parakeets")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "gossamer.speech.recognizers.parakeet.cached.cache_dir", lambda: root / "cache"
        )
        yield {kind: parakeet_miniatures.write(root / kind, kind) for kind in ("tdt", "rnnt")}


@pytest.fixture(scope="session")
def by_transformers() -> dict[str, np.ndarray]:
    """What transformers makes of these; see tools/parakeet_outputs.py."""
    with np.load(Path(__file__).parent / "recognizers/parakeet/transformers.npz") as file:
        return dict(file)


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


@pytest.fixture(scope="session")
def count_word_errors() -> Callable[..., tuple[int, int]]:
    """``(recognizer, number) -> (word errors, words)`` on test prompts of five words or more."""
    long = [row for row in prompt_rows() if row.split == "test" and len(row.text.split()) >= 5]

    def count(recognizer: Any, number: int = 16) -> tuple[int, int]:
        rows, texts = long[:number], []
        for row in rows:
            samples = audio.read(row.path, 8000, start=row.start, end=row.end)
            texts.append(normalize(recognizer.transcribe(samples, 8000).text))
        references = [row.text for row in rows]
        words = sum(len(reference.split()) for reference in references)
        return round(word_error_rate(references, texts).rate * words), words

    return count
