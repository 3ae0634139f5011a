"""Shards arrays over the devices of one replica, so that each element is sent only once.

A replica may be a node of several devices. If all of them held a full message, all would send it.
Messages are therefore first sharded over the node's fast links.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ..jax_tools import annotations, trees
from ..jax_tools.annotations import as_axes

# Elements below which arrays, such as biases, are joined before they are divided: dividing each
# would take a message inside the replica for a few hundred bytes.
_SMALL = 1000


def inner_axes(axis_name: str) -> dict[str, int]:
    """Returns the sizes of the automatic mesh axes that shard one replica over several devices.

    The result is empty for simulated and single-device replicas, and on a mesh with explicit axes,
    where arrays keep the sharding of their types.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if axis_name not in mesh.manual_axes or mesh.explicit_axes:
        return {}
    sizes = mesh.shape.items()
    return {axis: size for axis, size in sizes if axis not in mesh.manual_axes and size > 1}


def complete(spec: jax.P, shape: tuple[int, ...], axes: dict[str, int]) -> jax.P:
    """Adds each unused mesh axis to a partition spec, on the longest dimension that it divides.

    Example:
        >>> from gossamer.core.replicas.shards import complete
        >>> complete(jax.P(None, "fsdp"), (3, 64), {"fsdp": 4, "tensor": 2})
        P(None, ('fsdp', 'tensor'))
    """
    axes_by_dimension = [as_axes(entry) for entry in spec]
    axes_by_dimension += [()] * (len(shape) - len(spec))  # A spec may omit trailing dimensions.
    shard_shape = list(shape)
    for dimension, entry in enumerate(axes_by_dimension):
        for axis in entry:
            shard_shape[dimension] //= axes.get(axis, 1)
    for axis, size in axes.items():
        is_used = any(axis in entry for entry in axes_by_dimension)
        divisible = [
            dimension for dimension, length in enumerate(shard_shape) if length % size == 0
        ]
        if is_used or not divisible:
            continue
        longest = max(divisible, key=shard_shape.__getitem__)
        axes_by_dimension[longest] += (axis,)
        shard_shape[longest] //= size
    return jax.P(*(entry or None for entry in axes_by_dimension))


def is_divided_alone(array: Any, axes: dict[str, int]) -> bool:
    """Whether an array is large enough to shard on its own, and has a divisible dimension."""
    return array.size >= _SMALL and any(complete(jax.P(), array.shape, axes))


def find_specs(tree: Any, known_specs: dict[str, jax.P | None], axis_name: str) -> list[jax.P]:
    """Returns the partition spec of each array within a replica.

    `known_specs` holds the specs that `across_nodes` knows, by array name. On automatic axes,
    tracing may not reveal a spec. An array without a known spec gets the one of its Flax
    annotation, and every unused axis of the replica is then added as a guess: a wrong guess costs
    messages within the replica, whereas an unsharded array would be sent by every device.

    With 4 devices on the inner axis "fsdp", a plain array [3, 64] gets ``P(None, "fsdp")``.
    """
    axes = inner_axes(axis_name)
    if not axes:  # No automatic axis shards a replica, so the types have the true specs.
        return [jax.typeof(x).sharding.spec for x in jax.tree.leaves(tree)]
    # A box is Flax's wrapper around an array, whose annotation may name its mesh axes.
    boxes_or_arrays = jax.tree.leaves(tree, is_leaf=annotations.is_box)
    annotated_specs = [
        annotations.known_spec(leaf, tuple(axes))
        for leaf in boxes_or_arrays
        if jax.tree.leaves(leaf)  # A box may hold no array.
    ]
    specs = []
    for (name, array), annotated in zip(trees.named_leaves(tree), annotated_specs, strict=True):
        partial_spec = known_specs.get(name) or annotated
        specs.append(complete(partial_spec, array.shape, axes))
    return specs


def on_every_device(array: jax.Array) -> jax.Array:
    """Replicates a small array over the devices of a replica, if the replica has several."""
    mesh = jax.sharding.get_abstract_mesh()
    # The manual axes index the replicas, and the automatic ones the devices of each.
    has_several = mesh.manual_axes and mesh.auto_axes and not mesh.explicit_axes
    return jax.lax.with_sharding_constraint(array, jax.P()) if has_several else array


def on_shards(function: Callable[..., Any], in_specs: Any, out_specs: Any) -> Callable[..., Any]:
    """Wraps a function in a `shard_map` over the remaining mesh axes, those within a replica."""
    mesh = jax.sharding.get_abstract_mesh()
    return jax.shard_map(
        function,
        in_specs=in_specs,
        out_specs=out_specs,
        axis_names=set(mesh.axis_names) - set(mesh.manual_axes),
        check_vma=False,
    )


def map_divided(exchange: Callable[[jax.Array], Any], rows: jax.Array, axis_name: str) -> Any:
    """Applies a collective to an array, with each device of a replica sending some of the rows.

    The result equals ``exchange(rows)``, but each row crosses the slow links only once. With 4
    devices in a replica, 10 rows are padded to 12, and each device exchanges 3 of them.

    Args:
        exchange: a function that returns a pytree of arrays, with one row per input row.
        rows: a small array that is replicated over the replica's devices.
        axis_name: the name of the replica axis.
    """
    axes = tuple(inner_axes(axis_name))
    if not axes:
        return exchange(rows)

    def exchange_local_rows(whole: jax.Array) -> Any:
        """Exchanges this device's share of the rows, and gathers the results of all shares."""
        num_devices = jax.lax.axis_size(axes)
        padding = [(0, -len(whole) % num_devices)] + [(0, 0)] * (whole.ndim - 1)
        # [devices, rows / devices, ...], after padding to a multiple of the devices.
        parts = jnp.pad(whole, padding).reshape(num_devices, -1, *whole.shape[1:])
        results = exchange(parts[jax.lax.axis_index(axes)])
        # The devices join their results over their fast links, and drop the padding.
        return jax.tree.map(
            lambda x: jax.lax.all_gather(x, axes, tiled=True)[: len(whole)], results
        )

    return on_shards(exchange_local_rows, jax.P(), jax.P())(rows)
