"""Plans how function calls, conditionals and loops are partitioned across the nodes.

The body of each such equation is a jaxpr, which is planned recursively with the same rules as the
training step.
"""

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from jax.extend.core import JaxprEqn

from ...jax_tools import jaxprs
from ..dependence import NO_LABELS, Labels, propagate
from ..mapping import Nodes
from .dimensions import Split
from .distributions import (
    PARTIAL,
    REPLICATED,
    VARYING,
    Distribution,
    Kind,
    is_float,
    join,
    shape_of,
    shard_evenly,
    type_of,
)
from .local_sums import Uses
from .plans import Instruction, Plan, Route, Site, Value, among_examples, derive, site_of_result
from .update_call import find_calls

Planned = tuple[Instruction, list[Value]]


class Context(NamedTuple):
    """Where an equation stands in the step."""

    site: Site = ()
    is_backward: bool = False  # whether it belongs to the backward pass of a gradient
    is_repeated: bool = False  # whether it repeats the forward pass there, for `jax.checkpoint`
    is_one_nodes: bool = False  # whether it is in an iteration that only one node takes

    def enter(self, index: int, equation: JaxprEqn) -> "Context":
        """Returns the context of an equation, or of one of its bodies, inside this one."""
        inside = self.in_scopes(str(equation.source_info.name_stack))
        return inside._replace(site=(*self.site, index))

    def in_scopes(self, names: str) -> "Context":
        """Reads the names that JAX gives to the equations of its transformations."""
        return self._replace(
            is_backward=self.is_backward or "transpose(" in names,
            is_repeated=self.is_repeated or "rematted_computation" in names,
        )

    @property
    def computes_gradient(self) -> bool:
        """Tells whether the equation is of a backward pass, and does not repeat a forward one."""
        return self.is_backward and not self.is_repeated


class Planner(Protocol):
    """What control flow needs of `planning.Planner`, which calls it."""

    nodes: Nodes
    batch_sizes: set[int]
    uses: Uses

    def plan(
        self, jaxpr: Any, inputs: Sequence[Value], around: Context
    ) -> tuple[Plan, list[Value]]:
        """Plans a body."""
        ...

    def convert(
        self, value: Value, variable: Any, wanted: Distribution | None, equation: JaxprEqn
    ) -> tuple[Route, Value]:
        """Plans to bring an array into a distribution."""
        ...

    def convert_operands(
        self, equation: JaxprEqn, operands: Sequence[Value], wanted: Sequence[Distribution | None]
    ) -> tuple[list[Route], list[Value]]:
        """Does `convert` for each operand of an equation."""
        ...


def plan(
    planner: Planner, equation: JaxprEqn, operands: list[Value], context: Context
) -> Planned | None:
    """Plans an equation that has bodies; returns None for any other."""
    name = equation.primitive.name
    if (called := jaxprs.called_jaxpr(equation)) is not None:
        body, results = planner.plan(called, operands, context)
        routes = [(x.held,) for x in operands]
        return Instruction(equation, routes, body.results, bodies=[body]), results
    if name == "cond":
        return _branches(planner, equation, operands, context)
    if name == "scan":
        divided = _divided_scan(planner, equation, operands, context)
        return divided or _scan(planner, equation, operands, context)
    if name == "while":
        return _while(planner, equation, operands, context)
    return None


def _unite(first: Value, second: Value) -> Value:
    """Returns a value that can stand for both; of two shardings it takes the first."""
    united = derive(join([first.held, second.held]), [first, second])
    return among_examples(united) if united.held.kind == Kind.SHARDED else united


def _ending_in(
    planner: Planner,
    equation: JaxprEqn,
    body: Plan,
    results: Sequence[Value],
    wanted: Sequence[Value],
) -> Plan:
    """Lets a body convert its first results to the distributions of `wanted`."""
    routes = [
        planner.convert(value, variable, target.held, equation)[0]
        for value, variable, target in zip(results, body.jaxpr.outvars, wanted, strict=False)
    ]
    return body._replace(results=[*routes, *body.results[len(routes) :]])


