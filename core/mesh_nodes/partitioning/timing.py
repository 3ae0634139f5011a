"""Decides when to all-reduce a partial sum, in a step whose nodes have different parameters.

If all nodes have the same parameters, the position of the all-reduce does not change any value.
With different per-node parameters w_i it does, because the mean of f(x_i, w_i) is not
f(mean of x_i, w_i). Two rules reproduce the results of a loop over the nodes:

- Forward pass: if a partial sum is combined with parameters, and the result later needs an
  all-reduce, the sum is all-reduced first. Each node then applies its local parameters to the
  global sum, such as the pooled features of a graph.
- Backward pass: a partial sum that flows to the parameters or to the optimizer is never all-reduced
  merely to save bytes. A node's gradient therefore comes from its local examples, even if these
  examples pass through a global sum. If a partial sum is broadcast back over the batch, it is
  all-reduced before the broadcast, and each node continues with the slice for its examples.

A sum whose global value no operation needs, such as the loss, stays partial until the step ends.
"""

import dataclasses
from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from .distributions import Distribution
from .plans import Site


class Rows(NamedTuple):
    """An array with a row for each example, and how the nodes share it."""

    shape: tuple[int, ...]
    held: Distribution


@dataclasses.dataclass
class Needs:
    """What becomes of each partial array, if no total is taken before an operation needs it."""

    forward_totals: set[Site] = dataclasses.field(default_factory=set)
    totals_after_weights: set[Site] = dataclasses.field(default_factory=set)
    own_gradients: set[Site] = dataclasses.field(default_factory=set)  # for a node's own weights
    # Gradients that have been spread over the examples, with the array that is then dealt out.
    spread: dict[Site, Rows] = dataclasses.field(default_factory=dict)


class Timing(NamedTuple):
    """The partial arrays whose time is fixed; the others are completed where that is cheapest."""

    at_once: frozenset[Site] = frozenset()
    held_back: frozenset[Site] = frozenset()
    spread: Mapping[Site, Rows] = MappingProxyType({})


def choose(needs: Needs) -> Timing:
    """Applies the two rules."""
    return Timing(
        at_once=frozenset(needs.totals_after_weights),
        held_back=frozenset(needs.own_gradients - needs.forward_totals - needs.spread.keys()),
        spread=needs.spread,
    )
