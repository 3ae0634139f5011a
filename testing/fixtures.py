"""Pytest fixtures with simulated devices and tiny speech data; list this in `pytest_plugins`."""

import functools
import importlib.resources
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
import pytest

from .. import speech
from .simulation import simulate_devices

_NODES, _DEVICES_OF_A_NODE = 2, 4
_DIGITS = "12345678"  # one for each device
_SAMPLE_RATE = 8000  # Hz


def pytest_configure() -> None:
    """Requests the simulated devices before any test initializes JAX."""
    simulate_devices(_NODES * _DEVICES_OF_A_NODE)


@pytest.fixture(scope="session")
def session_mesh() -> jax.sharding.Mesh:
    """A session-scoped mesh of 2 x 4 CPU devices, with the axes "data" and "fsdp"."""
    devices = np.array(jax.devices("cpu")[: _NODES * _DEVICES_OF_A_NODE])
    return jax.sharding.Mesh(devices.reshape(_NODES, -1), ("data", "fsdp"))


@pytest.fixture
def simulated_mesh(session_mesh: jax.sharding.Mesh) -> Iterator[jax.sharding.Mesh]:
    """The `session_mesh`, with the CPU as the default device during the test."""
    with jax.default_device(session_mesh.devices.flat[0]):
        yield session_mesh


@pytest.fixture
def speech_batch() -> dict[str, np.ndarray]:
    """Eight spoken digits at 8 kHz, padded as `speech.batches` does, without a device axis."""
    return next(
        speech.batches(_open_digits(), batch_size=len(_DIGITS), num_buckets=1, shuffle=False)
    )


@pytest.fixture
def tiny_transducer(speech_batch: dict[str, np.ndarray]) -> tuple[Any, Any]:
    """A `speech.Transducer` with eight cells a layer for `speech_batch`, and random variables."""
    config = speech.TransducerConfig(
        encoder_layers=1, encoder_size=8, embedding_size=8, predictor_size=8, joiner_size=8
    )
    model = speech.Transducer(config, len(_open_digits().vocabulary))

    def initialize(batch: dict[str, Any]) -> Any:
        inputs = speech.features.extract(batch["waveform"])
        return model.init(jax.random.key(0), *inputs, batch["labels"])

    return model, jax.jit(initialize)(speech_batch)


@functools.cache
def _open_digits() -> "speech.Corpus":
    """Reads some of the bundled telephone prompts, and writes nothing to the cache folder."""
    folder = importlib.resources.files(speech) / "prompts/digits"
    examples = [
        {"speech": speech.audio.read(f"{folder}/{digit}.flac", _SAMPLE_RATE), "text": digit}
        for digit in _DIGITS
    ]
    return speech.open_data({"train": examples}, source_rate=_SAMPLE_RATE)
