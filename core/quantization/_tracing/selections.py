"""The primitives by which a program can choose among scores, as a router's choice does."""

from typing import Any

from jax.extend.core import JaxprEqn, Literal

from ...jax_tools.jaxprs import walk

SELECTIONS = ("top_k", "approx_top_k", "argmax", "argmin", "sort")
COMPARISONS = ("eq", "ge", "gt", "le", "lt")  # They select too, as in `scores == scores.max()`.


def may_select(jaxpr: Any) -> bool:
    """Whether a jaxpr, or one nested in it, has a selection or compares two computed arrays."""
    return any(map(_may_select, walk(jaxpr)))


def _may_select(equation: JaxprEqn) -> bool:
    name = equation.primitive.name
    has_literal = any(isinstance(operand, Literal) for operand in equation.invars)
    return name in SELECTIONS or (name in COMPARISONS and not has_literal)
