"""Weights that enter a `jax.shard_map`, in whose body a device sees its own shard of them.

The codes of a stack that is split along its first axis, as experts are, are split alike. Of any
other weight each device gets all codes, and a view of its shard.
"""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from ...kernels.matmul.layout import PackedCodes
from .operands import WeightView
from .sharding import is_stack
from .stored import Stored
from .views import View


def view_shard(view: View, spec: PartitionSpec, mesh: Any = None) -> View | None:
    """Returns this device's part of a view; or, outside of a `mesh`, that of its first device."""
    for axis, entry in enumerate(spec):
        if not (names := tuple(jax.tree.leaves(entry))):
            continue
        shards = jax.lax.axis_size(names) if mesh is None else _count_shards(names, mesh)
        if shards == 1:
            continue
        position = jax.lax.axis_index(names) if mesh is None else jnp.zeros((), int)
        before, size, after = view.shape[:axis], view.shape[axis] // shards, view.shape[axis + 1 :]
        split = view.reshape((*before, shards, size, *after))
        picked = split and split.pick({axis: position}, (*before, 1, size, *after), names)
        if (shard := picked and picked.reshape((*before, size, *after))) is None:
            return None
        view = shard
    return view


def splits_stack(weight: WeightView, stored: Stored, spec: PartitionSpec, mesh: Any) -> bool:
    """Tells whether all arrays of a stored weight can be split along their first axis."""
    assert stored.layout is not None
    first, *others = [*spec] or [None]
    if not first or any(others) or not is_stack(stored):
        return False
    divides = stored.layout.shape[0] % _count_shards(first, mesh) == 0
    return divides and weight.is_whole(stored.shape)


def describe_shard(stored: Stored, shape: tuple[int, ...]) -> Stored:
    """Corrects the static shapes of a stack whose arrays were split, to a parameter's `shape`."""
    assert stored.layout is not None
    matrices = len(stored.codes.scale)
    packed: Any = stored.codes.codes
    if isinstance(packed, PackedCodes):
        packed = dataclasses.replace(packed, shape=(matrices, *packed.shape[1:]))
    layout = dataclasses.replace(stored.layout, shape=(matrices, *stored.layout.shape[1:]))
    codes = stored.codes.replace(packed)
    return dataclasses.replace(stored, codes=codes, shape=shape, layout=layout)


def place(tree: Any, spec: PartitionSpec, mesh: Any) -> Any:
    """Gives arrays the sharding with which they enter, where explicit axes demand that."""
    if not mesh.are_all_axes_explicit:
        return tree
    return jax.sharding.reshard(tree, NamedSharding(mesh, spec))


def _count_shards(names: Any, mesh: Any) -> int:
    return math.prod(mesh.shape[name] for name in jax.tree.leaves(names))
