"""Computes the exact GELU of a traced function by `erf` instead of `erfc`.

`jax.nn.gelu` is ``0.5 x erfc(-x / sqrt(2))``, which keeps the relative precision of results that
are nearly zero. On a CPU, XLA's `erfc` takes 2.6 times as long as ``1 - erf``, the form of PyTorch
and ONNX Runtime: a tenth of a quantized Transformer's time. The two differ by about 1e-6.
"""

from typing import Any

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Literal

from .inlining import FlatProgram
from .labels import Producers, find_constant

_SQRT_HALF = float(np.float32(0.5**0.5))  # in other types the constant differs, and GELU stays


def replace_erfc(program: FlatProgram) -> FlatProgram:
    """Returns the program with ``1 - erf`` in place of the `erfc` of each GELU in float32."""
    producers = {result: equation for equation in program.eqns for result in equation.outvars}
    equations = []
    for equation in program.eqns:
        if erfc := _erfc_of_gelu(equation, producers):
            # Any other use keeps the `erfc`; without one, XLA drops it.
            (argument,), half = erfc.invars, equation.invars[0]
            traced = jax.make_jaxpr(lambda y: 1 - jax.lax.erf(y))(argument.aval).jaxpr
            erf, *complement = traced.eqns
            equations += [erf.replace(invars=[argument]), *complement]
            equations.append(equation.replace(invars=[half, *traced.outvars]))
        else:
            equations.append(equation)
    return program._replace(eqns=equations)


def _erfc_of_gelu(product: JaxprEqn, producers: Producers) -> JaxprEqn | None:
    """Finds the `erfc` of an equation that is the last of ``(0.5 * x) * erfc(-x * sqrt(0.5))``."""

    def operands(variable: Any, name: str) -> list[Any]:
        equation = None if isinstance(variable, Literal) else producers.get(variable)
        return equation.invars if equation and equation.primitive.name == name else []

    if product.primitive.name != "mul":
        return None
    match operands(product.invars[0], "mul"), operands(product.invars[1], "erfc"):
        case [half, x], [argument] if find_constant(half, producers) == 0.5:
            match operands(argument, "mul"):
                case [negated, factor] if operands(negated, "neg") == [x]:
                    is_gelu = find_constant(factor, producers) == _SQRT_HALF
                    return producers[product.invars[1]] if is_gelu else None
    return None
