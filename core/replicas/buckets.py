"""Joins arrays into one vector per dtype, so that they travel as one message.

A message is one collective, and `move` is the function that performs it. A replica is one
data-parallel worker. `across_nodes` is the optimizer wrapper that makes each node, a group of
devices, one replica. Its "inner axes" are the mesh axes within a node, and to "divide" an array is
to shard it over them.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from . import shards, stacks, surroundings
from .surroundings import have_devices

# Elements. Copying as many floats into a vector and back takes less time than starting a message.
_MAX_PACKED_ELEMENTS = 2**14
_MIN_REPEATED_SHAPES = 6  # from which sharing kernels saves compile time; see `split`


def map_once(move: Callable[[jax.Array], jax.Array], tree: Any, axis_name: str) -> Any:
    """Maps an elementwise collective `move` over a pytree, sending each element only once.

    `across_nodes` shards most arrays over a node's devices. Small or oddly shaped arrays stay
    replicated, and every device would send a full copy. They are therefore concatenated into one
    vector, of which each device sends a part.
    """
    axes = shards.inner_axes(axis_name)
    # Unless `across_nodes` spreads each replica over several devices, nothing is sent twice.
    if not axes or not surroundings.are_nodes():
        return jax.tree.map(move, tree)
    leaves, structure = jax.tree.flatten(tree)
    # None hides an array that is sharded by itself from `map_vectors`; it is moved alone below.
    replicated = [None if shards.is_divided_alone(x, axes) else x for x in leaves]
    moved = map_vectors(lambda vector: shards.map_divided(move, vector, axis_name), replicated)
    return structure.unflatten(
        move(x) if result is None else result for x, result in zip(leaves, moved, strict=True)
    )


def map_packed(
    move: Callable[[jax.Array], jax.Array], tree: Any, axis_name: str | None = None
) -> Any:
    """Maps an elementwise collective `move` over a pytree, with one message per dtype.

    Messages have latency, and compilers allow only a few in flight, XLA for TPU five: sent one by
    one, most arrays of a model would leave after the gradient is done. Replicas simulated by
    ``jax.vmap`` send nothing, so their arrays are not packed, which would cost a copy and compile
    time.

    Args:
        move: a function of a vector. Its result may have additional leading axes.
        tree: a pytree of arrays.
        axis_name: the name of the replica axis; None always packs.

    Returns:
        A pytree like `tree`; axes that `move` has added stand first in each array.
    """
    if axis_name is not None and not have_devices(axis_name):
        return jax.tree.map(lambda leaf: _unpack(move(leaf.ravel()), leaf.shape), tree)
    return map_vectors(move, tree)


def map_small_packed(move: Callable[[jax.Array], jax.Array], tree: Any) -> Any:
    """Maps an elementwise collective over a pytree; small or stackable arrays share a message."""
    leaves, structure = jax.tree.flatten(tree)
    groups = stacks.Groups(leaves)  # On accelerators, arrays of equal type are stacked into one.
    arrays = groups.stack(leaves)
    # None hides a large array from `map_vectors`; it gets a message of its own below.
    packed = map_vectors(move, [x if x.size <= _MAX_PACKED_ELEMENTS else None for x in arrays])
    moved = [
        move(x) if result is None else result for x, result in zip(arrays, packed, strict=True)
    ]
    return structure.unflatten(groups.unstack(moved))


def map_vectors(move: Callable[[jax.Array], jax.Array], tree: Any) -> Any:
    """Applies `move` once for each dtype, to all leaves of that dtype joined into one vector."""
    leaves, structure = jax.tree.flatten(tree)
    moved = list(leaves)
    for dtype in dict.fromkeys(leaf.dtype for leaf in leaves):
        group = [i for i, leaf in enumerate(leaves) if leaf.dtype == dtype]
        vector = move(jnp.concatenate([leaves[i].ravel() for i in group]))
        for i, part in zip(group, split(vector, [leaves[i].shape for i in group]), strict=True):
            moved[i] = part
    return structure.unflatten(moved)


def split(vector: jax.Array, shapes: list[tuple[int, ...]]) -> list[jax.Array]:
    """Cuts the last axis of a packed vector into arrays of these shapes."""
    if len(shapes) == 1:
        return [_unpack(vector, shapes[0])]
    sizes = [math.prod(shape) for shape in shapes]
    starts = np.cumsum([0, *sizes[:-1]], dtype=np.int64)

    def at_known_offsets(vector: jax.Array) -> list[jax.Array]:
        return jnp.split(vector, starts[1:], axis=-1)

    # The offsets below have 32 bits, and their branch costs as much as a few kernels.
    num_repeats = len(shapes) - len(set(shapes))
    if sum(sizes) > np.iinfo(np.int32).max or num_repeats < _MIN_REPEATED_SHAPES:
        return list(map(_unpack, at_known_offsets(vector), shapes))
    starts = starts.astype(np.uint32)

    # XLA for CPUs fuses a slice with what follows, and compiles that anew for each offset that it
    # knows. Offsets that come out of a branch are unknown to it, so equal layers share kernels.
    # A vector of zeros may be cut anywhere; the product keeps XLA from dissolving the branch.
    def at_unknown_offsets(vector: jax.Array) -> list[jax.Array]:
        """Splits like `at_known_offsets`, but hides the offsets from XLA behind a `cond`."""
        is_nonzero = (vector != 0).any()  # `vector.any()` would ignore imaginary parts
        vector, offsets = jax.lax.cond(
            is_nonzero, lambda x: (x, list(starts)), lambda x: (x * x, list(0 * starts)), vector
        )
        cut = functools.partial(jax.lax.dynamic_slice_in_dim, vector, axis=vector.ndim - 1)
        return list(map(cut, offsets, sizes))

    parts = jax.lax.platform_dependent(vector, cpu=at_unknown_offsets, default=at_known_offsets)
    return list(map(_unpack, parts, shapes))


def _unpack(vector: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    return vector.reshape(*vector.shape[:-1], *shape)
