"""Chooses when the total of a sum is taken, in a step whose nodes have weights of their own.

With equal weights that time changes no value. With weights w_i that differ it does: the mean of
f(x_i, w_i) is not f(mean of x_i, w_i). Two rules give the results of a loop over the nodes:

    forward    A sum that meets weights, and whose total is needed after that, is completed first.
               Each node then applies its own weights to the total, as to a pooled graph.
    backward   What is on its way to the weights or the optimizer is never completed to save bytes.
               So a node's gradient is that of its own examples, also where they pass through such
               a total. Where it is spread back over the examples, it is completed before it grows,
               and each node goes on with the rows of its own.

A sum whose total nothing needs, such as the loss, stays partial to the end.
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
