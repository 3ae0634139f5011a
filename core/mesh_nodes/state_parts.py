"""Splits a training state into device arrays and host values for saving, and reassembles it.

A state has three kinds of leaves:

    device arrays   Orbax stores them, and each process writes its shards.
    host values     `runs.host_values` stores them separately for each process. They include Python
                    values, NumPy values, and process-local JAX arrays in a multi-process run.
    functions       They are not stored, and are restored from the template.

The template is the initial state that the user passes for restoring. If a subtree of the template
is plain Python data, such as ``[]`` or ``{"epoch": 0}``, the corresponding subtree of every later
state is saved as a single host value, so lists and dicts may grow during training. Orbax also
receives the first process's numbers and NumPy arrays, so that Orbax alone can restore an ordinary
state.
"""

import collections
import functools
import inspect
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from .. import processes
from ..jax_tools import annotations, global_arrays, paths
from ..jax_tools.paths import Path
from ..runs import host_values
from ..runs.orbax_access import can_store
from .stored_arrays import is_random_key

PlainNodes = dict[Path, Any]  # the tree structure of each subtree of plain data in a template


class Parts(NamedTuple):
    """A state, ready to be written."""

    tree: Any  # the state for orbax, with None in place of what orbax does not get
    values: dict[Path, host_values.Encoded]
    stored_by_orbax: set[Path]  # the values that are NumPy arrays in `tree`
    arrays: dict[str, Any]  # the leaves by name, to look for divergence


def is_function(leaf: Any) -> bool:
    """Returns whether a leaf is code, such as an activation function, and so has no state."""
    kinds = functools.partial, np.ufunc, jnp.ufunc, np.dtype, type
    is_wrapper = callable(leaf) and inspect.isroutine(getattr(leaf, "__wrapped__", None))
    return inspect.isroutine(leaf) or isinstance(leaf, kinds) or is_wrapper


def name_leaves(tree: Any) -> dict[str, Any]:
    """Lists the leaves of a tree by the names that `Parts.arrays` has."""
    return {paths.show(path): leaf for path, leaf in flatten(tree)[0].items()}


def check(tree: Any, argument: str) -> None:
    """Raises unless all of a tree, which the user has passed as `argument`, can be saved."""
    if jax.tree_util.all_leaves([tree]):
        raise TypeError(f"`{argument}` must be a tuple, dict or other pytree, got a single leaf.")
    names = set()
    # JAX would warn about an iterator, the most likely mistake, before the error below.
    for keys, leaf in jax.tree.leaves_with_path(tree, lambda node: isinstance(node, Iterator)):
        path = paths.as_path(keys)
        is_placeholder = leaf is ... or isinstance(leaf, jax.ShapeDtypeStruct)
        if isinstance(leaf, jax.Array) and not can_save(leaf):
            raise TypeError(
                f"`{argument}` has an array of type {leaf.dtype} at `{paths.show(path)}`, which "
                "orbax cannot save from several processes. Convert it to a wider type."
            )
        if not can_save(leaf) and not (is_placeholder and argument == "template"):
            raise TypeError(
                f"`{argument}` has a value of type {type(leaf).__name__} at `{paths.show(path)}`, "
                "which cannot be saved. Replace it by its state as arrays, numbers, strings, "
                "bytes, lists or dicts, such as `iterator.get_state()` or `nnx.state(model)`."
            )
        if ".".join(path) in names:  # orbax would store both under one name
            raise ValueError(f"`{argument}` has two leaves named {'.'.join(path)}; rename one.")
        names.add(".".join(path))


def can_save(leaf: Any) -> bool:
    """Returns whether a leaf is of a kind that a checkpoint can hold, or need not hold."""
    is_for_orbax = isinstance(leaf, jax.Array) and can_store(leaf.dtype)
    return is_for_orbax or is_function(leaf) or host_values.can_encode(_as_numpy(leaf))


def find_plain_nodes(template: Any) -> PlainNodes:
    """Finds the largest subtrees below the root that hold no array, except for scalars in lists."""

    def is_plain_node(keys: Any, node: Any) -> bool:
        return bool(keys) and _is_plain(node)

    nodes = jax.tree.leaves_with_path(template, is_plain_node, is_leaf_takes_path=True)
    return {paths.as_path(keys): jax.tree.structure(x) for keys, x in nodes if _is_plain(x)}


def split(state: Any, plain_nodes: PlainNodes) -> Parts:
    """Splits a state whose NumPy arrays nobody changes any more."""
    nodes, structure = flatten(state, plain_nodes, only_encodable=True)
    for_orbax, values, stored_by_orbax = dict.fromkeys(nodes), {}, set()
    for path, node in nodes.items():
        if is_function(node):
            continue
        if _is_on_devices_of_run(node) and (path not in plain_nodes or node.ndim):
            for_orbax[path] = node
            if path not in plain_nodes or not host_values.can_encode(node):
                continue
        node = _as_numpy(node)
        is_as_in_template = path not in plain_nodes or plain_nodes[path] == jax.tree.structure(node)
        if is_as_in_template and for_orbax[path] is None:
            for_orbax[path] = jax.tree.map(_copy_for_orbax, node)
        if isinstance(node, np.ndarray) and for_orbax[path] is not None and path not in plain_nodes:
            stored_by_orbax.add(path)
        if not is_as_in_template or jax.tree.leaves(node):  # An unchanged None needs no entry.
            values[path] = host_values.encode(node)
    arrays = {paths.show(path): node for path, node in nodes.items()}
    return Parts(structure.unflatten(for_orbax.values()), values, stored_by_orbax, arrays)


