"""Warns of matrices that a function closes over: no policy can name or quantize them.

A `Program` is a function traced to a jaxpr, whose first arguments are the named parameters. The
search tags each array of that jaxpr as a closed-over matrix, as a parameter, or as neither.
"""

import enum
import math
from collections.abc import Sequence
from typing import Any

from jax.extend.core import JaxprEqn, jaxprs_in_params

from ...guards import user_warnings
from ...jax_tools import jaxprs
from . import candidates, constants, products, recipes
from .program import Program
from .survey import REARRANGING

# More than for parameters, since such a matrix may also be data, as the values of attention are.
_MAX_SHARE = 0.5


class _Origin(enum.Enum):
    """What an array of a program is, unless it is a matrix of the closure."""

    PARAMETER = enum.auto()
    OTHER = enum.auto()


def warn_of_matrices(program: Program, num_weights: int) -> None:
    """Warns if closed-over matrices have more elements than the parameters' `num_weights`."""
    shapes = sorted((x.shape for x in _find_multiplied(program)), key=math.prod, reverse=True)
    num_closed_over = sum(map(math.prod, shapes))
    total = num_closed_over + num_weights
    if num_closed_over > _MAX_SHARE * total:
        user_warnings.warn(
            f"{num_closed_over / total:.0%} of the weights stay in float, since the "
            "function captures them in a closure (shapes: "
            f"{recipes.abridge([*map(str, shapes)])}). Pass them in `params` to quantize them, or "
            "pass them as inputs to leave them in float without this warning."
        )


def _find_multiplied(program: Program) -> list[Any]:
    """Lists the closed-over matrices that multiply activations, and so act as weights.

    In ``lambda params, x: x @ table.T``, that is `table`. A constant that multiplies a parameter is
    a batch of data, and is left out. The jaxpr is interpreted on tags instead of arrays.
    """
    found: dict[int, Any] = {}

    def tag_constant(variable: Any, value: Any) -> Any:
        is_matrix = candidates.is_large(variable.aval) and constants.is_at_hand(value)
        return value if is_matrix else _Origin.OTHER

    def propagate_tags(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        """Propagates each operand's tag: the closed-over matrix itself, or an `_Origin`."""
        name = equation.primitive.name
        # Reshapes, slices, casts and the like keep the tag of their first operand.
        if name in REARRANGING:
            return [operands[0]] * len(equation.outvars)
        if (body := jaxprs.called_jaxpr(equation)) is not None:
            return jaxprs.interpret(body, operands, propagate_tags, tag_constant)
        # A matmul or convolution without a parameter: a closed-over factor acts as its weight.
        if name in products.KINDS and not any(x is _Origin.PARAMETER for x in operands):
            found.update({id(x): x for x in operands[:2] if not isinstance(x, _Origin)})
        # The bodies of control flow are searched too, but their results carry no tags.
        if name in ("scan", "cond", "shard_map"):
            arguments = operands[1:] if name == "cond" else operands  # after the branch's index
            for body in jaxprs_in_params(equation.params):
                if len(body.invars) == len(arguments) and not body.constvars:
                    jaxprs.interpret(body, arguments, propagate_tags, tag_constant)
        return [_Origin.OTHER] * len(equation.outvars)

    # The jaxpr takes the parameters first, one for each name, and then the inputs.
    num_inputs = len(program.jaxpr.in_avals) - len(program.names)
    arguments = [_Origin.PARAMETER] * len(program.names) + [_Origin.OTHER] * num_inputs
    jaxprs.interpret(program.jaxpr, arguments, propagate_tags, tag_constant)
    # Masks, sinusoidal tables and sparse filters are no weights.
    return [x for x in found.values() if constants.classify(x) is None]
