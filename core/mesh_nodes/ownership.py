"""Finds what differs between the nodes, by following their gradients through a traced update.

A sum over the nodes is the same on all, and so is anything that is computed from such sums alone.
So no optimizer has to declare which of its arrays the nodes share. These are the rules by which
``jax.vmap`` batches arrays; applying them here spares tracing the optimizer again for each guess.
"""

import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn, Literal, jaxprs_in_params

from .. import annotations, jaxprs

_SHARING = {"psum", "pmax", "pmin", "all_gather"}  # give all nodes one result
_PARTING = {"axis_index", "all_to_all", "reduce_scatter"}  # give each node another


class Ownership(NamedTuple):
    """What each node has for itself when it runs an optimizer."""

    state: Any  # the tree of the optimizer's state, of booleans
    weights: bool


def find_ownership(update: Any, state: Any, axis_name: str) -> Ownership:
    """Follows gradients that differ through any number of updates.

    Args:
        update: the jaxpr from gradients, state and weights to updates and the new state.
        state: of the optimizer; only its structure is used.
        axis_name: by which the optimizer knows the nodes.
    """
    structure = jax.tree.structure(state)
    num_weights = len(update.out_avals) - structure.num_leaves

    def after_update(differ: list[bool]) -> list[bool]:
        weights, *arrays = differ
        results = _follow(
            update, [True] * num_weights + arrays + [weights] * num_weights, axis_name
        )
        return [any(results[:num_weights]), *results[num_weights:]]

    weights, *arrays = _repeat(after_update, [False] * (1 + structure.num_leaves))
    return Ownership(structure.unflatten(arrays), weights)


def _repeat(turn: Callable[[list[bool]], list[bool]], differ: list[bool]) -> list[bool]:
    """Tells what differs after any number of turns: what does after one makes more differ."""
    while (after := list(map(operator.or_, differ, turn(differ)))) != differ:
        differ = after
    return differ


def _follow(jaxpr: Any, inputs: list[bool], axis_name: str) -> list[bool]:
    """Tells which results of a jaxpr differ between the nodes, given which inputs do."""
    jaxpr, _ = jaxprs.open_jaxpr(jaxpr)
    differs = dict(zip(jaxpr.invars, inputs, strict=True))

    def read(variable: Any) -> bool:
        return not isinstance(variable, Literal) and differs.get(variable, False)

    for equation in jaxpr.eqns:
        results = _follow_equation(equation, list(map(read, equation.invars)), axis_name)
        differs.update(zip(equation.outvars, results, strict=True))
    return list(map(read, jaxpr.outvars))


def _follow_equation(equation: JaxprEqn, operands: list[bool], axis_name: str) -> list[bool]:
    name, options = equation.primitive.name, equation.params
    if (body := jaxprs.called_jaxpr(equation)) is not None:
        return _follow(body, operands, axis_name)
    if name == "cond":
        choice, *arguments = operands
        branches = [_follow(branch, arguments, axis_name) for branch in options["branches"]]
        return [choice or any(each) for each in zip(*branches, strict=True)]
    if name == "scan":
        constants, carry, scanned = jaxprs.split_scan(options, operands)

        def iterate(carry: list[bool]) -> list[bool]:
            return _follow(options["jaxpr"], constants + carry + scanned, axis_name)

        carry = _repeat(iterate, carry)
        return carry + iterate(carry)[len(carry) :]
    if name == "while":
        of_condition, of_body, carry = jaxprs.split_while(options, operands)

        def turn(carry: list[bool]) -> list[bool]:
            (end_differs,) = _follow(options["cond_jaxpr"], of_condition + carry, axis_name)
            results = _follow(options["body_jaxpr"], of_body + carry, axis_name)
            return [end_differs or result for result in results]

        return _repeat(turn, carry)
    if name == "optimization_barrier":
        return operands
    if name in _SHARING | _PARTING and _is_over(equation, axis_name):
        return [name in _PARTING] * len(equation.outvars)
    # Any other primitive with a body, such as a linear solver, may use the node's index there.
    nested = (inner for body in jaxprs_in_params(options) for inner in jaxprs.walk(body))
    if any(inner.primitive.name in _PARTING and _is_over(inner, axis_name) for inner in nested):
        return [True] * len(equation.outvars)
    return [any(operands)] * len(equation.outvars)


def _is_over(collective: JaxprEqn, axis_name: str) -> bool:
    options = collective.params
    return axis_name in annotations.as_axes(options.get("axes") or options["axis_name"])
