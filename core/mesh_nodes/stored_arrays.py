"""Reads selected arrays from an Orbax checkpoint, or from an in-memory pytree, onto devices.

The devices and shardings need not match the cluster that saved the checkpoint.
"""

import json
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ..jax_tools import global_arrays
from ..jax_tools.paths import Path, as_path
from ..runs.checkpoint_folder import is_in_bucket, locate
from ..runs.orbax_access import for_orbax

Shapes = dict[Path, tuple[int, ...]]
Shardings = Mapping[Path, jax.sharding.Sharding | None]  # None stands for the host

# Files by which orbax marks the folder of a tree, of a whole checkpoint, and of one that v1 wrote.
_MARK_OF_TREE, _MARK_OF_CHECKPOINT = "_METADATA", "_CHECKPOINT_METADATA"
_MARK_OF_V1 = "orbax.checkpoint"
# The names of a tree that was saved without one: by a `CheckpointManager`, by v1, by its previews.
_USUAL_ITEMS = ("default", "state", "pytree")
_DICT_KEY = 2  # the `key_type` of a name in the metadata of a tree; that of an index is 1


class StoredArrays(NamedTuple):
    """A checkpoint, whose leaves go by their whole paths."""

    shapes: Shapes  # see `stored_shape`
    read: Callable[[Shardings], dict[Path, Any]]


def open_checkpoint(checkpoint: Any) -> StoredArrays:
    """Opens a folder that orbax has written, or a tree of arrays."""
    if isinstance(checkpoint, str | os.PathLike):
        return _open_folder(checkpoint)
    leaves = leaves_by_path(checkpoint)

    def read(shardings: Shardings) -> dict[Path, Any]:
        return {
            path: leaves[path] if sharding is None else global_arrays.put(leaves[path], sharding)
            for path, sharding in shardings.items()
        }

    return StoredArrays({path: stored_shape(leaf) for path, leaf in leaves.items()}, read)


def is_complete(folder: Any) -> bool:
    """Returns whether orbax has finished writing a checkpoint into a folder."""
    from etils import epath
    from orbax import checkpoint as orbax

    marks = _MARK_OF_CHECKPOINT, _MARK_OF_TREE, *(f"{x}/{_MARK_OF_TREE}" for x in _USUAL_ITEMS)
    if not folder.is_dir() or not any((folder / mark).exists() for mark in marks):
        return False
    return orbax.utils.is_checkpoint_finalized(epath.Path(folder))


def leaves_by_path(tree: Any) -> dict[Path, Any]:
    """Lists the leaves of a tree by all their keys, with those of flax's boxes, as orbax does."""
    return {as_path(keys): leaf for keys, leaf in jax.tree.leaves_with_path(tree)}


def as_nested_dicts(leaves: Mapping[Path, Any]) -> dict[str, Any]:
    """Returns a tree of dicts in which the leaves have these paths."""
    tree: dict[str, Any] = {}
    for path, leaf in leaves.items():
        parent = tree
        for key in path[:-1]:
            parent = parent.setdefault(key, {})
        parent[path[-1]] = leaf
    return tree


def mixes_key_kinds(key_paths: Iterable[list[tuple[Any, bool]]]) -> bool:
    """Returns whether a node has both indices and names, as ``nnx.List`` has.

    orbax writes such a tree, but cannot read it. Each key comes with whether it is an index.
    """
    kinds: dict[tuple[Any, ...], bool] = {}
    for keys in key_paths:
        for depth, (_, is_index) in enumerate(keys):
            if kinds.setdefault(tuple(keys[:depth]), is_index) != is_index:
                return True
    return False


def is_random_key(leaf: Any) -> bool:
    """Returns whether a leaf has the type that ``jax.random.key`` gives."""
    is_of_jax = isinstance(leaf, jax.Array | jax.ShapeDtypeStruct)
    return is_of_jax and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def stored_shape(leaf: Any) -> tuple[int, ...]:
    """Returns the shape of a leaf on disk, where a random key is its integers."""
    if is_random_key(leaf):
        leaf = jax.eval_shape(jax.random.key_data, jax.ShapeDtypeStruct(leaf.shape, leaf.dtype))
    return tuple(getattr(leaf, "shape", None) or ())


