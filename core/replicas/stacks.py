"""Processes arrays of equal type as one stack, so that a GPU or TPU launches few kernels.

A model has many layers but few shapes. An operation that a transform repeats for each layer is
compiled and launched once for each shape if the layers are stacked. Stacking costs a copy, so it is
left out where it would not pay: on CPUs, for large arrays, and for sharded ones.

An "item" is the pytree of arrays of one layer, and a "stack" holds several items along a new
leading axis. An array is "whole" if it is not sharded.
"""

import collections
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..jax_tools import accelerators
from . import surroundings

# Elements. An H100 takes about 10 microseconds to copy as many floats, the time of four launches.
_MAX_ARRAY_ELEMENTS = 2**22
# Elements of a whole stack. This bounds its temporary arrays to 256 MB each.
_MAX_STACK_ELEMENTS = 2**26


class Groups:
    """Divides items, which are pytrees of arrays, into groups that can be stacked.

    Args:
        items: one pytree for each layer.
        labels: a value for each item. Only items with equal labels share a group.
    """

    def __init__(self, items: Sequence[Any], labels: Sequence[Hashable] | None = None):
        """Finds the indices of each group; on a CPU, every item stays alone."""
        self._labels = labels
        if accelerators.find_platform() == "cpu":  # It has no launches, and shares equal kernels.
            self._indices = [[index] for index in range(len(items))]
        else:
            self._indices = find_groups(items, labels)

    def stack(self, items: Sequence[Any]) -> list[Any]:
        """Returns one pytree for each group; only groups of several items get a leading axis."""

        def stack_group(first: Any, *others: Any) -> Any:
            return jax.tree.map(_stack, first, *others) if others else first

        return [stack_group(*(items[i] for i in group)) for group in self._indices]

    def map(self, function: Callable[..., Any], *stacks: Sequence[Any]) -> list[Any]:
        """Applies a function of single items to results of `stack`, and returns stacks.

        If there are labels, the function gets the group's label as its last argument.
        """

        def map_group(group: list[int], *arguments: Any) -> Any:
            """Applies `function` to one group's stacks, under `vmap` if it has several items."""
            label = () if self._labels is None else (self._labels[group[0]],)

            def apply_to_item(*arguments: Any) -> Any:
                return function(*arguments, *label)

            if len(group) == 1:  # `stack` has added no leading axis.
                return apply_to_item(*arguments)
            return jax.vmap(apply_to_item)(*arguments)

        return [map_group(*row) for row in zip(self._indices, *stacks, strict=True)]

    def unstack(self, stacks: Sequence[Any], *, may_restack: bool = False) -> list[Any]:
        """Splits one stack for each group into the single items, in their original order.

        For the groups [0, 2] and [1], the stacks [stack(a, c), b] give [a, b, c]. With
        `may_restack`, XLA sees where each item lies, and so drops a `stack` that follows directly.
        """
        split = jnp.unstack if may_restack else _unstack
        items = {}
        for group, stack in zip(self._indices, stacks, strict=True):
            if len(group) == 1:
                items[group[0]] = stack
                continue
            stacked_leaves, structure = jax.tree.flatten(stack)
            leaves_by_item = zip(*map(split, stacked_leaves), strict=True)
            for index, leaves in zip(group, leaves_by_item, strict=True):
                items[index] = structure.unflatten(leaves)
        return [items[i] for i in range(len(items))]


def _stack(*arrays: jax.Array) -> jax.Array:
    """Stacks arrays in one kernel.

    Without the barrier, XLA would compile the stacking into each reader. It would also copy every
    result that replaces one of the arrays, since a later reader still needs that array.
    """
    return jax.lax.optimization_barrier(jnp.stack(arrays))


def _unstack(stack: jax.Array) -> list[jax.Array]:
    """Splits a stack in one kernel; for each constant index, XLA would launch one of its own."""
    indices = jax.lax.optimization_barrier(list(np.arange(len(stack), dtype=np.uint32)))
    return [jax.lax.dynamic_index_in_dim(stack, index, keepdims=False) for index in indices]


def map_alike(function: Callable[..., Any], *columns: Sequence[Any]) -> list[Any]:
    """Returns ``list(map(function, *columns))``, with one call for each group of equal types."""
    groups = Groups(list(zip(*columns, strict=True)))
    return groups.unstack(groups.map(function, *map(groups.stack, columns)))


def find_groups(items: Sequence[Any], labels: Sequence[Hashable] | None = None) -> list[list[int]]:
    """Groups the indices of small, unsharded items by type and label; other items stay alone.

    Three float32 arrays of the shapes [4], [8] and [4] give [[0, 2], [1]].
    """
    labels = [None] * len(items) if labels is None else labels
    groups = collections.defaultdict(list)
    counts = collections.Counter[Hashable]()
    for index, (item, label) in enumerate(zip(items, labels, strict=True)):
        arrays, structure = jax.tree.flatten(item)
        size = max((array.size for array in arrays), default=0)
        can_stack = 0 < size <= _MAX_ARRAY_ELEMENTS and all(map(is_whole, arrays))
        if not can_stack:
            groups[index].append(index)  # a key that no other item has
            continue
        signature = label, structure, *map(jax.typeof, arrays)
        # Items of one signature fill a first stack, then a second one, and so on.
        items_per_stack = _MAX_STACK_ELEMENTS // size
        stack_number = counts[signature] // items_per_stack
        groups[signature, stack_number].append(index)
        counts[signature] += 1
    return list(groups.values())


def is_whole(array: jax.Array) -> bool:
    """Tells whether an array is known to lie on one device, as inside ``jax.shard_map``.

    Joining arrays that are sharded in different ways would move them between devices. Under
    the optimizer wrapper `across_nodes`, the answer is always False: that wrapper follows each
    array through the optimizer, so the arrays must stay separate.
    """
    if surroundings.is_for_nodes():
        return False
    mesh = jax.sharding.get_abstract_mesh()
    mesh = jax.typeof(array).sharding.mesh if mesh.empty else mesh
    if mesh.empty:  # `jax.jit` may still be given shardings.
        return jax.device_count() == 1
    # Along a manual axis, the traced array is already a single device's part.
    return all(size == 1 or axis in mesh.manual_axes for axis, size in mesh.shape.items())
