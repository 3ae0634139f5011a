"""Lets `measure_traffic` trace a step as if each of its replicas had devices of its own.

Replicas that share a device send each other nothing, so their compiled step does not show their
traffic. `parallelize` and `per_node` therefore note which mesh separate replicas would have.
`measure_traffic` creates that mesh of CPU devices, and traces the step again inside `pretend`,
where both use it instead of their own. That program is compiled, but never run.
"""

import contextlib
import math
from collections.abc import Iterator

import jax
import numpy as np
from jaxlib import xla_client

from ..wire.notes import SeparateMesh
from .local_axes import SEPARATE_MESH


def make_mesh(noted: SeparateMesh) -> jax.sharding.Mesh:
    """Creates a mesh of new CPU devices, whose number, unlike that of JAX's own, is not fixed."""
    client = xla_client.make_cpu_client(num_devices=math.prod(noted.sizes))
    devices = np.reshape(client.devices(), noted.sizes)
    return jax.sharding.Mesh(devices, noted.names, axis_types=noted.axis_types)


@contextlib.contextmanager
def pretend(mesh: jax.sharding.Mesh) -> Iterator[None]:
    """Makes the replicas that are traced in this block lie on `mesh`."""
    with SEPARATE_MESH(mesh), jax.set_mesh(mesh):
        yield


def find_mesh(axis_names: tuple[str, ...]) -> jax.sharding.Mesh | None:
    """Returns the mesh of an enclosing `pretend`, if it has exactly these axes."""
    mesh = SEPARATE_MESH.value
    return mesh if mesh is not None and mesh.axis_names == axis_names else None
