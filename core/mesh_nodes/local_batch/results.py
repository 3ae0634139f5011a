"""Plans a step in local-batch mode so that its metrics still cover the global batch.

A training step usually ends by computing metrics: it divides a sum by a count, takes an
exponential, or adds to a running total. The per-node sums are combined across the nodes, and these
final equations are evaluated a second time, in their global-batch form, on the combined sums. Only
scalars are communicated for this purpose, unless the step returns arrays. The gradient never
depends on the combined sums.
"""

import functools
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, Literal, Var, jaxprs_in_params

from ...jax_tools import paths
from ...jax_tools.paths import Path
from ..mapping import Nodes
from ..partitioning import conversions
from ..partitioning.control_flow import Context
from ..partitioning.distributions import (
    PARTIAL,
    REPLICATED,
    VARYING,
    Distribution,
    is_float,
    shape_of,
    shard_evenly,
    size_of,
)
from ..partitioning.planning import StepPlan, plan_step
from ..partitioning.plans import FlatJaxpr, Instruction, Plan, Site, Value
from ..partitioning.update_call import update_p
from ..state import is_in_state
from ..tracing import TracedStep
from . import alignment, deviations, growth, mixing
from .alignment import Counterparts
from .growth import Growth, Source
from .planning import NodePlanner

OWN_EXAMPLES = (
    "each node computes the loss and gradient on its local examples, so sums, contrastive terms "
    "and statistics in the loss only see a node's part of the batch"
)


class _Bookkeeping(NamedTuple):
    """The equations that are repeated for the whole batch, and the sums from which they start."""

    equations: list[JaxprEqn]
    sums: list[tuple[JaxprEqn, Any]]  # each with the equation that computes it
    joined: dict[Any, Any]  # for a variable of a node, the one that stands for the whole batch


def plan_local_step(
    part: TracedStep,
    whole: TracedStep,
    inputs: Sequence[Distribution],
    nodes: Nodes,
    local_metrics: bool,
) -> StepPlan:
    """Plans a step that was traced for a node's `part` and for the `whole` batch."""
    rows = _find_rows(part, whole, nodes)
    held = [REPLICATED if x == REPLICATED else VARYING for x in inputs]
    planned, is_inexact = _plan_with_totals(part.jaxpr, whole.jaxpr, held, nodes, local_metrics)
    pairs = zip(part.outputs, planned.plan.results, strict=True)
    routes = [(rows[path],) if path in rows else route for path, route in pairs]

    # The report names results that vary between the nodes anyway.
    flags = zip(part.outputs, routes, is_inexact, strict=True)
    flagged = [path for path, route, flag in flags if flag and route[-1] != VARYING]
    reordered = deviations.find_reordered(whole, rows, inputs, nodes)
    of_own_sums = [path for path in flagged if not is_in_state(path) and path not in reordered]
    inexact = {
        "per-node sums are used instead of global sums to compute": of_own_sums,
        "rows are computed per node and concatenated in node order in": reordered,
    }
    differences = [f"{what} {paths.show_all(found)}" for what, found in inexact.items() if found]
    plan = planned.plan._replace(results=routes)
    return planned._replace(plan=plan, differences=planned.differences + differences)


