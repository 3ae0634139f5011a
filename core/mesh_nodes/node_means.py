"""Averages an array over the nodes, so that each element leaves a node only once.

If an array is replicated on a node's devices, the compiler lets each device all-reduce its whole
copy. Here each device averages a part, and the devices join the parts over their fast links.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ..jax_tools import annotations
from ..replicas import shards
from .partitioning.conversions import mean_of_nodes


class Layout(NamedTuple):
    """Where an array [nodes, ...] lies."""

    mesh: jax.sharding.AbstractMesh
    axis_name: str  # the inter-node axis, over which the first dimension is sharded
    inside: jax.P | None  # how the other dimensions are sharded within a node; None if unknown


def find_layout(
    stacked: Any, sharding: jax.NamedSharding | None, axis_name: str | None
) -> Layout | None:
    """Returns an array's layout, or None if its rows are not on different nodes.

    Args:
        stacked: an array [nodes, ...].
        sharding: its sharding, if that is known.
        axis_name: the inter-node axis, if that is known; it is needed only without a sharding.
    """
    typed = jax.typeof(stacked).sharding
    if typed.mesh.explicit_axes:
        sharding = typed
    if sharding is None:
        mesh, inside = typed.mesh, None
    else:
        mesh, inside = sharding.mesh.abstract_mesh, jax.P(*sharding.spec[1:])
        first_axes = annotations.as_axes(sharding.spec[0]) if sharding.spec else ()
        axis_name = first_axes[0] if len(first_axes) == 1 else None
    if axis_name is None or mesh.manual_axes or mesh.shape.get(axis_name) != len(stacked):
        return None
    return Layout(mesh, axis_name, inside)


def average(stacked: jax.Array, layout: Layout | None) -> jax.Array:
    """Returns the mean of [nodes, ...], of float32 or wider, over its first dimension."""
    if layout is None or len(stacked) == 1:
        return mean_of_nodes(stacked)
    mesh, axis_name, inside = layout
    sizes = {axis: size for axis, size in mesh.shape.items() if axis != axis_name and size > 1}
    if not _list_copying_axes(inside or jax.P(), sizes):
        return mean_of_nodes(stacked)
    if inside is None:  # A wrong guess costs messages within a node, but none between nodes.
        inside = shards.complete(jax.P(), stacked.shape[1:], sizes)
    copying_axes = _list_copying_axes(inside, sizes)
    num_copies = math.prod(sizes[axis] for axis in copying_axes)

    def on_device(shard: jax.Array) -> jax.Array:
        """Takes this device's shard [1, ...], which `num_copies` devices of the node hold."""
        if not copying_axes:
            return jax.lax.pmean(shard[0], axis_name)
        parts = jnp.pad(shard.ravel(), (0, -shard.size % num_copies)).reshape(num_copies, -1)
        own_mean = jax.lax.pmean(parts[jax.lax.axis_index(copying_axes)], axis_name)
        means = jax.lax.all_gather(own_mean, copying_axes, tiled=True)
        return means[: shard.size].reshape(shard.shape[1:])

    by_node = jax.P(axis_name, *inside)
    with jax.sharding.use_abstract_mesh(mesh):
        mapped = jax.shard_map(
            on_device, mesh=mesh, in_specs=by_node, out_specs=inside, check_vma=False
        )
        return mapped(stacked)


def _list_copying_axes(spec: jax.P, sizes: dict[str, int]) -> tuple[str, ...]:
    """Returns the axes of a node along which the devices hold the same shard."""
    used = {axis for entry in spec for axis in annotations.as_axes(entry)}
    return tuple(axis for axis in sizes if axis not in used)
