"""A plugin of pytest. It has no entry point, so only a suite that names it is changed."""

from collections.abc import Iterator

import jax
import numpy as np
import pytest

from .simulation import simulate_devices

_NODES, _DEVICES_OF_A_NODE = 2, 4


def pytest_configure() -> None:
    """Asks for the devices before a test can start JAX."""
    simulate_devices(_NODES * _DEVICES_OF_A_NODE)


@pytest.fixture(scope="session")
def session_mesh() -> jax.sharding.Mesh:
    """Two nodes of four CPU devices, with the axes "data" and "fsdp", for fixtures of any scope."""
    devices = np.array(jax.devices("cpu")[: _NODES * _DEVICES_OF_A_NODE])
    return jax.sharding.Mesh(devices.reshape(_NODES, -1), ("data", "fsdp"))


@pytest.fixture
def simulated_mesh(session_mesh: jax.sharding.Mesh) -> Iterator[jax.sharding.Mesh]:
    """The same mesh for one test, whose default device is then the CPU."""
    with jax.default_device(session_mesh.devices.flat[0]):
        yield session_mesh
