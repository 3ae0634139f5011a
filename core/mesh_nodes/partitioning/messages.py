"""Lists the arrays that a partitioned step sends between nodes outside the optimizer.

`findings` uses the list for the traffic report, and to warn about large uncompressed transfers.
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import jax

from ...jax_tools import jaxprs
from ...wire import notes, ring
from ..mapping import Nodes
from .distributions import PARTIAL, REPLICATED, Kind, read_sharding, shape_of
from .plans import Plan, Route
from .shardings import maps_over_nodes

AVERAGED = "differs between nodes and is averaged across them"
GATHERED = "is combined with examples from other nodes"
# They have no rule here, but the compiler divides them as it does in the unchanged program.
_LEFT_TO_THE_COMPILER = {"custom_partitioning", "custom_linear_solve", "while"}


def list_sent(plan: Plan, nodes: Nodes, callers: Sequence[Any] = ()) -> Iterator[notes.Miss]:
    """Yields each array that is sent, without single numbers; `callers` are equations around it."""
    for equation, operands, results, _, bodies, *_, run in plan.instructions:
        stack = equation, *callers
        if run is None and maps_over_nodes(equation, nodes):
            # What it gives to all nodes, it has summed over them.
            results = [
                (PARTIAL, read_sharding(jax.NamedSharding(nodes.mesh, spec), shape_of(x), nodes))
                for x, spec in zip(equation.outvars, equation.params["out_specs"], strict=True)
            ]
        elif equation.primitive.name not in _LEFT_TO_THE_COMPILER:
            yield from _describe(equation.invars, operands, stack, nodes.number)
        yield from _describe(equation.outvars, results, stack, nodes.number)
        for body in bodies:
            for miss in list_sent(body, nodes, stack):
                yield miss._replace(num_bytes=miss.num_bytes * equation.params.get("length", 1))
    yield from _describe(plan.jaxpr.outvars, plan.results, callers, nodes.number)


def _describe(
    variables: Sequence[Any], routes: Sequence[Route], stack: Sequence[Any], num_nodes: int
) -> Iterator[notes.Miss]:
    for variable, route in zip(variables, routes, strict=True):
        size = math.prod(shape_of(variable))
        for old, new in itertools.pairwise(route):
            if new != REPLICATED or size == 1:
                continue
            num_bytes = size * variable.aval.dtype.itemsize
            # Equations inside the functions of `jax.numpy` have no line of the user's.
            line = next(filter(None, map(jaxprs.locate, stack)), "the end of the step")
            name = f"an array {list(shape_of(variable))} at {line}"
            if old.kind == Kind.SHARDED:  # At the least, a node's part is dealt to all anew.
                yield notes.Miss(name, num_bytes * (num_nodes - 1) / num_nodes**2, GATHERED)
            else:
                yield notes.Miss(name, ring.all_reduce_bytes(num_bytes, num_nodes), AVERAGED)
