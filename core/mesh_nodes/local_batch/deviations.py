"""Finds the outputs that differ between local-batch mode and the original global-batch step.

There are three cases: nonlinear functions of a per-node sum, per-example outputs whose order
changes, and state such as a queue that each node updates from its local examples.
"""

import contextlib
import itertools
from collections.abc import Collection, Sequence
from typing import Any

from jax.extend.core import JaxprEqn, Literal

from ...jax_tools.paths import Path
from .. import influence
from ..mapping import Nodes
from ..partial_evaluation import LAYERS
from ..partitioning import operations
from ..partitioning.distributions import Distribution, size_of
from ..partitioning.planning import plan_step
from ..partitioning.plans import FlatJaxpr, Site
from ..partitioning.update_call import update_p
from ..tracing import TracedStep
from .growth import Growth, Source


def find_nonlinear(
    jaxpr: FlatJaxpr,
    growths: dict[Any, Growth],
    recomputed: Collection[Any],
    of_scans: dict[Site, list[bool]],
) -> list[bool]:
    """Tells which results are nonlinear functions of an array of a node's own sums.

    Args:
        jaxpr: the step of one node.
        growths: the growth of each variable.
        recomputed: the variables that are computed again from the totals of all nodes.
        of_scans: this function's result for the body of each scan over several steps.
    """

    def is_summed(variable: Any) -> bool:
        if isinstance(variable, Literal) or size_of(variable) == 1:
            return False
        return growths[variable].source == Source.SUMMARY and growths[variable].extreme is None

    affected = set()
    for position, equation in enumerate(jaxpr.eqns):
        affected.update(itertools.compress(equation.outvars, of_scans.get((position,), ())))
        if equation.primitive is update_p:
            continue
        summed = [i for i, x in enumerate(equation.invars) if is_summed(x)]
        is_linear = equation.primitive.name in operations.SUMS or (
            operations.find_linear(equation, summed, []) == summed
        )
        if any(x in affected for x in equation.invars if not isinstance(x, Literal)):
            affected.update(equation.outvars)
        elif not is_linear:
            affected.update(x for x in equation.outvars if x not in recomputed)
    return [not isinstance(x, Literal) and x in affected for x in jaxpr.outvars]


def find_reordered(
    whole: TracedStep, rows: dict[Path, Distribution], inputs: Sequence[Distribution], nodes: Nodes
) -> list[Path]:
    """Finds the results whose rows are not in the order of the nodes in the unchanged program."""
    if rows:
        with contextlib.suppress(ValueError):  # from a step that cannot be divided as a whole
            routes = plan_step(whole.jaxpr, inputs, nodes).plan.results
            held = {path: route[-1] for path, route in zip(whole.outputs, routes, strict=True)}
            return [path for path in rows if held[path] != rows[path]]
    return list(rows)


def find_carried(
    traced: TracedStep, outputs: Collection[Path], arguments: Sequence[Path]
) -> list[Path]:
    """Finds those outputs that are a new value of one of these arguments."""
    if not outputs:
        return []

    def rule(equation: JaxprEqn, bits: int) -> int:
        is_model = equation.primitive.name in LAYERS or equation.primitive is update_p
        return 0 if is_model else bits

    bit_of = {path: 1 << i for i, path in enumerate(arguments)}
    results = influence.follow(traced.jaxpr, [bit_of.get(x, 0) for x in traced.inputs], rule)
    sources = dict(zip(traced.outputs, results, strict=True))

    def replaces(output: Path, argument: Path) -> bool:
        new, old = traced.outputs[output], traced.inputs[argument]
        if (new.shape, new.dtype) != (old.shape, old.dtype):
            return False
        # A loss has the shape of any scalar that it depends on, so only a name can tell.
        return output[-1] == argument[-1] or (
            new.size > 1 and sources[output] & bit_of[argument] > 0
        )

    return [output for output in outputs if any(replaces(output, x) for x in arguments)]
