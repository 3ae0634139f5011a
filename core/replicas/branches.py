"""Gives updates the types that the branches of optimizers need under ``jax.shard_map``.

There, each array's type lists the mesh axes over which it may vary, and both branches of a
``jax.lax.cond`` must return the same types. A mean over an axis no longer varies over it. That lets
replicated parameters stay replicated, so means are marked as varying only where a branch needs it.

"Means" are gradients averaged over the replicas. `chain_order` finds the enclosing optax wrappers
on the call stack; `list_later_links` gives the (update function, state) of each later transform in
a chain.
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
    """Whether an optax wrapper selects between our updates and ones that vary by replica."""
    frames = list(chain_order.callers())
    if any(chain_order.is_in(frame, wrapper) for frame in frames for wrapper in _CONDITIONALS):
        return True
    # `MultiSteps` multiplies the updates with a flag that it computes from this counter.
    counters = [call.f_locals["state"].mini_step for call in accumulation.find_calls()]
    # A later `apply_if_finite` returns either zeros like the means, or what its own state makes.
    later_states = [state for frame in frames for _, state in chain_order.list_later_links(frame)]
    counters += [x.notfinite_count for x in trees.find(later_states, optax.ApplyIfFiniteState)]
    # What is computed from a counter that varies by replica varies too.
    return any(map(varying.axes_of, counters))
