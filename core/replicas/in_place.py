"""Work on arrays as large as the weights, without a second copy of them.

XLA gives the results of a branch buffers of their own, and copies all that only passes through.
The arrays of a loop stay where they are. So what happens only in some steps is a loop here.
"""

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


def by_slices(
    change: Callable[[jax.Array], jax.Array], array: jax.Array, axis: int, length: int
) -> jax.Array:
    """Returns ``change(array)``, computed for `length` positions of an axis at a time."""
    total = array.shape[axis]
    if total <= length:
        return change(array)

    def turn(number: jax.Array, array: jax.Array) -> jax.Array:
        start = jnp.minimum(number * length, total - length)
        old = _row_major(jax.lax.dynamic_slice_in_dim(array, start, length, axis))
        new = _row_major(change(old))
        if total % length:  # The last slice reaches back into positions that are done.
            positions = start + jax.lax.broadcasted_iota(start.dtype, old.shape, axis)
            new = jnp.where(positions >= number * length, new, old)
        return jax.lax.dynamic_update_slice_in_dim(array, new, start, axis)

    return jax.lax.fori_loop(0, -(-total // length), turn, array)


def unknown_truth(index: jax.Array) -> jax.Array:
    """Returns True for an integer of at least 0, in a way that XLA cannot foresee."""
    return jax.lax.clz(index) > 0  # the sign bit is clear


def _row_major(array: jax.Array) -> jax.Array:
    """Keeps XLA for GPUs from transposing a whole array to suit the products of its slices."""

    def constrain(array: jax.Array) -> jax.Array:
        return with_layout_constraint(array, Layout(tuple(range(array.ndim))))

    return jax.lax.platform_dependent(array, cuda=constrain, default=lambda array: array)
