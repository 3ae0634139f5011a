"""Separates a pytree's arrays, which are traced, from static leaves such as flags and functions."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

_ARRAYS = jax.Array, np.ndarray, np.generic, jax.ShapeDtypeStruct


def is_array(value: Any) -> bool:
    """Tells whether a value is an array of JAX or NumPy, or the shape of one."""
    return isinstance(value, _ARRAYS)


def is_key(value: Any) -> bool:
    """Tells whether a value is an array of random keys."""
    return is_array(value) and jnp.issubdtype(value.dtype, jax.dtypes.prng_key)


def split_static(
    tree: Any, is_weight: Callable[[Any], bool] = lambda node: False
) -> tuple[Any, Callable[[Any], Any]]:
    """Returns the tree with None for all but its arrays, and a function that puts the rest back.

    ``(x, "relu")`` gives ``(x, None)``, which JAX can trace, and a function that turns
    ``(y, None)`` into ``(y, "relu")``. Nodes for which `is_weight` holds count as arrays.
    """
    leaves, structure = jax.tree.flatten(tree, is_weight)
    are_arrays = [is_array(leaf) or is_weight(leaf) for leaf in leaves]
    if all(are_arrays):
        return tree, lambda arrays: arrays
    pairs = [*zip(leaves, are_arrays, strict=True)]
    # Without the arrays, so that `combine` does not keep them alive.
    static = [(None if is_traced else leaf, is_traced) for leaf, is_traced in pairs]

    def combine(arrays: Any) -> Any:
        given = iter(jax.tree.leaves(arrays, is_weight))
        return structure.unflatten(next(given) if is_traced else leaf for leaf, is_traced in static)

    only_arrays = structure.unflatten(leaf if is_traced else None for leaf, is_traced in pairs)
    return only_arrays, combine