def _open_folder(name: str | os.PathLike[str]) -> StoredArrays:
    from etils import epath  # the paths of orbax, which may lead into a bucket
    from orbax import checkpoint as orbax  # Imported here because it takes long.

    given = locate(name)
    folder = _find_tree(epath.Path(for_orbax(given) if given.exists() else given))
    # In a bucket a file marks a folder as complete. v1 writes it only for the whole checkpoint.
    committed = folder.parent if (folder.parent / _MARK_OF_V1).exists() else folder
    if not orbax.utils.is_checkpoint_finalized(committed):
        raise ValueError(
            f"`checkpoint` is incomplete: Orbax has not finished writing {committed}. Wait for "
            "the save to finish, or restore an earlier step."
        )
    handler = orbax.PyTreeCheckpointHandler()
    if view := _view_with_dict_keys(folder):
        weakref.finalize(handler, shutil.rmtree, view)  # which removes links, not their targets
        folder = epath.Path(view)
    tree = handler.metadata(folder).tree
    leaves, structure = leaves_by_path(tree), jax.tree.structure(tree)

    def read(shardings: Shardings) -> dict[Path, Any]:
        def how_to_read(path: Path) -> Any:
            if shardings.get(path) is not None:
                return orbax.ArrayRestoreArgs(restore_type=jax.Array, sharding=shardings[path])
            is_array = path in shardings and hasattr(leaves[path], "shape")  # and not a string
            return orbax.RestoreArgs(restore_type=np.ndarray if is_array else None)

        wanted = [leaf if path in shardings else orbax.PLACEHOLDER for path, leaf in leaves.items()]
        arguments = orbax.args.PyTreeRestore(
            structure.unflatten(wanted), structure.unflatten(map(how_to_read, leaves))
        )
        restored = leaves_by_path(handler.restore(folder, args=arguments))
        return {path: restored[path] for path in shardings}

    return StoredArrays({path: stored_shape(leaf) for path, leaf in leaves.items()}, read)


def _view_with_dict_keys(folder: Any) -> str | None:
    """Makes a tree with mixed keys readable, in a temporary folder of links; None for any other."""
    metadata = json.loads((folder / _MARK_OF_TREE).read_text())
    key_paths = [entry["key_metadata"] for entry in metadata["tree_metadata"].values()]
    if not mixes_key_kinds(
        [(x["key"], x["key_type"] != _DICT_KEY) for x in xs] for xs in key_paths
    ):
        return None
    if is_in_bucket(folder):
        raise TypeError(
            f"{folder} has an `nnx.List` in a form that can be read only from a disk; copy the "
            "checkpoint folder there, and resume from the copy."
        )
    for keys in key_paths:
        for key in keys:
            key["key_type"] = _DICT_KEY
    view = locate(tempfile.mkdtemp(prefix="gossamer-"))
    for entry in folder.iterdir():
        if entry.name != _MARK_OF_TREE:
            (view / entry.name).symlink_to(entry)
    (view / _MARK_OF_TREE).write_text(json.dumps(metadata))
    return os.fspath(view)


def _find_tree(folder: Any) -> Any:
    """Returns the folder of a tree: the given one, or its item of a usual name, or its only one."""
    for candidate in (folder, *(folder / item for item in _USUAL_ITEMS)):
        if (candidate / _MARK_OF_TREE).exists():
            return candidate
    items = folder.iterdir() if (folder / _MARK_OF_CHECKPOINT).exists() else ()
    trees = sorted(item.name for item in items if (item / _MARK_OF_TREE).exists())
    if len(trees) == 1:
        return folder / trees[0]
    remedy = (
        "for a `CheckpointManager`, the path must also name the step and the item (if any), as in "
        "checkpoints/1000/state, and for a `Checkpointer` the step, as in checkpoints/1000"
    )
    if trees:
        remedy = (
            f"the path must also name one of its items {', '.join(trees)}, as in "
            f"{folder / trees[0]}"
        )
    raise FileNotFoundError(
        f"`checkpoint` must be a directory containing a pytree saved by Orbax, got {folder}; "
        f"{remedy}."
    )
