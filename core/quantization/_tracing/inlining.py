"""A jaxpr as one list of equations, in which a pattern can be followed across calls of `jit`."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn, Literal, Var
from jax.sharding import Sharding

from . import recurrence


class FlatProgram(NamedTuple):
    """Equations with their ends; the fields have the names that they have in a closed jaxpr."""

    constvars: list[Any]
    consts: list[Any]
    invars: list[Any]
    eqns: list[Any]
    outvars: list[Any]


def is_plain_call(equation: JaxprEqn) -> bool:
    """Tells whether an equation is a call that means no more than its body: it places no array."""
    options = equation.params
    if equation.primitive.name == "custom_jvp_call":
        return _is_softmax(options["call_jaxpr"])
    if recurrence.suits_kernel(equation):  # it stays a call, by whose name the kernel is chosen
        return False
    shardings = (*options.get("in_shardings", ()), *options.get("out_shardings", ()))
    is_call = equation.primitive.name in ("jit", "pjit", "closed_call")
    return is_call and not any(isinstance(sharding, Sharding) for sharding in shardings)


def _find_plain_body(equation: JaxprEqn) -> tuple[Any, Sequence[Any]] | None:
    if not is_plain_call(equation):
        return None
    return equation.params.get("jaxpr") or equation.params["call_jaxpr"], equation.invars


def inline_calls(
    closed: Any,
    find_body: Callable[[JaxprEqn], tuple[Any, Sequence[Any]] | None] = _find_plain_body,
) -> FlatProgram:
    """Returns the equations of a jaxpr and of its calls, without those that nothing needs.

    `find_body` gives the jaxpr and the arguments of a call to inline, by default of a plain one.
    """
    constants: dict[Any, Any] = {}
    equations: list[JaxprEqn] = []

    def inline(closed: Any, arguments: Sequence[Any]) -> list[Any]:
        jaxpr = getattr(closed, "jaxpr", closed)
        constants.update(zip(jaxpr.constvars, getattr(closed, "consts", ()), strict=True))
        renamed = dict(zip(jaxpr.invars, arguments, strict=True))

        def rename(variables: Sequence[Any]) -> list[Any]:
            return [x if isinstance(x, Literal) else renamed.get(x, x) for x in variables]

        for equation in jaxpr.eqns:
            if call := find_body(equation):
                body, operands = call
                results = inline(body, rename(operands))
            else:
                # All calls of a function share its jaxpr, so each gets variables of its own.
                results = [Var(result.aval) for result in equation.outvars]
                equations.append(equation.replace(invars=rename(equation.invars), outvars=results))
            renamed.update(zip(equation.outvars, results, strict=True))
        return rename(jaxpr.outvars)

    inputs = list(getattr(closed, "jaxpr", closed).invars)
    outputs = inline(closed, inputs)
    needed = drop_unused(equations, outputs)
    return FlatProgram([*constants], [*constants.values()], inputs, needed, outputs)


def variables_among(operands: Sequence[Any]) -> list[Any]:
    """Returns the operands that are not literals."""
    return [operand for operand in operands if not isinstance(operand, Literal)]


def _is_softmax(closed: Any) -> bool:
    """Tells whether this is the body of `jax.nn.softmax`, whose derivative only saves memory."""
    source = getattr(closed, "jaxpr", closed).debug_info
    is_of_jax = Path(source.func_filename or "").is_relative_to(Path(jax.__file__).parent)
    return is_of_jax and source.func_name == "_softmax"


def drop_unused(equations: list[Any], outputs: list[Any]) -> list[Any]:
    """Returns the equations that have effects, or on which those or the outputs depend."""
    used, kept = set(variables_among(outputs)), []
    for equation in reversed(equations):
        if equation.effects or not used.isdisjoint(equation.outvars):
            used.update(variables_among(equation.invars))
            kept.append(equation)
    return kept[::-1]