def _branches(
    planner: Planner, equation: JaxprEqn, operands: list[Value], context: Context
) -> Planned:
    index, *arguments = operands
    if index.held == VARYING:  # `vmap` then gives each node a copy of every argument
        arguments = [_unite(x, index) if x.held == REPLICATED else x for x in arguments]
    branches = [
        planner.plan(branch, arguments, context.enter(number, equation))
        for number, branch in enumerate(equation.params["branches"])
    ]
    # An index that varies between the nodes makes all results vary.
    alternatives = zip(*(results for _, results in branches), strict=True)
    results = [functools.reduce(_unite, values, index) for values in alternatives]
    bodies = [_ending_in(planner, equation, *branch, results) for branch in branches]
    routes = [(x.held,) for x in operands]
    return Instruction(equation, routes, [(x.held,) for x in results], bodies=bodies), results


def _settle_carry(carry: list[Value], advance: Callable[[list[Value]], list[Value]]) -> list[Value]:
    """Widens the carry of a loop until it holds what an iteration makes of it."""
    carry = [value._replace(known=None) for value in carry]
    while (widened := list(map(_unite, carry, advance(carry)))) != carry:
        carry = widened
    return carry


def _shift(value: Value, by: int) -> Value:
    """Follows the sharded dimension when a scan takes off or adds a leading one."""
    held = value.held
    if held.kind == Kind.SHARDED:
        held = held._replace(dimension=held.dimension + by)
    return value._replace(held=held, known=None)


def _is_scanned_along_examples(value: Value) -> bool:
    return value.held.kind == Kind.SHARDED and value.held.dimension == 0


def _scan(planner: Planner, equation: JaxprEqn, operands: list[Value], context: Context) -> Planned:
    """Plans a scan of which every node takes all iterations."""
    constants, carry, scanned = jaxprs.split_scan(equation.params, operands)
    _, _, variables = jaxprs.split_scan(equation.params, list(equation.invars))
    for index, (value, variable) in enumerate(zip(scanned, variables, strict=True)):
        if _is_scanned_along_examples(value):  # which then are batches, with examples next
            held = shard_evenly(shape_of(variable), 1, planner.nodes.number)
            scanned[index] = value._replace(held=held)
    slices = [_shift(value, -1) for value in scanned]

    @functools.cache
    def plan_body(*carry: Value) -> tuple[Plan, list[Value]]:
        return planner.plan(equation.params["jaxpr"], [*constants, *carry, *slices], context)

    carry = _settle_carry(carry, lambda carry: plan_body(*carry)[1])
    body, results = plan_body(*carry)
    body = _ending_in(planner, equation, body, results, carry)
    wanted = [x.held for x in (*constants, *carry, *scanned)]
    routes, _ = planner.convert_operands(equation, operands, wanted)
    results = [*carry, *(_shift(value, 1) for value in results[len(carry) :])]
    return Instruction(equation, routes, [(x.held,) for x in results], bodies=[body]), results


def _divided_scan(
    planner: Planner, equation: JaxprEqn, operands: list[Value], context: Context
) -> Planned | None:
    """Plans a scan over examples, as of ``jax.lax.map``, of which each node takes its own."""
    options, num_nodes = equation.params, planner.nodes.number
    constants, carry, scanned = jaxprs.split_scan(options, operands)
    _, _, variables = jaxprs.split_scan(options, list(equation.invars))
    along = [i for i, value in enumerate(scanned) if _is_scanned_along_examples(value)]
    if not along or not _only_accumulates(equation):
        return None
    # Microbatches are better divided themselves, since they are to limit a device's memory.
    can_divide = all(
        shard_evenly(shape_of(variables[i]), 1, num_nodes) != REPLICATED for i in along
    )
    if can_divide and options["length"] not in planner.batch_sizes:
        return None

    examples = scanned[along[0]].held
    wanted: list[Distribution | None] = [None] * (len(constants) + len(carry))
    routes, sharded = planner.convert_operands(
        equation, operands, wanted + [examples] * len(scanned)
    )
    positions = {index: len(constants) + index for index in range(len(carry))}
    forwarded = {i: positions[i] for i, is_kept in enumerate(_find_kept(equation)) if is_kept}
    starts = {index: position for index, position in positions.items() if index not in forwarded}
    inputs = [
        Value(VARYING) if position in starts.values() or value.held == examples else value
        for position, value in enumerate(sharded)
    ]
    body, results = planner.plan(options["jaxpr"], inputs, context._replace(is_one_nodes=True))

    rows = functools.reduce(_unite, sharded, Value(examples))
    results = [rows] * len(results)
    for index, position in forwarded.items():
        results[index] = operands[position]
    are_gradients = _find_gradients(options["jaxpr"], context)
    for index, position in starts.items():
        site = site_of_result(context.site, index)
        planner.uses.in_products.add(site)
        if are_gradients[index]:
            planner.uses.backward.add(site)
        total = rows._replace(held=PARTIAL, needs_total=True)
        results[index] = total._replace(has_own_weights=sharded[position].has_own_weights)
    split = Split((*[None] * len(wanted), *[0] * len(scanned)), 0)
    held = [(x.held,) for x in results]
    return Instruction(equation, routes, held, split, [body], starts, forwarded), results