def _plan_with_totals(
    part: Any, whole: Any, inputs: Sequence[Distribution], nodes: Nodes, local_metrics: bool
) -> tuple[StepPlan, list[bool]]:
    """Plans first what the nodes do alone, then the totals, and then the bookkeeping.

    Returns:
        The plan, and for each result whether it may differ from the global batch's.
    """
    own, other = alignment.inline_calls(part), alignment.inline_calls(whole)
    counterparts = alignment.find_counterparts(own, other)
    sources = list(map(growth.of_argument, own.invars, other.invars))
    growths = growth.Analysis(counterparts, nodes.number).follow(own, sources, Context())
    growths = growth.keep_shifts_on_node(own, growths)
    bookkeeping = _find_bookkeeping(own, counterparts, growths)

    variables = [*own.constvars, *own.invars, *(x for each in own.eqns for x in each.outvars)]
    planner = _StepPlanner(nodes, counterparts, local_metrics)
    alone, values = planner.plan(own._replace(outvars=variables), [*map(Value, inputs)], Context())
    held = {variable: value.held for variable, value in zip(variables, values, strict=True)}
    totals = [
        _plan_total(equation, x, bookkeeping.joined[x], growths[x], held, local_metrics)
        for equation, x in bookkeeping.sums
    ]
    held |= {x.equation.outvars[0]: x.results[0][-1] for x in totals}
    pairs = zip(own.outvars, other.outvars, strict=True)
    outputs = [_for_whole(*pair, bookkeeping.joined) for pair in pairs]
    rest = FlatJaxpr([], [], list(held), bookkeeping.equations, outputs)
    last = plan_step(rest, list(held.values()), nodes, local_metrics).plan

    instructions = [*alone.instructions, *totals, *last.instructions]
    plan = Plan(own._replace(outvars=outputs), own.consts, instructions, last.results)
    recomputed = bookkeeping.joined.keys() - {variable for _, variable in bookkeeping.sums}
    is_nonlinear = deviations.find_nonlinear(own, growths, recomputed, planner.inexact)
    is_mixed = mixing.find_mixed(own, other, counterparts)
    is_inexact = [*map(operator.or_, is_nonlinear, is_mixed)]
    return StepPlan(plan, [OWN_EXAMPLES], planner.divides_gradients), is_inexact


class _StepPlanner(NodePlanner):
    """In a scan over several steps, plans each with the bookkeeping of a step of its own."""

    def __init__(self, nodes: Nodes, counterparts: Counterparts, local_metrics: bool):
        super().__init__(nodes, counterparts)
        self._has_local_metrics = local_metrics
        self.inexact: dict[Site, list[bool]] = {}  # for the results of each such scan

    def plan(
        self, jaxpr: Any, inputs: Sequence[Value], around: Context
    ) -> tuple[Plan, list[Value]]:
        whole = self._counterparts.get(around.site)
        if whole is None or not growth.scans_steps(whole):
            return super().plan(jaxpr, inputs, around)
        held, body = [x.held for x in inputs], whole.params["jaxpr"]
        planned, self.inexact[around.site] = _plan_with_totals(
            jaxpr, body, held, self.nodes, self._has_local_metrics
        )
        self.divides_gradients |= planned.divides_gradients
        routes = [(*x, REPLICATED) if x[-1] == PARTIAL else x for x in planned.plan.results]
        return planned.plan._replace(results=routes), [Value(x[-1]) for x in routes]


def _find_rows(part: TracedStep, whole: TracedStep, nodes: Nodes) -> dict[Path, Distribution]:
    """Returns how the nodes share each output that has a row for each example."""
    if unmatched := part.outputs.keys() ^ whole.outputs.keys():
        raise ValueError(
            "the step must return the same pytree structure for every batch size, but "
            f"{paths.show(min(unmatched))} is not returned for both the global batch and a node's "
            "shard. Stack per-example outputs into one array."
        )
    rows = {}
    for path, own in part.outputs.items():
        shape = whole.outputs[path].shape
        if own.shape == shape:
            continue
        dimension = alignment.find_longer_dimension(own.shape, shape, nodes.number)
        if dimension is None:
            raise ValueError(
                f"the step's output {paths.show(path)} must have a row for each example, or a "
                f"shape that does not depend on the batch size, got {own.shape} for one node's "
                f"shard and {shape} for the global batch. Remove it from the step's outputs."
            )
        rows[path] = shard_evenly(shape, dimension, nodes.number)
    return rows


