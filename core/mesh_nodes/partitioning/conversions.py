"""Converts an array from one distribution across the nodes to another, such as by gathering it.

`shard`, `unshard` and `mean_of_nodes` work with the stacked arrays of all nodes, which have shape
[nodes, ...]. The other conversions are called from the view of a single node, inside the
``jax.vmap`` over the nodes.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from ..mapping import MAPPED, Nodes, on_each_node
from .distributions import PARTIAL, REPLICATED, VARYING, Distribution, Kind


def convert(array: Any, old: Distribution, new: Distribution, nodes: Nodes) -> Any:
    """Takes one step of a route."""
    if new in (old, PARTIAL, VARYING):  # an array is the mean of its copies
        return array
    if new == REPLICATED and old.kind == Kind.SHARDED:
        return _over_nodes(functools.partial(unshard, held=old), array, nodes)
    if new == REPLICATED:
        return _over_nodes(_complete, array, nodes)
    divide = functools.partial(shard if old == REPLICATED else _own_parts, held=new, nodes=nodes)
    return _over_nodes(divide, array, nodes, takes_stacked=old != REPLICATED, gives_stacked=True)


def combine(array: jax.Array, how: str, nodes: Nodes) -> jax.Array:
    """Gives every node the "sum", "max" or "min" of their arrays."""
    return _over_nodes(lambda x: getattr(jnp, how)(x, axis=0).astype(x.dtype), array, nodes)


def copy_to_nodes(array: jax.Array, nodes: Nodes) -> jax.Array:
    """Maps a replicated array over the nodes, which moves no byte."""
    return _over_nodes(nodes.repeat, array, nodes, takes_stacked=False, gives_stacked=True)


def keep_on_node(array: jax.Array, nodes: Nodes) -> jax.Array:
    """Tells the compiler that a node's array stays with it, however it is sharded there."""
    anyhow = jax.P(*[jax.P.UNCONSTRAINED] * array.ndim)  # `vmap` puts the slow axis in front
    return jax.lax.with_sharding_constraint(array, jax.NamedSharding(nodes.mesh, anyhow))


def apart(
    function: Callable[..., Sequence[Any]], operands: Sequence[Any], nodes: Nodes
) -> list[Any]:
    """Maps a function by ``jax.shard_map`` in place of the ``jax.vmap`` that surrounds the call.

    The compiler then cannot move the operands between the nodes, as it may for a batched operation.
    """
    on_node = jax.custom_batching.custom_vmap(lambda node, operands: list(function(operands)))

    @on_node.def_vmap
    def on_all(size: int, is_batched: list[Any], node: jax.Array, operands: list[Any]) -> Any:
        def run(arrays: list[Any]) -> list[Any]:  # A node sees its row of [nodes, ...] as [1, ...].
            own = [x[0] if is_row else x for x, is_row in zip(arrays, is_batched[1], strict=True)]
            return [result[None] for result in function(own)]

        results = on_each_node(run, nodes, (is_batched[1],), True)(operands)
        return results, [True] * len(results)

    return on_node(jax.lax.axis_index(MAPPED), list(operands))


def mean_of_nodes(stacked: jax.Array) -> jax.Array:
    """Averages floats [nodes, ...], in float32 or better."""
    wide = jnp.promote_types(stacked.dtype, jnp.float32)
    return jnp.mean(stacked, axis=0, dtype=wide).astype(stacked.dtype)


def shard(whole: jax.Array, held: Distribution, nodes: Nodes) -> jax.Array:
    """Deals one dimension of an array to the nodes, and returns their parts as [nodes, ...]."""
    return nodes.spread(partition(whole, held, nodes.number))


def partition(whole: jax.Array, held: Distribution, num_parts: int) -> jax.Array:
    """Does `shard` without asking for a place for the parts."""
    before, length, after = _around(whole.shape, held.dimension)
    rounds = length // (held.block * num_parts)
    sharded = whole.reshape(*before, rounds, num_parts, held.block, *after)
    by_part = jnp.moveaxis(sharded, held.dimension + 1, 0)
    return by_part.reshape(num_parts, *before, rounds * held.block, *after)


def unshard(parts: jax.Array, held: Distribution) -> jax.Array:
    """Undoes `shard`. The compiler moves the examples only if the next operation needs that."""
    before, length, after = _around(parts.shape[1:], held.dimension)
    by_node = parts.reshape(len(parts), *before, length // held.block, held.block, *after)
    sharded = jnp.moveaxis(by_node, 0, held.dimension + 1)
    return sharded.reshape(*before, len(parts) * length, *after)


def _complete(stacked: jax.Array) -> jax.Array:
    """Averages floats [nodes, ...] as `mean_of_nodes` does, but divides before it adds.

    XLA would repeat a last division in each reader of the total, and fuse it with an addition in
    some. Their copies then differ in the last bit, and a maximum equals none of its elements.
    """
    wide = stacked.astype(jnp.promote_types(stacked.dtype, jnp.float32))
    return jnp.sum(wide / len(stacked), axis=0).astype(stacked.dtype)


def _own_parts(stacked: jax.Array, held: Distribution, nodes: Nodes) -> jax.Array:
    """Lets each node cut the part for its examples out of its own array [nodes, ...]."""
    before, length, after = _around(stacked.shape[1:], held.dimension)
    rounds = length // (held.block * nodes.number)

    def cut(array: jax.Array, node: jax.Array) -> jax.Array:
        sharded = array.reshape(*before, rounds, nodes.number, held.block, *after)
        part = jax.lax.dynamic_index_in_dim(sharded, node[0], held.dimension + 1)
        return part.reshape(1, *before, rounds * held.block, *after)

    on_all = on_each_node(cut, nodes, (True, True), True)
    return on_all(stacked, jnp.arange(nodes.number))


def _over_nodes(
    function: Callable[[jax.Array], jax.Array],
    array: Any,
    nodes: Nodes,
    *,
    takes_stacked: bool = True,
    gives_stacked: bool = False,
) -> jax.Array:
    """Leaves ``jax.vmap`` for a function that takes or gives the arrays of all nodes."""

    # Traced for the type of its result alone: `node` is batched, which leads to the rule.
    @jax.custom_batching.custom_vmap
    def on_node(node: jax.Array, array: jax.Array) -> jax.Array:
        result = function(nodes.repeat(array) if takes_stacked else array)
        return result[0] if gives_stacked else result

    @on_node.def_vmap
    def on_all(size: int, is_batched: list[bool], node: jax.Array, array: jax.Array) -> Any:
        if takes_stacked:
            array = nodes.spread(array) if is_batched[1] else nodes.repeat(array)
        return function(array), gives_stacked

    return on_node(jax.lax.axis_index(MAPPED), jnp.asarray(array))


def _around(shape: tuple[int, ...], index: int) -> tuple[tuple[int, ...], int, tuple[int, ...]]:
    return shape[:index], shape[index], shape[index + 1 :]
