"""Plans local-batch mode, in which every node evaluates the same jaxpr on its local arrays.

In this plan, each array is either replicated or varying (different on each node). The only
communication outside the optimizer averages the optimizer inputs that must be identical on all
nodes: the loss, if it is passed as `value`, and the gradient, if compression is disabled with
``rate=1``.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn

from ...jax_tools import jaxprs
from ..mapping import MAPPED, Nodes
from ..partitioning import control_flow, conversions, shardings
from ..partitioning.distributions import REPLICATED, VARYING, Distribution, is_float, join, shape_of
from ..partitioning.local_sums import LocalSums
from ..partitioning.planning import Planner
from ..partitioning.plans import Instruction, Value
from ..partitioning.update_call import update_p
from ..state import went_apart
from . import draws, inner_maps
from .alignment import Counterparts

_CONSTRAINTS = {"sharding_constraint", "reshard"}


class NodePlanner(Planner):
    """Walks through a jaxpr that was traced for a node's part of the batch.

    Args:
        nodes: the slow axis.
        counterparts: its equations as they are for the whole batch.
        is_inside_map: whether the jaxpr is the body of a ``jax.shard_map``.
    """

    def __init__(self, nodes: Nodes, counterparts: Counterparts, is_inside_map: bool = False):
        super().__init__(nodes, set(), LocalSums(frozenset(), frozenset()))
        self._counterparts, self._is_inside_map = counterparts, is_inside_map

    def _equation(
        self, equation: JaxprEqn, operands: list[Value], context: control_flow.Context
    ) -> control_flow.Planned:
        name, whole = equation.primitive.name, self._counterparts.get(context.site)
        if equation.primitive is update_p:
            return self._update(equation, operands)
        if name == "scan" and (whole is None or _length(whole) != _length(equation)):
            context = context._replace(is_one_nodes=True)  # Its iterations are examples.
        if planned := control_flow.plan(self, equation, operands, context):
            return planned

        held, is_sliced = join(x.held for x in operands), False
        if self._is_inside_map:
            run = functools.partial(inner_maps.bind_in_body, equation)
        elif name == "shard_map":
            inside = NodePlanner(self.nodes, self._counterparts, is_inside_map=True)
            body, _ = inside.plan(equation.params["jaxpr"], operands, context)
            run, held = functools.partial(inner_maps.run_map, equation, body), VARYING
        elif whole is not None and (part := draws.find_slice(equation, whole, self.nodes.number)):
            run = functools.partial(draws.draw_slice, whole, held, part)
            held, is_sliced = VARYING, True
        else:
            run = functools.partial(_bind, equation, [x.held for x in operands])
        # From a key that all nodes share, any other draw for examples would repeat on each node.
        if name in draws.SAMPLERS and operands[0].held == REPLICATED and not is_sliced:
            is_shared = whole is not None and _has_shapes_of(equation, whole)
            if context.is_one_nodes or not is_shared:
                run, held = functools.partial(self._draw_own, equation), VARYING

        results = [Value(held)] * len(equation.outvars)
        routes = [(x.held,) for x in operands]
        return Instruction(equation, routes, [(held,)] * len(results), run=run), results

    def _draw_own(self, equation: JaxprEqn, operands: Sequence[Any], nodes: Nodes) -> Sequence[Any]:
        keys, *others = operands
        if self._is_inside_map:
            own = [draws.fold_in(keys, jax.lax.axis_index(nodes.axis_name)), *others]
            return inner_maps.bind_in_body(equation, own, nodes)
        own = [draws.fold_in(keys, jax.lax.axis_index(MAPPED)), *others]
        return shardings.bind(equation, own, nodes, is_whole=False)

    def _update(self, equation: JaxprEqn, operands: list[Value]) -> control_flow.Planned:
        call = equation.params["call"]
        self.divides_gradients |= any(x.held == VARYING for x in operands[: call.num_gradients])
        routes = []
        for index, (value, may_vary) in enumerate(zip(operands, call.operands_vary, strict=True)):
            is_state = call.num_gradients <= index < call.weights.stop
            if may_vary or value.held == REPLICATED:
                routes.append((value.held,))
            elif is_float(equation.invars[index]) and not is_state:
                routes.append((VARYING, REPLICATED))
            else:
                raise ValueError(went_apart("the optimizer's non-gradient input"))
        results = [Value(VARYING if varies else REPLICATED) for varies in call.results_vary]
        return Instruction(equation, routes, [(x.held,) for x in results]), results


def _length(scan: JaxprEqn) -> int:
    return scan.params["length"]


def _has_shapes_of(part: JaxprEqn, whole: JaxprEqn) -> bool:
    return list(map(shape_of, part.outvars)) == list(map(shape_of, whole.outvars))


def _bind(
    equation: JaxprEqn, held: list[Distribution], operands: Sequence[Any], nodes: Nodes
) -> Sequence[Any]:
    """Evaluates an equation without the slow axis in its shardings."""
    name, is_whole = equation.primitive.name, VARYING not in held
    if name == "gather" and held == [REPLICATED, VARYING]:
        # Otherwise XLA sends activations between nodes for a lookup in a sharded embedding.
        operands = [conversions.copy_to_nodes(operands[0], nodes), operands[1]]
    if is_whole or inner_maps.can_be_batched(equation):
        return shardings.bind(equation, operands, nodes, is_whole and name not in _CONSTRAINTS)
    run = functools.partial(jaxprs.bind, shardings.without_types(equation))
    return conversions.apart(run, operands, nodes)