def flatten(
    tree: Any, whole: Collection[Path] = (), only_encodable: bool = False
) -> tuple[dict[Path, Any], Any]:
    """Lists the leaves of a tree by their paths; a subtree at a path in `whole` counts as one."""
    depths = set(map(len, whole))  # Most nodes are ruled out without spelling their paths.

    def is_whole(keys: Any, node: Any) -> bool:
        is_named = len(keys) in depths and paths.as_path(keys) in whole
        return is_named and (not only_encodable or host_values.can_encode(node))

    nodes, structure = jax.tree.flatten_with_path(tree, is_whole, is_leaf_takes_path=True)
    return {paths.as_path(keys): node for keys, node in nodes}, structure


def fit_to_template(value: Any, like: Any, path: Path) -> Any:
    """Gives a host value the types and the placement that the template has there."""
    is_array = hasattr(value, "shape") and hasattr(value, "dtype")
    if like is ...:
        return like
    if isinstance(like, jax.Array | jax.ShapeDtypeStruct | np.ndarray | np.generic):
        return _fit_array(value, like, path)
    if isinstance(like, int | float | complex) and is_array and not value.shape:
        return value.item()  # such as the step of flax's `TrainState`
    if isinstance(like, dict) and isinstance(value, dict):
        fitted = like.copy()  # for the factory of a `defaultdict`
        fitted.clear()
        for key, item in value.items():
            fitted[key] = fit_to_template(item, like.get(key), (*path, str(key)))
        return fitted
    if type(like) in (list, tuple) and type(value) in (list, tuple):
        return _fit_sequence(value, like, path)
    return value


def choose_dtype(stored: Any, like: Any) -> Any:
    """Returns the template's dtype, unless that would truncate floats, as in ``best = 0``."""
    stored_dtype = stored.dtype if hasattr(stored, "dtype") else jnp.result_type(stored)
    is_float = jnp.issubdtype(stored_dtype, jnp.inexact)
    return stored_dtype if is_float and not jnp.issubdtype(like.dtype, jnp.inexact) else like.dtype


def share_variables(restored: Any, template: Any) -> Any:
    """Ties the NNX variables that are one object in the template; a pytree has a copy of each."""
    places = collections.defaultdict(list)
    for keys, node in jax.tree.leaves_with_path(template, annotations.is_variable):
        if annotations.is_variable(node):
            places[id(node)].append(paths.as_path(keys))
    sources = {path: first for first, *others in places.values() for path in others}
    if not sources:
        return restored
    nodes, structure = flatten(restored, {*sources, *sources.values()})
    return structure.unflatten(nodes[sources.get(path, path)] for path in nodes)


def _fit_sequence(items: Any, like: Any, path: Path) -> Any:
    # The template's items say nothing about a list that has grown.
    likes = like if len(like) == len(items) else [None] * len(items)
    return type(like)(
        fit_to_template(item, likes[index], (*path, str(index))) for index, item in enumerate(items)
    )


def _fit_array(value: Any, like: Any, path: Path) -> Any:
    if is_random_key(like) and not is_random_key(value):
        value = jax.random.wrap_key_data(value, dtype=like.dtype)
    if np.shape(value) != like.shape:
        raise ValueError(
            f"`template` must have the same array shapes as the checkpoint, but {paths.show(path)} "
            f"has shape {like.shape} in the template and {np.shape(value)} in the checkpoint. "
            "Use the same model as in the saved run, and a list for data that grow."
        )
    if isinstance(like, np.ndarray | np.generic):
        # The width of a string type is no part of the model.
        return np.asarray(value, None if like.dtype.kind in "SU" else choose_dtype(value, like))
    array = value if is_random_key(value) else jnp.asarray(value, choose_dtype(value, like))
    # An uncommitted array must stay so, or it could not be combined with sharded ones.
    if like.sharding is None or not getattr(like, "committed", True):
        return array
    return global_arrays.put(array, like.sharding)


def _is_plain(node: Any) -> bool:
    if type(node) in host_values.DICTS:
        return all(map(_is_plain, node.values()))
    if type(node) is list:  # A history may start with the loss of the initial weights.
        return all(_is_plain(item) or getattr(item, "shape", None) == () for item in node)
    if type(node) is tuple:
        return all(map(_is_plain, node))
    return node is ... or (isinstance(node, host_values.SCALARS) and not hasattr(node, "dtype"))


def _is_on_devices_of_run(node: Any) -> bool:
    """Whether a node is a JAX array that all processes have in common, and that orbax accepts."""
    if not isinstance(node, jax.Array) or not node.size or not can_store(node.dtype):
        return False
    return not (processes.are_several() and node.is_fully_addressable)


def _as_numpy(leaf: Any) -> Any:
    """Converts the array of another library, as orbax does."""
    is_foreign = hasattr(leaf, "__array__") and not isinstance(leaf, jax.Array | np.generic)
    return np.asarray(leaf) if is_foreign else leaf


def _copy_for_orbax(leaf: Any) -> Any:
    """Returns a leaf of a host value if orbax can store it, and else None."""
    if isinstance(leaf, jax.Array | np.ndarray | np.generic) and not can_store(leaf.dtype):
        return None
    if isinstance(leaf, jax.Array):
        is_counter = not leaf.ndim and not is_random_key(leaf)
        return np.asarray(leaf) if is_counter else None
    if isinstance(leaf, np.ndarray | np.number):
        is_numeric = leaf.dtype == bool or jnp.issubdtype(leaf.dtype, jnp.number)
        return leaf if is_numeric and leaf.size and leaf.dtype.isnative else None
    fits_int64 = isinstance(leaf, int) and -(2**63) <= leaf < 2**63
    return leaf if fits_int64 or isinstance(leaf, float) else None
