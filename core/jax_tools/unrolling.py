"""Scans whose steps are so small that an accelerator spends its time on launching kernels.

Each loop iteration launches a kernel for the loop counter, and one for each array that it stores.
So several steps share an iteration. `jax.lax.scan` can unroll, but then copies its inputs block by
block; here each step indexes the full array, which XLA fuses into the step's kernel.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

# Steps per iteration, the best first. With fewer, the three launches that an iteration adds are
# more than a quarter of an LSTM's; with more, little is saved, and compilation keeps slowing down.
_UNROLL_FACTORS = range(12, 6, -1)
# In half precision, a step's kernels are shorter, so those launches are a larger share of the time.
_UNROLL_FACTORS_IN_HALF_PRECISION = range(16, 6, -1)


def unrolled_scan[Carry](
    step: Callable[[Carry, Any], tuple[Carry, Any]],
    carry: Carry,
    inputs: Any,
    *,
    reverse: bool = False,
) -> tuple[Carry, Any]:
    """`jax.lax.scan` with several steps unrolled in each loop iteration.

    Do not differentiate it: each step's gradient would be an array of the size of `inputs`.
    """
    length = len(jax.tree.leaves(inputs)[0])

    def indexed_step(state: tuple[jax.Array, Carry], _: None) -> tuple[Any, Any]:
        """Runs `step` on the inputs at the carried index, and advances that index."""
        index, carry = state
        # The index is never negative, so JAX need not add code that wraps it around.
        options = {"keepdims": False, "allow_negative_indices": False}
        x = jax.tree.map(lambda x: jax.lax.dynamic_index_in_dim(x, index, **options), inputs)
        carry, outputs = step(carry, x)
        return (index - 1 if reverse else index + 1, carry), outputs

    start = jnp.int32(length - 1 if reverse else 0), carry
    is_half = any(x.dtype in (jnp.bfloat16, jnp.float16) for x in jax.tree.leaves(inputs))
    unroll = _choose_block(
        length, _UNROLL_FACTORS_IN_HALF_PRECISION if is_half else _UNROLL_FACTORS
    )
    (_, carry), outputs = jax.lax.scan(indexed_step, start, None, length, reverse, unroll)
    return carry, outputs


def _choose_block(length: int, factors: range) -> int:
    """Returns the unroll factor that leaves the fewest of `length` steps as a remainder.

    The remaining steps are compiled once more, and joining their outputs copies all outputs.
    """
    return min(factors, key=lambda steps: length % steps)
