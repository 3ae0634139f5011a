"""Flattens a jaxpr to the list of equations that a CPU runs; loops and branches stay nested.

A `FlatProgram` is a list of jaxpr equations with its inputs and outputs. A "native kernel" is a C++
routine that is called through the FFI. Its "epilogue" is the elementwise operations that are fused
into it, such as a bias and an activation.
"""

from collections.abc import Sequence
from typing import Any

from jax.extend.core import JaxprEqn

from ...jax_tools.jaxprs import called_jaxpr, identity_jaxpr
from ...kernels.choice import native_branch
from .._tracing.cpu_rewrites.inlining import FlatProgram, inline_calls


def list_equations(closed: Any) -> FlatProgram:
    """Inlines all calls of a jaxpr, which loses their rules for derivatives and for `vmap`."""
    return inline_calls(closed, _find_body)


def _find_body(equation: JaxprEqn) -> tuple[Any, Sequence[Any]] | None:
    """Returns the jaxpr that an equation runs on a CPU, and its arguments."""
    # Of a choice between a native kernel and plain JAX, a CPU runs the kernel; a call runs its
    # body.
    if (body := native_branch(equation) or called_jaxpr(equation)) is not None:
        return body, equation.invars
    if equation.primitive.name == "stop_gradient":  # It would split a kernel from its epilogue.
        return identity_jaxpr(equation), equation.invars
    if platforms := equation.params.get("branches_platforms"):
        # The default branch has no names, and comes last.
        index = next(n for n, names in enumerate(platforms) if names is None or "cpu" in names)
        return equation.params["branches"][index], equation.invars[1:]
    return None
