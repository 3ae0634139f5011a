"""A stand-in for haliax, with those of its habits that the state of an optimizer meets."""

import dataclasses
import functools
from typing import Any

import jax


@functools.partial(
    jax.tree_util.register_dataclass, data_fields=["array"], meta_fields=["axis_names"]
)
@dataclasses.dataclass(frozen=True)
class NamedArray:
    array: Any
    axis_names: tuple[str, ...]


def is_named(node):
    return isinstance(node, NamedArray)


def shardings(tree, mesh, mapping):
    """Shards named arrays by their names alone, and replicates all others."""

    def sharding(node):
        names = node.axis_names if is_named(node) else ()
        return jax.NamedSharding(mesh, jax.P(*map(mapping.get, names)))

    return jax.tree.map(sharding, tree, is_leaf=is_named)
