"""Decides how every array in a training step's jaxpr is distributed across the nodes.

Planning is a static analysis, which neither traces nor computes anything. It propagates the batch
dimension from the inputs through the equations. An equation that sums over the batch produces a
per-node partial sum. The table in `operations` gives the output distribution of every equation.
"""

import collections
from collections.abc import Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn

from ...jax_tools import jaxprs
from ...jax_tools.jaxprs import CONVOLUTIONS
from ..mapping import Nodes
from ..state import went_apart
from . import control_flow, dimensions, guesses, local_sums, operations, positions, timing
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
    size_of,
)
from .plans import Instruction, Plan, Route, Site, Value, among_examples, derive, site_of_result
from .update_call import find_calls, update_p

_LAYERS = {"dot_general", *CONVOLUTIONS}
_PRODUCTS = {*_LAYERS, "scatter-add"}
_BACKWARD_LAYER: Site = ()  # among an array's statistics if it has gone backward through a layer
_ROOTS = {"sqrt", "rsqrt", "pow"}
_IDENTITIES = {"optimization_barrier", "device_put"}  # each result is its operand
_CHEAPEST = timing.Timing()  # which fixes the time of no total


class StepPlan(NamedTuple):
    """The plan of a whole step, and what it means for the user."""

    plan: Plan
    differences: list[str]  # from the unchanged program
    divides_gradients: bool  # whether any gradient is computed from a node's own examples


def plan_step(
    jaxpr: Any, inputs: Sequence[Distribution], nodes: Nodes, local_metrics: bool = False
) -> StepPlan:
    """Plans a step, after trial plans that show what becomes of each sum."""
    values = [
        Value(held, has_own_weights=held == VARYING, needs_total=held == PARTIAL) for held in inputs
    ]
    batch_sizes = {held.block * nodes.number for held in inputs}
    survey = Planner(nodes, batch_sizes, local=None)
    survey.plan(jaxpr, values, control_flow.Context())
    local = local_sums.choose(survey.uses)

    times = _CHEAPEST
    if any(call.weights_vary for call in find_calls(jaxpr)):
        lazy = Planner(nodes, batch_sizes, local, local_metrics, times=None)
        lazy.plan(jaxpr, values, control_flow.Context())
        times = timing.choose(lazy.needs)

    planner = Planner(nodes, batch_sizes, local, local_metrics, times)
    plan, _ = planner.plan(jaxpr, values, control_flow.Context())
    return StepPlan(plan, list(planner.differences.values()), survey.divides_gradients)


