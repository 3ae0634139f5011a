"""Implements `from_dense`, which continues a run that began with a plain optax optimizer.

Step counts and moment estimates are copied from the plain optimizer's state to the state of a
distributed optimizer.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import annotations, paths
from ..jax_tools.paths import Path
from ..replicas.node_mark import is_per_node


class _Place(NamedTuple):
    """What an array of an optimizer's state is, wherever its transform stands in a chain."""

    transform: type  # of the state that has it, such as ``optax.ScaleByAdamState``
    field: Path  # such as ("mu", "layer", "kernel")


def from_dense(dense_state: optax.OptState, new_state: optax.OptState) -> optax.OptState:
    """Transfers the state of a plain optax optimizer to a new optimizer, to continue training.

    Schedules continue from their current step. Parameters that the new optimizer updates with Adam
    or momentum keep their moment estimates, on every node. Error-feedback residuals and the moments
    of compressed arrays start at zero, because dense (uncompressed) training has no equivalent
    state.

    Args:
        dense_state: the state of the plain optimizer, as restored from a checkpoint. For NNX, pass
            the `opt_state` of the ``nnx.Optimizer``.
        new_state: the state that the new optimizer's ``init`` returns for the restored parameters.

    Returns:
        An optimizer state with the structure of `new_state`.

    Raises:
        ValueError: if the two states have no transform in common, or were created for different
            parameters.

    Example:
        >>> weights, schedule = jnp.ones(3), optax.cosine_decay_schedule(0.1, 100)
        >>> dense = optax.adamw(schedule)
        >>> _, restored = dense.update(weights, dense.init(weights), weights)
        >>> state = gossamer.from_dense(restored, gossamer.sparse_adamw(schedule).init(weights))
        >>> int(state[-1].count)  # the step of the schedule
        1
    """
    # Paths differ between the two optimizers, so arrays are matched by transform and field.
    dense = {place: array for _, place, array in _walk(dense_state, (), None)}
    carried = {
        path: _like(dense[place], array, path)
        for path, place, array in _walk(new_state, (), None)
        if place in dense
    }
    if not carried:
        raise ValueError(
            "`dense_state` and `new_state` have nothing in common, so `from_dense` has nothing to "
            "copy. Pass the states of two optax optimizers that share a stateful transform, such "
            "as Adam, momentum or a schedule."
        )
    return paths.replace(new_state, carried)


def _walk(node: Any, path: Path, place: _Place | None) -> Iterator[tuple[Path, _Place, Any]]:
    """Yields the arrays inside the states of optax's transforms, and their paths."""
    if annotations.is_box(node) or jax.tree_util.all_leaves([node]):
        if place is not None:
            yield from ((path, place, array) for array in jax.tree.leaves(node))
        return
    children = jax.tree.leaves_with_path(node, is_leaf=lambda child: child is not node)
    is_state = isinstance(node, tuple) and type(node).__module__.startswith("optax.")
    for keys, child in children:
        key = paths.as_path(keys)
        if is_state:
            inner = _Place(type(node), key)  # the innermost state counts
        elif place is None or is_per_node((*path, *key)):
            inner = place  # the keys around a node's own array are no part of its field
        else:
            inner = place._replace(field=(*place.field, *key))
        yield from _walk(child, (*path, *key), inner)


def _like(dense: Any, new: jax.Array, path: Path) -> jax.Array:
    """Gives an array of the dense state the shape, type and sharding of `new`."""
    shape = new.shape[1:] if is_per_node(path) else new.shape
    if jnp.shape(dense) != shape:
        raise ValueError(
            "`dense_state` and `new_state` must be optimizer states for the same weights, got the "
            f"shapes {jnp.shape(dense)} and {shape} at {paths.show(path)}. Initialize the new "
            "optimizer with the restored parameters."
        )

    def broadcast(array: jax.Array) -> jax.Array:
        return jnp.broadcast_to(array, new.shape).astype(new.dtype)

    return jax.jit(broadcast, out_shardings=new.sharding if new.committed else None)(dense)
