"""Work on arrays as large as the weights, without a second copy of them.

XLA gives the results of a branch buffers of their own, and copies all that only passes through.
The arrays of a loop stay where they are. So what happens only in some steps is a loop here.
"""

from collections.abc import Callable
from typing import Any

import jax

from ..wire import notes


def only_if(is_due: jax.Array, change: Callable[[Any], Any], arrays: Any) -> Any:
    """Returns ``change(arrays)`` if `is_due`, and else `arrays`, by a loop of one turn or none."""

    def turn(carry: tuple[jax.Array, Any]) -> tuple[jax.Array, Any]:
        is_due, arrays = carry
        return is_due & False, change(arrays)  # of the type that `shard_map` has given `is_due`

    with notes.as_a_branch():
        return jax.lax.while_loop(lambda carry: carry[0], turn, (is_due, arrays))[1]
