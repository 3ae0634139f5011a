"""Finds the results of calls, loops and branches that are merely their operands.

The transforms of flax nnx return the whole state of a module, with the weights that they only read.
"""

from typing import Any

from jax.extend.core import JaxprEqn, Literal

from ...jax_tools.jaxprs import CALLS, called_jaxpr, split_scan


def find_forwarded(equation: JaxprEqn) -> dict[int, int]:
    """Returns the place among the operands of each result that is one, by the result's place."""
    name, options = equation.primitive.name, equation.params
    if name in CALLS:
        return _of_body(called_jaxpr(equation))
    if name == "cond":
        common = set.intersection(*({*_of_body(x).items()} for x in options["branches"]))
        return {result: operand + 1 for result, operand in common}  # the index comes first
    if name == "while":
        return {
            result: operand + options["cond_nconsts"]
            for result, operand in _of_body(options["body_jaxpr"]).items()
            if operand == result + options["body_nconsts"]
        }
    if name == "scan":
        _, carry, scanned = split_scan(options, [*range(len(equation.invars))])
        return {
            result: operand
            for result, operand in _of_body(options["jaxpr"]).items()
            if (operand == carry[result] if result < len(carry) else operand in scanned)
        }
    if name == "shard_map":
        return {
            result: operand
            for result, operand in _of_body(options["jaxpr"]).items()
            if options["out_specs"][result] == options["in_specs"][operand]
        }
    return {}


def _of_body(jaxpr: Any) -> dict[int, int]:
    places = {variable: place for place, variable in enumerate(jaxpr.invars)}

    def is_input(variable: Any) -> bool:
        return not isinstance(variable, Literal) and variable in places

    for equation in jaxpr.eqns:
        if any(map(is_input, equation.invars)):
            for result, operand in find_forwarded(equation).items():
                if is_input(equation.invars[operand]):
                    places[equation.outvars[result]] = places[equation.invars[operand]]
    return {result: places[x] for result, x in enumerate(jaxpr.outvars) if is_input(x)}
