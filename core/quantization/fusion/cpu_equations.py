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
    """Returns the jaxpr to inline in place of an equation, and its arguments; None keeps it."""
    # A choice between a native kernel and plain JAX becomes the kernel, and a call its body.
    body = native_branch(equation) or called_jaxpr(equation)
    if body is not None:
        return body, equation.invars
    # Inference needs no `stop_gradient`, which would separate a kernel from its epilogue.
    if equation.primitive.name == "stop_gradient":
        return identity_jaxpr(equation), equation.invars
    # `platform_dependent` traces to a `cond` that lists the platforms of each branch, such as
    # (("cuda",), None). None marks the default branch, which comes last.
    if platforms := equation.params.get("branches_platforms"):
        cpu_branch = next(n for n, names in enumerate(platforms) if names is None or "cpu" in names)
        arguments = equation.invars[1:]  # The first operand is the index of the branch.
        return equation.params["branches"][cpu_branch], arguments
    return None
