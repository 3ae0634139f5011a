"""Divides the replicas of one or several named axes among the devices that exist.

Replicas are numbered in row-major order, and each device holds equally many consecutive ones. So
the first axes span devices, the last ones lie within a device, and at most one axis does both. For
``{"site": 2, "host": 4}``:

    devices   mesh                     on each device
    8         {"site": 2, "host": 4}   one replica
    4         {"site": 2, "host": 2}   two hosts of a site, by `shared_devices`
    2         {"site": 2}              a site's four hosts, by ``jax.vmap``
    1         {}                       all replicas, by two nested ``jax.vmap``
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

import jax

from . import local_axes, shared_devices

Sizes = Mapping[str, int]  # the number of replicas or devices along each axis, in order
_ONE_AXIS_AT_A_TIME = (
    "gossamer: if replicas share a device, `all_gather`, `ppermute` and `psum_scatter` can name "
    "only one axis. If you passed a tuple, apply them to one axis after the other."
)


def choose_mesh_shape(sizes: Sizes, max_devices: int) -> dict[str, int]:
    """Returns the shape of the largest mesh that can share the replicas; empty for one device."""
    mesh_shape = {}
    for axis, size in sizes.items():
        available = max_devices // math.prod(mesh_shape.values())
        mesh_shape[axis] = max(n for n in range(1, min(size, available) + 1) if size % n == 0)
        # If this axis is not spread completely, a later one would separate consecutive replicas.
        if mesh_shape[axis] < size:
            break
    while mesh_shape and list(mesh_shape.values())[-1] == 1:
        mesh_shape.popitem()
    return mesh_shape


def map_on_device(
    function: Callable[..., Any], sizes: Sizes, mesh_shape: Sizes
) -> Callable[..., Any]:
    """Maps a per-replica function over the arrays [replicas on this device, ...] of one device.

    Unless `mesh_shape` is empty, call the result inside a ``jax.shard_map`` over that mesh.
    """
    local_shape: tuple[int, ...] = ()  # the replicas of a device, along each axis that has several
    for axis, size in reversed(list(sizes.items())):
        if axis not in mesh_shape:
            function = local_axes.simulate_learners(function, size, axis)
            local_shape = (size, *local_shape)
        elif mesh_shape[axis] < size:
            function = shared_devices.map_learners(function, size, axis)
            local_shape = (size // mesh_shape[axis], *local_shape)

    def unflatten(array: jax.Array) -> jax.Array:
        return array.reshape(local_shape + array.shape[1:])

    def flatten(array: jax.Array) -> jax.Array:
        return array.reshape(math.prod(local_shape), *array.shape[len(local_shape) :])

    def run(*arguments: Any) -> Any:
        try:
            results = function(*jax.tree.map(unflatten, arguments))
        except AssertionError as error:  # how `jax.vmap` refuses such a collective
            if len(sizes) > 1 and local_shape:
                error.add_note(_ONE_AXIS_AT_A_TIME)
            raise
        return jax.tree.map(flatten, results)

    return function if len(sizes) == len(local_shape) == 1 else run
