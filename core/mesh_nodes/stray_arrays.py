"""Replicates counters and other small optimizer state arrays on the mesh, to avoid recompiling.

An optimizer's ``init`` creates these arrays on a single device, but the first training step returns
them on the mesh, with shardings that the compiler chooses. The second step would then have
different input shardings, and would be compiled again. This module replicates the arrays in
``init``, and keeps them replicated in every update.
"""

from collections.abc import Collection
from typing import Any

import jax
from jax.core import Tracer

from ..jax_tools import annotations, global_arrays, paths
from ..replicas.node_mark import is_per_node


def find(state: Any, params: Any, mesh: jax.sharding.Mesh) -> set[int]:
    """Returns the positions of those leaves of a state for which nobody has chosen a sharding.

    There are none unless the weights are on the mesh. An array of a weight's shape follows it.
    """
    weights = jax.tree.leaves(params)
    if not all(_is_concrete(x) and getattr(x.sharding, "mesh", None) == mesh for x in weights):
        return set()
    shapes = {x.shape for x in weights if x.ndim}

    def is_stray(array: Any) -> bool:
        return _is_concrete(array) and array.is_fully_replicated and array.shape not in shapes

    flags = [
        is_stray(array) and not any(annotations.names_of(node))
        for node in jax.tree.leaves(state, is_leaf=annotations.is_box)
        for array in jax.tree.leaves(node)
    ]
    own = [is_per_node(path) for path in paths.flatten(state)]
    return {position for position, flag in enumerate(flags) if flag and not own[position]}


def replicate(state: Any, positions: Collection[int], mesh: jax.sharding.Mesh) -> Any:
    """Gives all devices the leaves at some positions, in a new state or in a traced step."""
    everywhere = jax.NamedSharding(mesh, jax.P())
    arrays, structure = jax.tree.flatten(state)
    for position in positions:
        if _is_concrete(arrays[position]):
            arrays[position] = global_arrays.put(arrays[position], everywhere)
        elif arrays[position].ndim and not mesh.explicit_axes:  # which keep an array's type anyway
            arrays[position] = jax.lax.with_sharding_constraint(arrays[position], everywhere)
    return structure.unflatten(arrays)


def _is_concrete(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and not isinstance(leaf, Tracer)
