"""Joins arrays into one vector per dtype, so that they travel as one message.

A message is one collective, and `move` is the function that performs it.
"""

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
        indices = [index for index, leaf in enumerate(leaves) if leaf.dtype == dtype]
        vector = jnp.concatenate([leaves[index].ravel() for index in indices])
        shapes = [leaves[index].shape for index in indices]
        for index, part in zip(indices, split(move(vector), shapes), strict=True):
            moved[index] = part
    return structure.unflatten(moved)


def split(vector: jax.Array, shapes: list[tuple[int, ...]]) -> list[jax.Array]:
    """Cuts the last axis of a packed vector into arrays of these shapes.

    A vector [n, 10] and the shapes (2, 3) and (4,) give arrays [n, 2, 3] and [n, 4].

    XLA for CPUs fuses each slice with the code that reads it, and compiles that code anew for each
    constant offset. So if many shapes repeat, the offsets are hidden from XLA, and equal layers
    share their compiled kernels.
    """
    if len(shapes) == 1:
        return [_unpack(vector, shapes[0])]
    sizes = [math.prod(shape) for shape in shapes]
    starts = np.cumsum([0, *sizes[:-1]], dtype=np.int64)

    def at_known_offsets(vector: jax.Array) -> list[jax.Array]:
        return jnp.split(vector, starts[1:], axis=-1)

    # Hidden offsets are 32-bit integers, and hiding them pays only if enough shapes repeat.
    num_repeats = len(shapes) - len(set(shapes))
    if sum(sizes) > np.iinfo(np.int32).max or num_repeats < _MIN_REPEATED_SHAPES:
        return list(map(_unpack, at_known_offsets(vector), shapes))
    starts = starts.astype(np.uint32)

    def at_unknown_offsets(vector: jax.Array) -> list[jax.Array]:
        """Splits at offsets that come out of a `cond`, which XLA cannot fold into constants."""

        def with_true_offsets(vector: jax.Array) -> tuple[jax.Array, list[Any]]:
            return vector, list(starts)

        def with_zero_offsets(zeros: jax.Array) -> tuple[jax.Array, list[Any]]:
            # A vector of zeros gives the same slices at any offset. Squaring it changes nothing
            # either, but keeps XLA from simplifying the `cond` away.
            return zeros * zeros, list(0 * starts)

        is_nonzero = (vector != 0).any()  # `vector.any()` would ignore imaginary parts
        vector, offsets = jax.lax.cond(is_nonzero, with_true_offsets, with_zero_offsets, vector)
        return [
            jax.lax.dynamic_slice_in_dim(vector, offset, size, axis=vector.ndim - 1)
            for offset, size in zip(offsets, sizes, strict=True)
        ]

    parts = jax.lax.platform_dependent(vector, cpu=at_unknown_offsets, default=at_known_offsets)
    return list(map(_unpack, parts, shapes))


def _unpack(vector: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    return vector.reshape(*vector.shape[:-1], *shape)
