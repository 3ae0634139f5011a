"""Pytest fixtures with simulated devices. List this module in `pytest_plugins` to use them."""

from collections.abc import Iterator

import jax
import numpy as np
import pytest

from .simulation import simulate_devices

_NODES, _DEVICES_OF_A_NODE = 2, 4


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