def _find_kept(scan: JaxprEqn) -> list[bool]:
    """Tells for each array of a carry whether it never changes, as the gradient of a total."""
    body = scan.params["jaxpr"]
    _, carry, _ = jaxprs.split_scan(scan.params, list(body.invars))
    return [before is after for before, after in zip(carry, body.outvars, strict=False)]


def _find_gradients(body: Any, context: Context) -> list[bool]:
    """Tells for each result of a jaxpr whether a backward pass, in it or around it, computes it."""

    def visit(equation: JaxprEqn, operands: list[Labels], scopes: str) -> Labels:
        if context.in_scopes(scopes).computes_gradient:
            return frozenset(["gradient"])
        return NO_LABELS.union(*operands)

    inputs = [NO_LABELS] * len(body.invars)
    return [bool(labels) for labels in propagate(body, inputs, visit)]


def _only_accumulates(scan: JaxprEqn) -> bool:
    """Tells whether the order of iterations is of no account: they only add floats to the carry."""
    body = scan.params["jaxpr"]
    is_pure = not body.effects and not find_calls(body)
    carry = zip(_find_kept(scan), find_totals(scan), body.outvars, strict=False)
    return is_pure and all(is_kept or (is_total and is_float(x)) for is_kept, is_total, x in carry)


def find_totals(scan: JaxprEqn) -> list[bool]:
    """Tells for each array of a carry whether the iterations only add to it."""
    body = scan.params["jaxpr"]
    _, carry, _ = jaxprs.split_scan(scan.params, list(body.invars))
    read = [*(x for equation in body.eqns for x in equation.invars), *body.outvars]
    num_uses = collections.Counter(map(id, read))
    additions = {
        id(term): equation.outvars[0]
        for equation in body.eqns
        if equation.primitive.name in ("add", "add_any") or _only_fixes_type(equation)
        for term in equation.invars
    }

    def is_total(total: Any, result: Any) -> bool:
        while total is not result and num_uses[id(total)] == 1 and id(total) in additions:
            total = additions[id(total)]
        return total is result and num_uses[id(total)] == 1

    pairs = zip(carry, body.outvars, strict=False)
    return [before is not after and is_total(before, after) for before, after in pairs]


def _only_fixes_type(equation: JaxprEqn) -> bool:
    """Recognizes the cast that JAX gives a total which has begun as a Python number."""
    is_cast = equation.primitive.name == "convert_element_type"
    return is_cast and type_of(equation.invars[0]).dtype == equation.params["new_dtype"]


def _while(
    planner: Planner, equation: JaxprEqn, operands: list[Value], context: Context
) -> Planned | None:
    options = equation.params
    if options["cond_jaxpr"].out_avals[0].shape:  # `vmap` has left a condition for each example
        return None
    of_condition, of_body, carry = jaxprs.split_while(options, operands)

    @functools.cache
    def plan_both(*carry: Value) -> tuple[Plan, Plan, list[Value]]:
        condition, (goes_on,) = planner.plan(
            options["cond_jaxpr"], [*of_condition, *carry], context.enter(0, equation)
        )
        body, results = planner.plan(
            options["body_jaxpr"], [*of_body, *carry], context.enter(1, equation)
        )
        body = _ending_in(planner, equation, body, results, carry)
        return condition, body, [_unite(value, goes_on) for value in results]

    carry = _settle_carry(carry, lambda carry: plan_both(*carry)[2])
    condition, body, _ = plan_both(*carry)
    wanted = [x.held for x in (*of_condition, *of_body, *carry)]
    routes, _ = planner.convert_operands(equation, operands, wanted)
    results = [(x.held,) for x in carry]
    return Instruction(equation, routes, results, bodies=[condition, body]), carry
