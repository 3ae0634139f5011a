"""Control flow that updates model-sized arrays in place, without allocating a second copy.

XLA allocates new buffers for the outputs of a ``jax.lax.cond``, and copies even the arrays that a
branch returns unchanged. It updates the carry of a loop in place, so these functions use loops.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ..jax_tools.accelerators import row_major
from ..wire import notes


def only_if(is_due: jax.Array, change: Callable[[Any], Any], arrays: Any) -> Any:
    """Returns ``change(arrays)`` if `is_due`, else `arrays`. The loop runs at most once."""

    def body(carry: tuple[jax.Array, Any]) -> tuple[jax.Array, Any]:
        is_due, arrays = carry
        # Unlike a literal False, this varies over the same `shard_map` axes as `is_due` does.
        run_again = is_due & False
        return run_again, change(arrays)

    with notes.as_a_branch():  # so that `measure_traffic` counts the loop as a branch
        return jax.lax.while_loop(lambda carry: carry[0], body, (is_due, arrays))[1]


def by_slices(
    change: Callable[[jax.Array], jax.Array], array: jax.Array, axis: int, length: int
) -> jax.Array:
    """Applies `change` to consecutive slices of `array`, each of size `length` along `axis`.

    `change` must keep the shape, and treat the positions along `axis` independently. Its temporary
    arrays then need only the memory of one slice.
    """
    total = array.shape[axis]
    if total <= length:
        return change(array)

    def update_slice(number: jax.Array, array: jax.Array) -> jax.Array:
        """Applies `change` to the slice with index `number`, and writes it back."""
        start = jnp.minimum(number * length, total - length)
        # Without a fixed layout, XLA for GPUs may transpose the full array.
        old = row_major(jax.lax.dynamic_slice_in_dim(array, start, length, axis))
        new = row_major(change(old))
        if total % length:
            # The last slice overlaps the previous one. Do not change the overlap a second time.
            positions = start + jax.lax.broadcasted_iota(start.dtype, old.shape, axis)
            new = jnp.where(positions >= number * length, new, old)
        return jax.lax.dynamic_update_slice_in_dim(array, new, start, axis)

    # The number of slices is total / length, rounded up.
    return jax.lax.fori_loop(0, -(-total // length), update_slice, array)


def unknown_truth(index: jax.Array) -> jax.Array:
    """Returns True for any non-negative integer, in a form that XLA cannot constant-fold.

    Passing the result to `only_if` forces an in-place loop even for code that always runs.
    """
    return jax.lax.clz(index) > 0  # The sign bit is zero, so there is at least one leading zero.
