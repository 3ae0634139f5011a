"""Propagates labels through a jaxpr, to find which inputs each output is computed from.

The analysis follows data flow only. It visits one iteration of each loop, and ignores the
predicates of ``cond`` and ``select_n``. `influence` covers all iterations and includes predicates.
"""

from collections.abc import Callable, Sequence
from typing import Any

from jax.extend.core import JaxprEqn

from ..jax_tools import jaxprs

Labels = frozenset[Any]
NO_LABELS: Labels = frozenset()
# From an equation without a body, its operands' labels and its named scopes, its results' labels.
Visitor = Callable[[JaxprEqn, list[Labels], str], Labels]


def propagate(
    jaxpr: Any, inputs: Sequence[Labels], visit: Visitor, scope: str = ""
) -> list[Labels]:
    """Returns the labels of a jaxpr's results. Of a loop it follows one iteration."""

    def follow(equation: JaxprEqn, operands: list[Labels]) -> list[Labels]:
        name, options = equation.primitive.name, equation.params
        inside = f"{scope}/{equation.source_info.name_stack}"
        body = options["jaxpr"] if name == "scan" else jaxprs.called_jaxpr(equation)
        if body is not None:
            return propagate(body, operands, visit, inside)
        if name == "while":
            _, constants, carry = jaxprs.split_while(options, operands)
            return propagate(options["body_jaxpr"], constants + carry, visit, inside)
        if name == "cond":  # what chooses the branch does not enter the results
            branches = [propagate(x, operands[1:], visit, inside) for x in options["branches"]]
            return [NO_LABELS.union(*each) for each in zip(*branches, strict=True)]
        if name == "select_n":  # nor does what chooses an element
            return [visit(equation, operands[1:], inside)]
        return [visit(equation, operands, inside)] * len(equation.outvars)

    return jaxprs.interpret(jaxpr, inputs, follow, lambda variable, value: NO_LABELS)
