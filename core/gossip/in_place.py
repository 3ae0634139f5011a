"""Work on arrays as large as the weights, without a second copy of them.

XLA gives the results of a branch buffers of their own, and copies all that only passes through.
The arrays of a loop stay where they are. So what happens only in some steps is a loop here.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.experimental.layout import Layout, with_layout_constraint

from ..wire import notes


def only_if(is_due: jax.Array, change: Callable[[Any], Any], arrays: Any) -> Any:
    """Returns ``change(arrays)`` if `is_due`, and else `arrays`, by a loop of one turn or none."""

    def turn(carry: tuple[jax.Array, Any]) -> tuple[jax.Array, Any]:
        is_due, arrays = carry
        return is_due & False, change(arrays)  # of the type that `shard_map` has given `is_due`

    with notes.as_a_branch():
        return jax.lax.while_loop(lambda carry: carry[0], turn, (is_due, arrays))[1]


def by_slices(change: Callable[..., Any], arrays: tuple[jax.Array, ...], axis: int) -> Any:
    """Returns ``change(*arrays)``, computed for one slice after another, which keeps its axis."""

    def turn(index: jax.Array, arrays: tuple[jax.Array, ...]) -> tuple[jax.Array, ...]:
        slices = [jax.lax.dynamic_index_in_dim(array, index, axis) for array in arrays]
        slices = map(_row_major, change(*_read_first(list(map(_row_major, slices)), index)))
        return tuple(
            jax.lax.dynamic_update_index_in_dim(array, new.astype(array.dtype), index, axis)
            for array, new in zip(arrays, slices, strict=True)
        )

    return jax.lax.fori_loop(0, arrays[0].shape[axis], turn, arrays)


def _read_first(slices: Any, index: jax.Array) -> Any:
    """Returns slices of arrays, which are read before any of these arrays is written.

    Otherwise XLA reads a slice anew for each result, and to allow that copies the whole array.

    Args:
        slices: a tree of arrays.
        index: [] integer, at least 0, that is not known when compiling.
    """

    # XLA for CPUs drops barriers before it fuses. It keeps a branch whose other side computes.
    def by_branch(slices: Any) -> Any:
        never = functools.partial(jax.tree.map, jnp.square)
        return jax.lax.cond(unknown_truth(index), lambda slices: slices, never, slices)

    by_barriers = functools.partial(jax.tree.map, jax.lax.optimization_barrier)
    return jax.lax.platform_dependent(slices, cpu=by_branch, default=by_barriers)


def unknown_truth(index: jax.Array) -> jax.Array:
    """Returns True for an integer of at least 0, in a way that XLA cannot foresee."""
    return jax.lax.clz(index) > 0  # the sign bit is clear


def _row_major(array: jax.Array) -> jax.Array:
    """Keeps XLA for GPUs from transposing a whole array to suit the products of its slices."""

    def constrain(array: jax.Array) -> jax.Array:
        return with_layout_constraint(array, Layout(tuple(range(array.ndim))))

    return jax.lax.platform_dependent(array, cuda=constrain, default=lambda array: array)
