"""Matches the equations of a step's local-batch jaxpr with those of its global-batch jaxpr.

Usually both jaxprs have the same equations, with different shapes. A dimension of length 1, or a
Python loop over the examples, can add or remove equations. The extra equations remain unmatched.
"""

import difflib
import functools
from collections.abc import Iterator, Sequence
from typing import Any

from jax.extend.core import JaxprEqn, Literal, Var

from ...jax_tools import jaxprs
from ..partitioning.plans import FlatJaxpr, Site

Shape = tuple[int, ...]
Counterparts = dict[Site, JaxprEqn]  # equations of the whole, by the sites of those of the part


def inline_calls(closed: Any) -> FlatJaxpr:
    """Replaces the calls of a jaxpr by their equations; loops and branches stay."""
    constants, equations = {}, []

    def rename_constant(variable: Any, value: Any) -> Any:
        if isinstance(variable, Literal):
            return variable
        renamed = Var(variable.aval)
        constants[renamed] = value
        return renamed

    def add(scopes: Any, equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        source = equation.source_info
        if scopes is not None:
            source = source.replace(name_stack=scopes + source.name_stack)
        called = jaxprs.called_jaxpr(equation)
        # What `jax.checkpoint` repeats in a backward pass must stay behind its barrier.
        if called is not None and not equation.params.get("differentiated"):
            inside = functools.partial(add, source.name_stack)
            return jaxprs.interpret(called, operands, inside, rename_constant)
        # A function that is called twice has one jaxpr, so each call needs variables of its own.
        results = [Var(x.aval) for x in equation.outvars]
        equations.append(equation.replace(operands, results, source_info=source))
        return results

    inputs = list(closed.invars)
    outputs = jaxprs.interpret(closed, inputs, functools.partial(add, None), rename_constant)
    return FlatJaxpr(list(constants), list(constants.values()), inputs, equations, outputs)


def find_counterparts(part: Any, whole: Any, site: Site = ()) -> Counterparts:
    """Pairs the equations of two jaxprs, at any depth."""
    own, others = part.eqns, whole.eqns
    counterparts = {}
    for position, other in _match(own, others):
        counterparts[*site, position] = other
        bodies = list_bodies(other)
        for key, body in list_bodies(own[position]).items():
            if key in bodies:
                counterparts |= find_counterparts(body, bodies[key], (*site, position, *key))
    return counterparts


def find_longer_dimension(own: Shape, whole: Shape, num_nodes: int) -> int | None:
    """Returns the one dimension in which the nodes' arrays together give the whole, if any."""
    for dimension, length in enumerate(own):
        if whole == (*own[:dimension], length * num_nodes, *own[dimension + 1 :]):
            return dimension
    return None


def _match(own: Sequence[JaxprEqn], others: Sequence[JaxprEqn]) -> Iterator[tuple[int, JaxprEqn]]:
    """Yields the position of each equation that has a partner, and that partner."""
    if [x.primitive for x in own] == [x.primitive for x in others]:
        yield from enumerate(others)
        return
    first, second = ([(x.primitive, jaxprs.locate(x)) for x in each] for each in (own, others))
    matcher = difflib.SequenceMatcher(None, first, second, autojunk=False)
    for start, other_start, length in matcher.get_matching_blocks():
        yield from enumerate(others[other_start : other_start + length], start)


def list_bodies(equation: JaxprEqn) -> dict[Site, Any]:
    """Returns the bodies of an equation, by what `control_flow` adds to a site for each."""
    name, options = equation.primitive.name, equation.params
    if name == "cond":
        return {(number,): branch for number, branch in enumerate(options["branches"])}
    if name == "while":
        return {(0,): options["cond_jaxpr"], (1,): options["body_jaxpr"]}
    body = options["jaxpr"] if name in ("scan", "shard_map") else jaxprs.called_jaxpr(equation)
    return {} if body is None else {(): body}
