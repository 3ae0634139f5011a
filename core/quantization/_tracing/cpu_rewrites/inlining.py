"""A jaxpr as one list of equations, in which a pattern can be followed across calls of `jit`.

A "plain call" is one that can be inlined without losing a sharding or a needed custom derivative.
`interpret` walks a jaxpr, with one callback for each equation and one for each constant; here its
values are the variables of the flat list.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Literal, Var
from jax.sharding import Sharding

from ....jax_tools import call_rewrites
from ....jax_tools.jaxprs import PLAIN_CALLS, called_jaxpr, interpret


class FlatProgram(NamedTuple):
    """A flat list of equations with its inputs and outputs, under a closed jaxpr's field names."""

    constvars: list[Any]
    consts: list[Any]
    invars: list[Any]
    eqns: list[Any]
    outvars: list[Any]


def is_plain_call(equation: JaxprEqn) -> bool:
    """Whether a call can be inlined without losing a sharding or a needed custom derivative."""
    options = equation.params
    if equation.primitive.name == "custom_jvp_call":
        return _is_softmax(options["call_jaxpr"])
    # A call that a native kernel can replace must stay a call, to be recognized by its name.
    if call_rewrites.find(equation):
        return False
    shardings = (*options.get("in_shardings", ()), *options.get("out_shardings", ()))
    is_call = equation.primitive.name in PLAIN_CALLS
    return is_call and not any(isinstance(sharding, Sharding) for sharding in shardings)


def _find_plain_body(equation: JaxprEqn) -> tuple[Any, Sequence[Any]] | None:
    """Returns the jaxpr and the arguments of a call that can be inlined; else None."""
    if not is_plain_call(equation):
        return None
    return called_jaxpr(equation), equation.invars


def inline_calls(
    closed: Any,
    find_body: Callable[[JaxprEqn], tuple[Any, Sequence[Any]] | None] = _find_plain_body,
) -> FlatProgram:
    """Returns the equations of a jaxpr and of its calls, without those that nothing needs.

    `find_body` gives the jaxpr and the arguments of a call to inline, by default of a plain one.
    """
    constants: dict[Any, Any] = {}
    equations: list[JaxprEqn] = []

    def keep_constant(variable: Any, value: Any) -> Any:
        if not isinstance(variable, Literal):
            constants[variable] = value
        return variable

    def add(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        """Appends an equation with fresh result variables, or inlines it if it is a call."""
        if call := find_body(equation.replace(invars=operands)):
            body, arguments = call
            return interpret(body, arguments, add, keep_constant)
        # All calls of a function share its jaxpr, so each gets variables of its own.
        results = [Var(result.aval) for result in equation.outvars]
        # `interpret` has entered the named scopes of the enclosing calls, which profiles show.
        source = equation.source_info.replace(name_stack=source_info_util.current_name_stack())
        equations.append(equation.replace(invars=operands, outvars=results, source_info=source))
        return results

    inputs = list(closed.invars)
    with source_info_util.reset_name_stack():
        outputs = interpret(closed, inputs, add, keep_constant)
    needed = drop_unused(equations, outputs)
    return FlatProgram([*constants], [*constants.values()], inputs, needed, outputs)


def variables_among(operands: Sequence[Any]) -> list[Any]:
    """Returns the operands that are not literals."""
    return [operand for operand in operands if not isinstance(operand, Literal)]


def _is_softmax(closed: Any) -> bool:
    """Tells whether this is the body of `jax.nn.softmax`, which is safe to inline.

    Its custom derivative equals the ordinary one, and only saves memory.
    """
    source = closed.debug_info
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
