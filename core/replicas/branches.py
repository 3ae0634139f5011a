"""Gives updates the types that the branches of optimizers need under ``jax.shard_map``.

There, each array's type lists the mesh axes over which it may vary, and both branches of a
``jax.lax.cond`` must return the same types. A mean over an axis no longer varies over it. That lets
replicated parameters stay replicated, so means are marked as varying only where a branch needs it.

"Means" are gradients averaged over the replicas. `chain_order` finds the enclosing optax wrappers
on the call stack; `list_later_transforms` gives the (update function, state) of each later
transform in a chain.
"""

from typing import Any

import jax
import optax

from ..guards import diagnostics
from ..jax_tools import trees, varying
from . import accumulation, chain_order

_CONDITIONALS = "conditionally_mask", "conditionally_transform"


def match_types(means: Any, gradients: Any) -> Any:
    """Marks `means` as varying like `gradients`, if a wrapper's `cond` needs equal types."""
    if not _is_in_varying_branch():
        return means
    return vary_like(means, gradients)


def vary_like(tree: Any, model: Any) -> Any:
    """Marks each array as varying over the axes over which its counterpart in `model` varies."""
    arrays, structure = jax.tree.flatten(tree)
    axes = map(varying.axes_of, jax.tree.leaves(model))
    return structure.unflatten(map(varying.over, arrays, axes))


@diagnostics.optional(False)
def _is_in_varying_branch() -> bool:
    """Whether an optax wrapper puts the means in a branch whose other side varies by replica.

    Both sides of its `cond` must then be typed as varying. This reads the call stack for the
    ``conditionally_*`` wrappers, and for wrappers that choose by a counter that varies.
    """
    frames = list(chain_order.callers())
    # These return either the means or the replica's own gradients, or zeros of their type.
    if any(chain_order.is_in(frame, wrapper) for frame in frames for wrapper in _CONDITIONALS):
        return True
    # An enclosing `MultiSteps` multiplies the updates with a flag that comes from this counter.
    counters = [call.f_locals["state"].mini_step for call in accumulation.find_calls()]
    # An `apply_if_finite` later in a chain returns zeros typed like the means, or updates that
    # come from its own state. Its counter shows whether that state varies.
    for frame in frames:
        later_states = [state for _, state in chain_order.list_later_transforms(frame)]
        for state in trees.find(later_states, optax.ApplyIfFiniteState):
            counters.append(state.notfinite_count)
    return any(varying.axes_of(counter) for counter in counters)
