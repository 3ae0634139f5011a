"""Selects the sums over the batch that stay per-node instead of being all-reduced.

A nonlinear operation on a sum over the batch needs the global sum, which requires an all-reduce.
The planner normally inserts this all-reduce, so that the result matches the original step. There
are two exceptions, for which the all-reduce would cancel the communication savings:

- Gradients, which only the optimizer should send. A gradient norm or gradient clipping therefore
  sees the node's local gradient.
- Batch normalization statistics. Each layer would otherwise wait for the low-bandwidth link four
  times per step.
"""

import dataclasses
from typing import NamedTuple

from .plans import Site


@dataclasses.dataclass
class Uses:
    """What becomes of the sums over examples that are more than a single number."""

    backward: set[Site] = dataclasses.field(default_factory=set)  # arise in a backward pass
    optimized: set[Site] = dataclasses.field(default_factory=set)  # go straight to an optimizer
    # These are combined with the examples again, and so affect a gradient.
    statistics: set[Site] = dataclasses.field(default_factory=set)
    in_products: set[Site] = dataclasses.field(default_factory=set)  # come from one or go into one
    under_roots: set[Site] = dataclasses.field(default_factory=set)  # as a variance does
    # Sums inside a network, and not in its loss: forward, a layer follows them. The backward pass
    # mirrors that, so there one precedes them.
    before_layers: set[Site] = dataclasses.field(default_factory=set)
    after_layers: set[Site] = dataclasses.field(default_factory=set)
    # The equations of a forward pass that combine sums with examples, with those sums. They are
    # followed as statistics too, which tells whether each single use comes before a layer.
    meetings: dict[Site, frozenset[Site]] = dataclasses.field(default_factory=dict)


class LocalSums(NamedTuple):
    """The sums of which a node takes its own part for the whole."""

    gradients: frozenset[Site]
    batch_statistics: frozenset[Site]


def choose(uses: Uses) -> LocalSums:
    """Tells gradients and the statistics of batch normalization from all other sums."""
    gradients = (uses.backward & uses.optimized) - uses.statistics
    inner = uses.statistics & (uses.before_layers | uses.after_layers)
    # All of these or none: a forward pass of one kind with a backward pass of the other would be
    # the gradient of nothing. Products show other uses, such as attention across the examples, a
    # gradient that comes before a layer has become weights, and the loss needs the whole batch.
    normalizes = inner & uses.under_roots and inner & uses.after_layers
    in_the_loss = (uses.meetings.keys() & uses.statistics) - uses.before_layers
    has_other_uses = (
        inner & uses.in_products
        or inner & uses.backward & uses.before_layers
        or any(inner & uses.meetings[site] for site in in_the_loss)
    )
    return LocalSums(
        frozenset(gradients), frozenset(inner if normalizes and not has_other_uses else ())
    )
