"""Defines `Plan`, a jaxpr annotated with how each array is distributed across the nodes.

`planning` produces a plan, and `evaluation` executes it.
"""

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn

from ..mapping import Nodes
from .dimensions import Split
from .distributions import PARTIAL, REPLICATED, Distribution
from .positions import Known

# An equation by its index, after those of the calls around it. Calls of a function share its jaxpr.
Site = tuple[int, ...]
# The distributions through which an array is converted, from the one that it has.
Route = tuple[Distribution, ...]


class FlatJaxpr(NamedTuple):
    """The fields of a closed jaxpr that `jaxprs.interpret` reads, for one that we put together."""

    constvars: Sequence[Any]
    consts: Sequence[Any]
    invars: Sequence[Any]
    eqns: Sequence[JaxprEqn]
    outvars: Sequence[Any]


class Value(NamedTuple):
    """What planning knows of an array."""

    held: Distribution = REPLICATED
    # The partial arrays from which it is computed: sums over examples, and what came of them.
    sums: frozenset[Site] = frozenset()
    statistics: frozenset[Site] = frozenset()  # those that came to it by way of the examples
    known: Known = None
    has_own_weights: bool = False  # whether a node's own weights enter it other than by examples
    needs_total: bool = False  # of a partial array: whether a node's part must not serve for it
    since_growth: frozenset[Site] = frozenset()  # those of its `sums` after the last broadcast


def site_of_result(equation: Site, index: int) -> Site:
    """Names one result of an equation, apart from the equations in its bodies."""
    return *equation, -1, index


def derive(held: Distribution, sources: Sequence[Value]) -> Value:
    """Returns the value of an array that is computed from others."""
    partial = [x for x in sources if x.held == PARTIAL]
    return Value(
        held,
        sums=frozenset().union(*(x.sums for x in sources)),
        statistics=frozenset().union(*(x.statistics for x in sources)),
        has_own_weights=any(x.has_own_weights for x in sources),
        needs_total=any(x.needs_total for x in partial),
        since_growth=frozenset().union(*(x.since_growth for x in partial)),
    )


def among_examples(value: Value) -> Value:
    """Marks the sums in an array as statistics, when it is combined with examples."""
    return Value(value.held, statistics=value.statistics | value.sums, known=value.known)


class Instruction(NamedTuple):
    """How one node evaluates an equation."""

    equation: JaxprEqn
    operands: Sequence[Route]
    results: Sequence[Route]
    split: Split | None = None
    bodies: Sequence["Plan"] = ()  # of a call, of branches, or of a loop and its condition
    # Both give positions of operands, by those of results. A sum over examples is added to its
    # start at the end of its route: to the array of a scatter, or to the carry of a scan.
    starts: Mapping[int, int] = MappingProxyType({})
    forwarded: Mapping[int, int] = MappingProxyType({})  # results that are an operand as it came
    run: Callable[[Sequence[Any], Nodes], Sequence[Any]] | None = None  # in the equation's place


class Plan(NamedTuple):
    """How one node evaluates a jaxpr."""

    jaxpr: Any
    constants: Sequence[Any]
    instructions: Sequence[Instruction]
    results: Sequence[Route]
