"""Identifies arrays by their pytree paths, in order to match a step's inputs with its outputs.

A path is a tuple of strings. An NNX module, its ``nnx.State`` and its gradient are different pytree
types, but their arrays have the same paths. A container such as a ``TrainState`` only adds a prefix
to the paths.

A box is a wrapper around one array, such as ``nnx.Variable`` or linen's ``Partitioned``.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

import jax
import numpy as np

from . import annotations

Path = tuple[str, ...]
Arrays = dict[Path, jax.Array]


def flatten(tree: Any) -> dict[Path, Any]:
    """Lists the leaves of a tree by their paths, in JAX's order. A box of flax adds no key."""
    nodes = jax.tree.leaves_with_path(tree, is_leaf=annotations.is_box)
    leaves = {}
    for outer, node in nodes:
        for inner, leaf in jax.tree.leaves_with_path(node):
            leaves[as_path((*outer, *inner[1:]))] = leaf  # without the box's own key
    return leaves


def as_path(keys: Iterable[Any]) -> Path:
    """Converts a JAX key path to strings, the same for dictionary keys, attributes and indices."""
    return tuple(jax.tree_util.keystr((key,), simple=True) for key in keys)


def arrays(tree: Any) -> dict[Path, Any]:
    """Lists the arrays of a tree by their paths, without options, functions and other leaves."""
    kinds = jax.Array, np.ndarray
    return {path: leaf for path, leaf in flatten(tree).items() if isinstance(leaf, kinds)}


def replace(tree: Any, changes: Mapping[Path, Any]) -> Any:
    """Returns a copy of a tree with other leaves at some paths."""
    leaves = [changes.get(path, leaf) for path, leaf in flatten(tree).items()]
    return jax.tree.structure(tree).unflatten(leaves)


def starts_with(path: Path, start: Path) -> bool:
    """Returns whether a path lies at or below another."""
    return path[: len(start)] == start


def ends_with(path: Path, end: Path) -> bool:
    """Returns whether the last keys of a path are these."""
    return path[len(path) - len(end) :] == end


def find_counterpart(path: Path, array: Any, candidates: Mapping[Path, Any]) -> Path | None:
    """Returns the longest suffix of `path` that names a candidate of the same shape, or None.

    This matches optimizer state to weights: ("mu", "dense", "kernel") to ("dense", "kernel").
    """
    for start in range(len(path) + 1):
        suffix = path[start:]
        if suffix in candidates and candidates[suffix].shape == array.shape:
            return suffix
    return None


def show(path: Path) -> str:
    """Returns a path as messages print it."""
    return "/".join(path)


def show_all(paths: Iterable[Path]) -> str:
    """Joins paths for a message, with ``*`` for layer numbers so that similar paths appear once.

    ``state/mu/layer_0/bias`` and ``state/mu/layer_1/bias`` give ``state/mu/layer_*/bias``. The
    first two keys and the last one keep their numbers, and so does a path that is like no other.
    """
    paths_by_pattern: dict[Path, list[Path]] = {}
    for path in paths:
        head, rest = path[:2], path[2:]
        middle = [re.sub(r"\d+", "*", key) for key in rest[:-1]]
        pattern = *head, *middle, *rest[-1:]
        paths_by_pattern.setdefault(pattern, []).append(path)
    shown = [pattern if len(group) > 1 else group[0] for pattern, group in paths_by_pattern.items()]
    return ", ".join(map(show, shown))
