"""Pytest fixtures with simulated devices and tiny speech data; list this in `pytest_plugins`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

from .. import speech
from ..speech import features
from .simulation import simulate_devices

_NODES, _DEVICES_OF_A_NODE = 2, 4
# A batch of bundled telephone prompts. It is stored, since reading audio needs the extra `speech`.
_SPOKEN_DIGITS = Path(__file__).with_name("spoken_digits.npz")
_VOCABULARY_SIZE = 15  # the blank, and the letters of "one" to "eight"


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
    with np.load(_SPOKEN_DIGITS) as arrays:
        return dict(arrays)


@pytest.fixture
def tiny_transducer(speech_batch: dict[str, np.ndarray]) -> tuple[Any, Any]:
    """A `speech.Transducer` with eight cells a layer for `speech_batch`, and random variables."""
    config = speech.TransducerConfig(
        encoder_layers=1, encoder_size=8, embedding_size=8, predictor_size=8, joiner_size=8
    )
    model = speech.Transducer(config, _VOCABULARY_SIZE)

    def initialize(batch: dict[str, Any]) -> Any:
        inputs = features.extract(batch["waveform"])
        return model.init(jax.random.key(0), *inputs, batch["labels"])

    return model, jax.jit(initialize)(speech_batch)
