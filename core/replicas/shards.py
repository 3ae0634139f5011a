"""How the devices of one learner divide an array, so that each element leaves the learner once.

A learner may be a node of several devices. If all of them held a whole message, all of them would
send it. So what is exchanged is first divided among them, over their fast links.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ..jax_tools import annotations, trees
from ..jax_tools.annotations import as_axes

# Elements below which arrays, such as biases, are joined before they are divided: dividing each
# would take a message inside the learner for a few hundred bytes.
_SMALL = 1000


def inner_axes(axis_name: str) -> dict[str, int]:
    """Returns the sizes of the automatic mesh axes inside a learner.

    Simulated learners and single devices have none. On explicit axes arrays stay as they are typed.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if axis_name not in mesh.manual_axes or mesh.explicit_axes:
        return {}
    sizes = mesh.shape.items()
    return {axis: size for axis, size in sizes if axis not in mesh.manual_axes and size > 1}


def complete(spec: jax.P, shape: tuple[int, ...], axes: dict[str, int]) -> jax.P:
    """Extends a sharding by the axes that it leaves out, each on a dimension that it divides.

    Example:
        >>> from gossamer.core.replicas.shards import complete
        >>> complete(jax.P(None, "fsdp"), (3, 64), {"fsdp": 4, "tensor": 2})
        P(None, ('fsdp', 'tensor'))
    """
    # The mesh axes of each dimension, and the shape of one device's part under them.
    entries = [*map(as_axes, spec), *[()] * (len(shape) - len(spec))]
    shard = list(shape)
    for dimension, entry in enumerate(entries):
        for axis in entry:
            shard[dimension] //= axes.get(axis, 1)
    for axis, size in axes.items():
        is_used = any(axis in entry for entry in entries)
        divisible = [dimension for dimension, length in enumerate(shard) if length % size == 0]
        if is_used or not divisible:
            continue
        longest = max(divisible, key=shard.__getitem__)
        entries[longest] += (axis,)
        shard[longest] //= size
    return jax.P(*(entry or None for entry in entries))


def is_divided_alone(array: Any, axes: dict[str, int]) -> bool:
    """Returns whether an array is worth dividing by itself, and has a dimension that allows it."""
    return array.size >= _SMALL and any(complete(jax.P(), array.shape, axes))


def find_specs(tree: Any, known_specs: dict[str, jax.P | None], axis_name: str) -> list[jax.P]:
    """How the devices of a learner share each array; `across_nodes` knows some by their names.

    On automatic axes a traced program may not know it. Then it chooses: a wrong guess costs
    messages inside the learner, while an array that is not divided is sent by every device.
    """
    axes = inner_axes(axis_name)
    if not axes:
        return [jax.typeof(x).sharding.spec for x in jax.tree.leaves(tree)]
    nodes = jax.tree.leaves(tree, is_leaf=annotations.is_box)
    annotated = [annotations.known_spec(x, tuple(axes)) for x in nodes if jax.tree.leaves(x)]
    return [
        complete(known_specs.get(name) or spec, x.shape, axes)
        for (name, x), spec in zip(trees.named_leaves(tree), annotated, strict=True)
    ]


def on_every_device(array: jax.Array) -> jax.Array:
    """Gives all devices of a learner the whole of a small array, if it has several."""
    mesh = jax.sharding.get_abstract_mesh()
    has_several = mesh.manual_axes and mesh.auto_axes and not mesh.explicit_axes
    return jax.lax.with_sharding_constraint(array, jax.P()) if has_several else array


def on_shards(function: Callable[..., Any], in_specs: Any, out_specs: Any) -> Callable[..., Any]:
    """Runs a function on each device of a learner, for that device's part of the arrays."""
    mesh = jax.sharding.get_abstract_mesh()
    return jax.shard_map(
        function,
        in_specs=in_specs,
        out_specs=out_specs,
        axis_names=set(mesh.axis_names) - set(mesh.manual_axes),
        check_vma=False,
    )


def map_divided(exchange: Callable[[jax.Array], Any], rows: jax.Array, axis_name: str) -> Any:
    """Lets each device of a learner exchange a part of an array's rows.

    Args:
        exchange: gives a tree of arrays with a row for each row that it takes.
        rows: a small array, which every device holds.
        axis_name: the axis of learners.
    """
    axes = tuple(inner_axes(axis_name))
    if not axes:
        return exchange(rows)

    def exchange_own_part(whole: jax.Array) -> Any:
        num_devices = jax.lax.axis_size(axes)
        padding = [(0, -len(whole) % num_devices)] + [(0, 0)] * (whole.ndim - 1)
        # [devices, rows / devices, ...], after padding to a multiple of the devices.
        parts = jnp.pad(whole, padding).reshape(num_devices, -1, *whole.shape[1:])
        results = exchange(parts[jax.lax.axis_index(axes)])
        # The devices join their results over their fast links, and drop the padding.
        return jax.tree.map(
            lambda x: jax.lax.all_gather(x, axes, tiled=True)[: len(whole)], results
        )

    return on_shards(exchange_own_part, jax.P(), jax.P())(rows)
