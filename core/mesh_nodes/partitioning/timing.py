"""Chooses when the total of a sum is taken, in a step whose nodes have weights of their own.

With equal weights that time changes no value. With weights w_i that differ it does: the mean of
f(x_i, w_i) is not f(mean of x_i, w_i). Two rules give the results of a loop over the nodes:

    forward    A sum that meets weights, and whose total is needed after that, is completed first.
               Each node then applies its own weights to the total, as to a pooled graph.
    backward   What is on its way to the optimizer is never completed to save bytes. So a node's
               gradient is that of its own examples, also where they pass through such a total.

A sum whose total nothing needs, such as the loss, stays partial to the end.
"""

import dataclasses
from typing import NamedTuple

from .plans import Site


@dataclasses.dataclass
class Needs:
    """What becomes of each partial array, if no total is taken before an operation needs it."""

    forward_totals: set[Site] = dataclasses.field(default_factory=set)
    totals_after_weights: set[Site] = dataclasses.field(default_factory=set)
    own_gradients: set[Site] = dataclasses.field(default_factory=set)  # for a node's own weights


class Timing(NamedTuple):
    """The partial arrays whose time is fixed; the others are completed where that is cheapest."""

    at_once: frozenset[Site] = frozenset()
    held_back: frozenset[Site] = frozenset()


def choose(needs: Needs) -> Timing:
    """Applies the two rules."""
    return Timing(
        at_once=frozenset(needs.totals_after_weights),
        held_back=frozenset(needs.own_gradients - needs.forward_totals),
    )