class Planner:
    """Walks through a jaxpr, and collects what it finds on the way.

    Args:
        nodes: the slow axis.
        batch_sizes: the numbers of examples in the arrays of the batch.
        local: the sums that stay with their node; None for all, which shows where they lead.
        local_metrics: whether single numbers stay with their node too.
        times: when totals are taken; None for as late as possible, which shows what needs them.
    """

    def __init__(
        self,
        nodes: Nodes,
        batch_sizes: set[int],
        local: local_sums.LocalSums | None,
        local_metrics: bool = False,
        times: timing.Timing | None = _CHEAPEST,
    ):
        self.nodes, self.batch_sizes, self._local = nodes, batch_sizes, local
        self._local_metrics, self._times = local_metrics, times
        self.uses, self.needs = local_sums.Uses(), timing.Needs()
        self.differences: dict[str, str] = {}  # the first of each kind
        self.divides_gradients = False

    def plan(
        self, jaxpr: Any, inputs: Sequence[Value], around: control_flow.Context
    ) -> tuple[Plan, list[Value]]:
        """Plans a jaxpr, and returns the values of its results too."""
        readers = [*(equation.invars for equation in jaxpr.eqns), jaxpr.outvars]
        num_uses = collections.Counter(id(x) for variables in readers for x in variables)
        instructions: list[Instruction] = []

        def plan_next(equation: JaxprEqn, operands: list[Value]) -> list[Value]:
            context = around.enter(len(instructions), equation)
            instruction, results = self._equation(equation, operands, context)
            routes, values = list(instruction.results), []
            for index, (variable, value) in enumerate(zip(equation.outvars, results, strict=True)):
                if value.held == PARTIAL:
                    site = site_of_result(context.site, index)
                    value = self._follow_sum(value, variable, site, context)
                    if self._is_completed_at_once(value, variable, site, num_uses[id(variable)]):
                        routes[index] = *routes[index], REPLICATED
                        value = value._replace(held=_with_start(REPLICATED, instruction, index))
                values.append(value)
            instructions.append(instruction._replace(results=routes))
            return values

        def of_constant(variable: Any, constant: Any) -> Value:
            return Value(known=positions.of_constant(constant))

        results = jaxprs.interpret(jaxpr, inputs, plan_next, of_constant)
        result_routes = [(x.held,) for x in results]
        return Plan(jaxpr, list(jaxpr.consts), instructions, result_routes), results

    def convert(
        self, value: Value, variable: Any, wanted: Distribution | None, equation: JaxprEqn
    ) -> tuple[Route, Value]:
        """Plans to bring an array into a distribution; None is replicated or varying."""
        route = [value.held]
        if value.held == PARTIAL and wanted not in (PARTIAL, REPLICATED):
            is_local = self._is_local(value, variable)
            route.append(VARYING if is_local else REPLICATED)
            if not is_local:
                self._note_need(value, variable, wanted)
            if is_local and size_of(variable) > 1:
                self._note_difference(value, equation)
            else:
                value = value._replace(sums=frozenset())
        if value.held.kind == Kind.SHARDED and wanted != value.held:
            route.append(REPLICATED)
        if wanted not in (None, route[-1]):
            route.append(wanted)
        if route[-1].kind == Kind.SHARDED:
            value = among_examples(value)
        return tuple(route), value._replace(held=route[-1])

    def convert_operands(
        self, equation: JaxprEqn, operands: Sequence[Value], wanted: Sequence[Distribution | None]
    ) -> tuple[list[Route], list[Value]]:
        """Does `convert` for each operand of an equation."""
        pairs = [
            self.convert(value, variable, distribution, equation)
            for value, variable, distribution in zip(operands, equation.invars, wanted, strict=True)
        ]
        return [route for route, _ in pairs], [value for _, value in pairs]

    def _follow_sum(
        self, value: Value, variable: Any, site: Site, context: control_flow.Context
    ) -> Value:
        """Adds a partial array to its own sums, which shows where it leads, and marks its kind."""
        # Only the array itself can be chosen as local: it never becomes so by meeting a local one.
        if size_of(variable) == 1:
            value = value._replace(needs_total=True)
        elif self._local is None or any(site in chosen for chosen in self._local):
            value = value._replace(needs_total=False)
        if self._is_gradient(value):
            self.uses.backward.add(site)
        if context.computes_gradient and value.has_own_weights:
            # In a backward pass each node's part is meant to meet its own weights.
            self.needs.own_gradients |= value.sums
            value = value._replace(has_own_weights=False)
        return value._replace(sums=value.sums | {site}, since_growth=value.since_growth | {site})

    def _is_gradient(self, value: Value) -> bool:
        return not value.sums.isdisjoint(self.uses.backward)

    def _is_local(self, value: Value, variable: Any) -> bool:
        """Tells whether a node keeps its own part of a sum. Single numbers are cheap to send."""
        return self._local_metrics if size_of(variable) == 1 else not value.needs_total

    def _is_completed_at_once(self, value: Value, variable: Any, site: Site, num_uses: int) -> bool:
        """Tells whether the total of a partial result is taken before an operation needs it."""
        if self._times is None or self._is_local(value, variable):
            return False
        # An array is then sent once, and not once for each of its uses.
        saves_bytes = num_uses > 1 and size_of(variable) > 1
        return site in self._times.at_once or (saves_bytes and site not in self._times.held_back)

    def _note_need(self, value: Value, variable: Any, wanted: Distribution | None) -> None:
        if not self._is_gradient(value):
            self.needs.forward_totals |= value.sums
        elif wanted is not None and wanted.kind == Kind.SHARDED:
            rows = timing.Rows(shape_of(variable), wanted)
            self.needs.spread = dict.fromkeys(value.since_growth, rows) | self.needs.spread
        if value.has_own_weights:
            self.needs.totals_after_weights |= value.sums

    def _note_difference(self, value: Value, equation: JaxprEqn) -> None:
        if self._local is None:
            return
        if value.sums & self._local.batch_statistics:
            what = "batch statistics are those of a node's examples"
        else:
            what = (
                "a norm, a clipping operation or another function of the gradient uses each "
                "node's local gradient instead of the global gradient"
            )
        if self.differences.get(what, what) == what:  # JAX has no line for some equations
            line = jaxprs.locate(equation)
            self.differences[what] = f"{what}, at {line}" if line else what

    def _equation(
        self, equation: JaxprEqn, operands: list[Value], context: control_flow.Context
    ) -> tuple[Instruction, list[Value]]:
        name = equation.primitive.name
        if equation.primitive is update_p:
            return self._update(equation, operands)
        if planned := control_flow.plan(self, equation, operands, context):
            return planned
        if name in _IDENTITIES:
            routes = [(x.held,) for x in operands]
            return Instruction(equation, routes, routes), operands

        if name in _PRODUCTS:
            result = site_of_result(context.site, 0)
            self.uses.in_products.update([result], *(x.sums for x in operands))
        has_weights = any(x.held.kind != Kind.SHARDED and not x.sums for x in operands)
        is_layer = name in _LAYERS and has_weights  # and no product of examples with each other
        if is_layer and not context.is_backward:
            self.uses.before_layers.update(*(x.statistics for x in operands))
        if name in _ROOTS:
            self.uses.under_roots.update(operands[0].sums)
        if found := self._find_split(equation, operands):
            instruction, results = self._divided(equation, operands, *found, context)
        else:
            instruction, results = self._undivided(equation, operands, context)
        if is_layer and context.computes_gradient:
            results = [x._replace(statistics=x.statistics | {_BACKWARD_LAYER}) for x in results]
        known = positions.of_result(equation, [x.known for x in operands])
        return instruction, [value._replace(known=known) for value in results]

    def _find_split(
        self, equation: JaxprEqn, operands: list[Value]
    ) -> tuple[dimensions.Split, int] | None:
        """Returns a split and its block. Where operands disagree, the largest stays as it is."""
        known = [x.known for x in operands]
        for index in guesses.sharded_by_size(equation, operands):
            held = operands[index].held
            asked = guesses.read_constraint(equation, self.nodes)
            if asked.kind == Kind.SHARDED and asked.dimension != held.dimension:
                return None  # the program knows better where its examples are
            if split := dimensions.find_split(equation, index, held, known, self.nodes.number):
                return split, held.block
        return None

    def _divided(
        self,
        equation: JaxprEqn,
        operands: list[Value],
        split: dimensions.Split,
        block: int,
        context: control_flow.Context,
    ) -> tuple[Instruction, list[Value]]:
        """Plans an equation that each node evaluates for its own examples."""

        def shard(variable: Any, dimension: int | None) -> Distribution | None:
            if dimension is None:
                return None
            if split.groups is not None:  # whose sizes differ between the operands
                return shard_evenly(shape_of(variable), dimension, self.nodes.number)
            return Distribution(Kind.SHARDED, dimension, block)

        wanted = list(map(shard, equation.invars, split.operands))
        routes, sharded = self.convert_operands(equation, operands, wanted)
        result = among_examples(derive(REPLICATED, sharded))
        if not context.is_backward and (sums := derive(REPLICATED, operands).sums):
            self.uses.meetings[context.site] = sums
            result = result._replace(statistics=result.statistics | {context.site})
        if split.result is None:
            return self._reduced(Instruction(equation, routes, (), split), sharded, result, context)
        held = Distribution(Kind.SHARDED, split.result, split.result_block or block)
        results = [result._replace(held=held)] * len(equation.outvars)
        return Instruction(equation, routes, [(held,)] * len(results), split), results

    def _reduced(
        self,
        instruction: Instruction,
        operands: list[Value],
        result: Value,
        context: control_flow.Context,
    ) -> tuple[Instruction, list[Value]]:
        """Plans the result of a sum, a count or an extreme over the examples."""
        name, variable = instruction.equation.primitive.name, instruction.equation.outvars[0]
        if name == "scatter-add":
            instruction = instruction._replace(starts={0: 0})
            result = result._replace(has_own_weights=operands[0].has_own_weights)
        if name not in dimensions.EXTREMES and is_float(variable):
            held, site = PARTIAL, site_of_result(context.site, 0)
            if context.computes_gradient:
                self.uses.backward.add(site)
            if context.is_repeated or (
                context.is_backward and _BACKWARD_LAYER in result.statistics
            ):
                self.uses.after_layers.add(site)
        else:  # Counts and extremes have no mean, and are combined at once.
            held = VARYING if self._local_metrics and size_of(variable) == 1 else REPLICATED
        result = result._replace(held=_with_start(held, instruction, 0), needs_total=True)
        return instruction._replace(results=[(held,)]), [result]

    def _undivided(
        self, equation: JaxprEqn, operands: list[Value], context: control_flow.Context
    ) -> tuple[Instruction, list[Value]]:
        """Plans an equation on arrays of their whole shapes."""
        partial = [index for index, x in enumerate(operands) if x.held == PARTIAL]
        gradients = [index for index in partial if self._is_gradient(operands[index])]
        passing = operations.find_linear(equation, partial, gradients)
        size_before = sum(size_of(equation.invars[index]) for index in passing)
        grows = bool(passing) and size_of(equation.outvars[0]) > size_before
        if grows:
            passing = [i for i in passing if self._may_grow(equation, operands, i, context)]
        wanted = [PARTIAL if index in passing else None for index in range(len(operands))]
        routes, whole = self.convert_operands(equation, operands, wanted)
        computed = derive(join(x.held for x in whole), whole)
        if grows:
            computed = computed._replace(since_growth=frozenset())

        pairs = []
        for index, variable in enumerate(equation.outvars):
            held = computed.held
            rows = (
                self._times.spread.get(site_of_result(context.site, index)) if self._times else None
            )
            if grows and held != PARTIAL and rows and rows.shape == shape_of(variable):
                held = rows.held
            elif held == REPLICATED and not context.is_one_nodes:
                held = guesses.find_examples(equation, operands, variable, self.nodes)
            pairs.append(self.convert(computed, variable, held, equation))
        instruction = Instruction(equation, routes, [route for route, _ in pairs])
        return instruction, [value for _, value in pairs]

    def _may_grow(
        self, equation: JaxprEqn, operands: list[Value], index: int, context: control_flow.Context
    ) -> bool:
        """Tells whether an operand stays partial in an equation whose result is larger than it.

        What has to be completed anyway is sent while it is small, unless that would change values.
        """
        if self._is_local(operands[index], equation.invars[index]):
            return size_of(equation.invars[index]) > 1  # `local_metrics` is for numbers alone
        if self._local is None:
            return False
        if self._times is None or site_of_result(context.site, 0) in self._times.held_back:
            return True
        return any(x.held == VARYING and x.has_own_weights for x in operands)

    def _update(self, equation: JaxprEqn, operands: list[Value]) -> tuple[Instruction, list[Value]]:
        """Plans the optimizer's update, which takes partial gradients as each node's own."""
        call = equation.params["call"]
        wanted = [VARYING if varies else REPLICATED for varies in call.operands_vary]
        for index, gradient in enumerate(operands[: call.num_gradients]):
            self.divides_gradients |= gradient.held in (PARTIAL, VARYING)
            self.uses.statistics |= gradient.statistics - {_BACKWARD_LAYER}
            if call.operands_vary[index]:
                wanted[index] = PARTIAL
                self.uses.optimized |= gradient.sums
            if call.weights_vary:
                self.needs.own_gradients |= gradient.sums
        others = list(zip(operands, call.operands_vary, strict=True))[call.num_gradients :]
        if self._local is not None and any(x.held == VARYING and not may for x, may in others):
            raise ValueError(went_apart("the optimizer's non-gradient input"))
        routes, _ = self.convert_operands(equation, operands, wanted)
        own = Value(VARYING, has_own_weights=True)
        results = [own if varies else Value(REPLICATED) for varies in call.results_vary]
        return Instruction(equation, routes, [(x.held,) for x in results]), results


def _with_start(held: Distribution, instruction: Instruction, index: int) -> Distribution:
    """Returns how a result is held after it has been added to its start, if it has one."""
    if index not in instruction.starts:
        return held
    return join([held, instruction.operands[instruction.starts[index]][-1]])
