"""Reads chosen arrays of a checkpoint onto the devices of a cluster that need not have saved it."""

import os
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from .. import processes
from .paths import Path, as_path

Shardings = Mapping[Path, jax.sharding.Sharding | None]  # None stands for the host

# Files by which orbax marks the folder of a tree, of a whole checkpoint, and of one that v1 wrote.
_MARK_OF_TREE, _MARK_OF_CHECKPOINT = "_METADATA", "_CHECKPOINT_METADATA"
_MARK_OF_V1 = "orbax.checkpoint"
# The names of a tree that was saved without one: by a `CheckpointManager`, by v1, by its previews.
_USUAL_ITEMS = ("default", "state", "pytree")


class StoredArrays(NamedTuple):
    """A checkpoint, whose leaves go by their whole paths."""

    shapes: dict[Path, tuple[int, ...]]  # see `stored_shape`
    read: Callable[[Shardings], dict[Path, Any]]


def open_checkpoint(checkpoint: Any) -> StoredArrays:
    """Opens a folder that orbax has written, or a tree of arrays."""
    if isinstance(checkpoint, str | os.PathLike):
        return _open_folder(checkpoint)
    leaves = leaves_by_path(checkpoint)

    def read(shardings: Shardings) -> dict[Path, Any]:
        return {
            path: leaves[path] if sharding is None else processes.put(leaves[path], sharding)
            for path, sharding in shardings.items()
        }

    return StoredArrays({path: stored_shape(leaf) for path, leaf in leaves.items()}, read)


def leaves_by_path(tree: Any) -> dict[Path, Any]:
    """Lists the leaves of a tree by all their keys, with those of flax's boxes, as orbax does."""
    return {as_path(keys): leaf for keys, leaf in jax.tree.leaves_with_path(tree)}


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

    folder = epath.Path(name if "://" in os.fspath(name) else os.path.abspath(name))
    folder = _find_tree(folder)
    # In a bucket a file marks a folder as complete. v1 writes it only for the whole checkpoint.
    committed = folder.parent if (folder.parent / _MARK_OF_V1).exists() else folder
    if not orbax.utils.is_checkpoint_finalized(committed):
        raise ValueError(
            f"`checkpoint` is incomplete: Orbax has not finished writing {committed}. Wait for "
            "the save to finish, or restore an earlier step."
        )
    handler = orbax.PyTreeCheckpointHandler()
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
        "checkpoints/1000/state"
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
