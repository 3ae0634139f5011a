"""Executes a partitioning plan for one node, inside the ``jax.vmap`` over all nodes.

For each jaxpr equation, the evaluator converts the operands to their planned distributions, runs
the equation on the node's arrays, and converts the outputs.
"""

import functools
import itertools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ...jax_tools import jaxprs
from ..mapping import Nodes
from . import conversions, dimensions, shardings
from .distributions import REPLICATED
from .plans import FlatJaxpr, Instruction, Plan, Route
from .update_call import update_p


def evaluate(plan: Plan, arguments: Sequence[Any], nodes: Nodes) -> list[Any]:
    """Evaluates a jaxpr for one node's arguments."""
    instructions = iter(plan.instructions)

    def follow(array: Any, route: Route) -> Any:
        for old, new in itertools.pairwise(route):
            array = conversions.convert(array, old, new, nodes)
        return array

    def run(equation: JaxprEqn, given: list[Any]) -> list[Any]:
        instruction = next(instructions)
        with jax.sharding.use_abstract_mesh(nodes.mesh.abstract_mesh):
            operands = list(map(follow, given, instruction.operands))
            results = list(map(follow, _execute(instruction, operands, nodes), instruction.results))
            for index, position in instruction.starts.items():
                results[index] = operands[position] + results[index]
            for index, position in instruction.forwarded.items():
                results[index] = follow(given[position], instruction.results[index])
        return results

    equations = [instruction.equation for instruction in plan.instructions]
    jaxpr = plan.jaxpr
    program = FlatJaxpr(jaxpr.constvars, plan.constants, jaxpr.invars, equations, jaxpr.outvars)
    results = jaxprs.interpret(
        program, arguments, run, lambda _, x: shardings.forget_type(x, nodes)
    )
    return list(map(follow, results, plan.results))


def _execute(instruction: Instruction, operands: list[Any], nodes: Nodes) -> Sequence[Any]:
    equation, split = instruction.equation, instruction.split
    if instruction.run is not None:
        return instruction.run(operands, nodes)
    if equation.primitive is update_p:
        call = equation.params["call"]
        results = call.run(operands, call.uses)
        return shardings.follow_types(equation, results, nodes)
    if instruction.bodies:
        rule = {"cond": _branch, "scan": _scan, "while": _while}.get(equation.primitive.name, _call)
        return rule(instruction, operands, nodes)
    if split is None:
        is_whole = all(route[-1] == REPLICATED for route in instruction.operands)
        return shardings.bind(equation, operands, nodes, is_whole)

    equation = equation.replace(params=dimensions.local_options(equation, split, nodes.number))
    if split.column is not None:
        operands[1] = _count_from_zero(operands[1], split)
    if equation.primitive.name == "gather" and instruction.operands[0][-1] == REPLICATED:
        # Otherwise XLA sends activations between nodes for a lookup in a sharded embedding.
        operands[0] = conversions.copy_to_nodes(operands[0], nodes)
    if split.result is None:
        return [_reduce(instruction._replace(equation=equation), operands, nodes)]
    return shardings.bind(equation, operands, nodes, is_whole=False)


def _count_from_zero(indices: jax.Array, split: dimensions.Split) -> jax.Array:
    """Replaces the examples' positions in the batch by those in a node's part."""
    along = functools.partial(jax.lax.broadcasted_iota, indices.dtype, indices.shape)
    assert split.operands[1] is not None
    return jnp.where(along(indices.ndim - 1) == split.column, along(split.operands[1]), indices)


def _reduce(instruction: Instruction, operands: list[Any], nodes: Nodes) -> jax.Array:
    """Evaluates a reduction over the examples, without the array that it is added to."""
    equation = instruction.equation
    (own,) = shardings.bind(equation, _without_starts(instruction, operands), nodes, is_whole=False)
    how = dimensions.EXTREMES.get(equation.primitive.name, "sum")
    (route,) = instruction.results
    if route[0] == REPLICATED:  # a count or an extreme, which cannot be partial
        return conversions.combine(own, how, nodes)
    if how == "sum":
        return conversions.keep_on_node(own, nodes) * nodes.number  # whose mean is the sum
    return own  # with `local_metrics`, a node's own extreme is its estimate


def _without_starts(instruction: Instruction, operands: list[Any]) -> list[Any]:
    """Puts zeros in place of the operands that sums are added to, which must count only once."""
    return [
        jnp.zeros_like(operand) if position in instruction.starts.values() else operand
        for position, operand in enumerate(operands)
    ]


def _call(instruction: Instruction, operands: list[Any], nodes: Nodes) -> Sequence[Any]:
    options = instruction.equation.params
    if options.get("differentiated") and options["prevent_cse"]:
        # As `jax.checkpoint` does: or XLA would keep the forward pass, and not repeat it.
        operands = jax.lax.optimization_barrier(operands)
    return evaluate(instruction.bodies[0], operands, nodes)


def _branch(instruction: Instruction, operands: list[Any], nodes: Nodes) -> Sequence[Any]:
    index, *arguments = operands
    branches = [functools.partial(evaluate, body, nodes=nodes) for body in instruction.bodies]
    platforms = instruction.equation.params.get("branches_platforms")
    if not platforms:
        return jax.lax.switch(index, branches, arguments)
    pairs = zip(platforms, branches, strict=True)
    chosen = {name: branch for names, branch in pairs for name in names or ["default"]}
    return jax.lax.platform_dependent(arguments, **chosen)


def _scan(instruction: Instruction, operands: list[Any], nodes: Nodes) -> Sequence[Any]:
    options = instruction.equation.params
    constants, carry, scanned = jaxprs.split_scan(options, _without_starts(instruction, operands))

    def advance(carry: list[Any], slices: list[Any]) -> tuple[list[Any], list[Any]]:
        results = evaluate(instruction.bodies[0], constants + carry + slices, nodes)
        return results[: len(carry)], results[len(carry) :]

    scan = functools.partial(
        jax.lax.scan, advance, xs=scanned, reverse=options["reverse"], unroll=options["unroll"]
    )
    if instruction.split is None:
        carry, stacked = scan(carry, length=options["length"])
        return [*carry, *stacked]
    # Each node adds up its own iterations, which gives partial sums.
    carry, stacked = scan(carry)
    sums = [x * nodes.number if i in instruction.starts else x for i, x in enumerate(carry)]
    return [*sums, *stacked]


def _while(instruction: Instruction, operands: list[Any], nodes: Nodes) -> Sequence[Any]:
    condition, body = instruction.bodies
    of_condition, of_body, carry = jaxprs.split_while(instruction.equation.params, operands)
    results = jax.lax.while_loop(
        lambda carry: evaluate(condition, of_condition + carry, nodes)[0],
        lambda carry: evaluate(body, of_body + carry, nodes),
        carry,
    )
    is_whole = all(route[0] == REPLICATED for route in instruction.results)
    if is_whole and any(x.primitive.name == "random_bits" for x in jaxprs.walk(body.jaxpr)):
        return shardings.keep_whole(results, nodes)  # as of `jax.random.binomial`
    return results
