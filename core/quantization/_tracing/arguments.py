"""Parts the arrays of a tree, which are traced, from its flags, names and functions."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np

_ARRAYS = jax.Array, np.ndarray, np.generic, jax.ShapeDtypeStruct


def split_static(
    tree: Any, is_weight: Callable[[Any], bool] = lambda node: False
) -> tuple[Any, Callable[[Any], Any]]:
    """Returns the tree with None for all but its arrays, and a function that puts the rest back.

    Nodes for which `is_weight` holds count as arrays.
    """
    leaves, structure = jax.tree.flatten(tree, is_weight)
    are_arrays = [isinstance(leaf, _ARRAYS) or is_weight(leaf) for leaf in leaves]
    if all(are_arrays):
        return tree, lambda arrays: arrays
    pairs = [*zip(leaves, are_arrays, strict=True)]
    # Without the arrays, so that `combine` does not keep them alive.
    static = [(None if is_array else leaf, is_array) for leaf, is_array in pairs]

    def combine(arrays: Any) -> Any:
        given = iter(jax.tree.leaves(arrays, is_weight))
        return structure.unflatten(next(given) if is_array else x for x, is_array in static)

    return structure.unflatten(x if is_array else None for x, is_array in pairs), combine
