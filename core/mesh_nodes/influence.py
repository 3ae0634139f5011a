"""Finds which inputs of a jaxpr can affect each output, over all loop iterations and branches.

A set of inputs is represented as a bitmask in a Python integer, so a single pass can track
thousands of parameter arrays.
"""

import functools
import operator
from collections.abc import Callable, Iterable
from typing import Any

from jax.extend.core import JaxprEqn, Literal

from ..jax_tools import jaxprs

# From an equation without a body and the union of its operands' bits to the bits of its results.
Rule = Callable[[JaxprEqn, int], int]


def union(sets: Iterable[int]) -> int:
    """Returns the bits that any of the sets has."""
    return functools.reduce(operator.or_, sets, 0)


def repeat(turn: Callable[[list[int]], list[int]], carry: list[int]) -> list[int]:
    """Returns the bits of a carry after any number of turns."""
    while (after := list(map(operator.or_, carry, turn(carry)))) != carry:
        carry = after
    return carry


def follow(jaxpr: Any, inputs: list[int], rule: Rule = lambda _, bits: bits) -> list[int]:
    """Returns the bits of a jaxpr's results, given those of its inputs."""
    bits = dict(zip(jaxpr.invars, inputs, strict=True))

    def read(variable: Any) -> int:
        return 0 if isinstance(variable, Literal) else bits.get(variable, 0)

    for equation in jaxpr.eqns:
        results = _follow_equation(equation, list(map(read, equation.invars)), rule)
        bits.update(zip(equation.outvars, results, strict=True))
    return list(map(read, jaxpr.outvars))


def _follow_equation(equation: JaxprEqn, operands: list[int], rule: Rule) -> list[int]:
    name, options = equation.primitive.name, equation.params
    if (body := jaxprs.called_jaxpr(equation)) is not None:
        return follow(body, operands, rule)
    if name == "cond":
        choice, *arguments = operands
        branches = [follow(branch, arguments, rule) for branch in options["branches"]]
        return [choice | union(each) for each in zip(*branches, strict=True)]
    if name == "scan":
        constants, carry, scanned = jaxprs.split_scan(options, operands)

        def iterate(carry: list[int]) -> list[int]:
            return follow(options["jaxpr"], constants + carry + scanned, rule)

        carry = repeat(iterate, carry)
        return carry + iterate(carry)[len(carry) :]
    if name == "while":
        of_condition, of_body, carry = jaxprs.split_while(options, operands)

        def turn(carry: list[int]) -> list[int]:
            (end,) = follow(options["cond_jaxpr"], of_condition + carry, rule)
            return [end | result for result in follow(options["body_jaxpr"], of_body + carry, rule)]

        return repeat(turn, carry)
    if name == "optimization_barrier":
        return operands
    return [rule(equation, union(operands))] * len(equation.outvars)
