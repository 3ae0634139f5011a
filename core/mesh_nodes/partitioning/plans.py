"""A jaxpr with the distribution of every array: what planning makes and evaluation follows."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn

from .dimensions import Split
from .distributions import REPLICATED, Distribution
from .positions import Known

# An equation by its index, after those of the calls around it. Calls of a function share its jaxpr.
Site = tuple[int, ...]
# The distributions through which an array is converted, from the one that it has.
Route = tuple[Distribution, ...]


class Value(NamedTuple):
    """What planning knows of an array."""

    held: Distribution = REPLICATED
    # The partial arrays from which it is computed: sums over examples, and what came of them.
    sums: frozenset[Site] = frozenset()
    statistics: frozenset[Site] = frozenset()  # those that came to it by way of the examples
    known: Known = None
    has_own_weights: bool = False  # whether a node's own weights enter it other than by examples


def site_of_result(equation: Site, index: int) -> Site:
    """Names one result of an equation, apart from the equations in its bodies."""
    return *equation, -1, index


def derive(held: Distribution, sources: Iterable[Value]) -> Value:
    """Returns the value of an array that is computed from others."""
    sums, statistics, has_own_weights = frozenset(), frozenset(), False
    for source in sources:
        sums |= source.sums
        statistics |= source.statistics
        has_own_weights |= source.has_own_weights
    return Value(held, sums, statistics, has_own_weights=has_own_weights)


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
    # The positions of the operands to which the first results, sums over examples, are added at the
    # end of their routes: the array of a scatter, or the carry of a scan.
    starts: Sequence[int] = ()


class Plan(NamedTuple):
    """How one node evaluates a jaxpr."""

    jaxpr: Any
    constants: Sequence[Any]
    instructions: Sequence[Instruction]
    results: Sequence[Route]