def _find_bookkeeping(
    jaxpr: FlatJaxpr, counterparts: Counterparts, growths: dict[Any, Growth]
) -> _Bookkeeping:
    """Goes back from the results to the sums over examples, and forward again for the whole."""
    lacking = _find_lacking(jaxpr, counterparts, growths)
    wanted = {x for x in jaxpr.outvars if not isinstance(x, Literal)}
    for_arrays = {x for x in wanted if size_of(x) > 1}
    repeated = set()
    for position, equation in reversed(list(enumerate(jaxpr.eqns))):
        if wanted.isdisjoint(equation.outvars) or not _is_plain(
            equation, counterparts.get((position,))
        ):
            continue
        operands = [x for x in equation.invars if not isinstance(x, Literal)]
        leads_to_array = not for_arrays.isdisjoint(equation.outvars)
        arrays = [x for x in operands if size_of(x) > 1 and growths[x].source == Source.SUMMARY]
        if lacking.isdisjoint(operands) and (leads_to_array or not arrays):
            repeated.add(position)
            wanted.update(operands)
            for_arrays.update(operands if leads_to_array else ())

    found = _Bookkeeping([], [], {})
    for position, equation in enumerate(jaxpr.eqns):
        if position not in repeated:
            for variable in equation.outvars:
                if variable in wanted and _has_total(variable, growths[variable]):
                    found.sums.append((equation, variable))
                    found.joined[variable] = Var(variable.aval)
            continue
        operands = [
            _for_whole(own, other, found.joined)
            for own, other in zip(equation.invars, counterparts[position,].invars, strict=True)
        ]
        if any(new is not old for new, old in zip(operands, equation.invars, strict=True)):
            results = [Var(x.aval) for x in equation.outvars]
            found.joined.update(zip(equation.outvars, results, strict=True))
            found.equations.append(equation.replace(operands, results))
    return found


def _find_lacking(
    jaxpr: FlatJaxpr, counterparts: Counterparts, growths: dict[Any, Growth]
) -> set[Any]:
    """Returns the variables that have no value for the whole batch, and so must meet no total."""
    lacking = {x for x in jaxpr.invars if growths[x].source == Source.ROWS}
    for position, equation in enumerate(jaxpr.eqns):
        operands = [x for x in equation.invars if not isinstance(x, Literal)]
        is_repeatable = _is_plain(equation, counterparts.get((position,)))
        follows = is_repeatable and lacking.isdisjoint(operands)
        # Arrays are joined only on their way to a returned array, and never for a single number.
        if all(size_of(x) == 1 for x in equation.outvars):
            follows &= all(size_of(x) == 1 for x in operands if growths[x].source == Source.SUMMARY)
        for result in equation.outvars:
            source = growths[result].source
            has_value = source == Source.SUMMARY and (
                follows or _has_total(result, growths[result])
            )
            if source > Source.ARGUMENTS and not has_value:
                lacking.add(result)
    return lacking


def _is_plain(equation: JaxprEqn, whole: JaxprEqn | None) -> bool:
    """Tells whether an equation has no body and no effect, and the same shapes for the whole."""
    if whole is None or equation.effects:
        return False
    own, others = ((*x.invars, *x.outvars) for x in (equation, whole))
    has_body = any(shape_of(x) for body in jaxprs_in_params(equation.params) for x in body.invars)
    is_control = equation.primitive.name in ("scan", "while", "cond", update_p.name)
    return list(map(shape_of, own)) == list(map(shape_of, others)) and not (has_body or is_control)


def _for_whole(own: Any, other: Any, joined: dict[Any, Any]) -> Any:
    if isinstance(own, Literal):
        return other if growth.differs(own, other) else own
    return joined.get(own, own)


def _has_total(variable: Any, found: Growth) -> bool:
    if found.source != Source.SUMMARY:
        return False
    if found.extreme is not None:
        return True
    return found.power is not None if is_float(variable) else found.power == 1


def _plan_total(
    equation: JaxprEqn,
    variable: Any,
    total: Any,
    found: Growth,
    held: dict[Any, Distribution],
    local_metrics: bool,
) -> Instruction:
    """Plans to turn a node's sum, mean or extreme into that of the whole batch."""
    if local_metrics and size_of(variable) == 1:
        result = VARYING
    else:  # Counts and extremes have no mean, and are combined at once.
        result = PARTIAL if is_float(variable) and found.extreme is None else REPLICATED
    operands = [variable] if found.start is None else [variable, equation.invars[found.start]]
    return Instruction(
        equation.replace(operands, [total]),
        [(held[x],) for x in operands],
        [(result,)],
        run=functools.partial(_total, found, result),
    )


def _total(found: Growth, held: Distribution, operands: Sequence[Any], nodes: Nodes) -> list[Any]:
    own, *start = operands
    own = own - start[0] if start else own
    if held == REPLICATED:
        total = conversions.combine(own, found.extreme or "sum", nodes)
    elif found.power:
        factor = nodes.number**found.power
        total = own * (int(factor) if found.power == 1 else factor)
    else:  # A mean is the mean of the nodes'. With `local_metrics`, an extreme is a node's own.
        total = own
    return [start[0] + total if start else total]
