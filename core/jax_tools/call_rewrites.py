"""Faster forms of jitted functions, which their owners offer to the interpreter of a jaxpr.

The tracer of quantized models asks here about each call that it meets, so it need not import the
packages whose calls it speeds up. A package registers its rewrites when it is imported, which is
before any of its functions can appear in a jaxpr.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn


class Rewrite(NamedTuple):
    """A replacement for some calls of one jitted function."""

    suits: Callable[[JaxprEqn], bool]  # whether it can replace this call, and is faster there
    run: Callable[..., Sequence[Any]]  # from the call's operands to its results


_BY_FUNCTION_NAME: dict[str, Rewrite] = {}


def register(function: Callable[..., Any], rewrite: Rewrite) -> None:
    """Offers a rewrite for the calls of a jitted function, which a jaxpr knows by its name."""
    _BY_FUNCTION_NAME[function.__name__] = rewrite


def find(equation: JaxprEqn) -> Rewrite | None:
    """Returns the rewrite that suits an equation; None if there is none."""
    rewrite = _BY_FUNCTION_NAME.get(equation.params.get("name", ""))
    return rewrite if rewrite is not None and rewrite.suits(equation) else None
