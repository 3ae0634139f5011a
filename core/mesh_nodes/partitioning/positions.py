"""Recognizes indices that select each example's own row, as in ``logits[arange(n), labels]``.

Each node can evaluate such an indexing operation on its shard of the batch. Any other index into
the batch dimension may refer to an example on another node, and requires gathering the batch.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.core import Tracer
from jax.extend.core import JaxprEqn, Literal

from .distributions import shape_of

_INDEX_TYPES = ("int32", "int64")  # in which no position overflows


class Positions(NamedTuple):
    """Tells of integers that each is its own position along one dimension, as ``arange`` gives."""

    dimension: int
    column: int | None = None  # if that holds for only one index of the last dimension


class AllFalse:
    """Tells of booleans that none is true; indexing asks which positions are negative."""


Known = Positions | AllFalse | None


def of_constant(constant: Any) -> Known:
    """Looks at a constant of a jaxpr, which is what ``numpy.arange`` becomes."""
    if isinstance(constant, Tracer) or not getattr(constant, "is_fully_addressable", True):
        return None
    shape = getattr(constant, "shape", ())
    if (
        not shape
        or max(shape) != constant.size
        or str(constant.dtype) not in ("bool", *_INDEX_TYPES)
    ):
        return None
    values = np.asarray(constant).ravel()
    if values.dtype == bool:
        return None if values.any() else AllFalse()
    counts = np.array_equal(values, np.arange(values.size))
    return Positions(shape.index(values.size)) if counts else None


def of_result(equation: JaxprEqn, operands: Sequence[Known]) -> Known:
    """Follows positions through the operations with which ``jax.numpy`` prepares its indices."""
    name, options = equation.primitive.name, equation.params
    if name != "iota" and not any(operands):
        return None
    if name == "lt" and _are_all_positions(operands[0]):
        limit = equation.invars[1]
        return AllFalse() if isinstance(limit, Literal) and np.all(limit.val == 0) else None
    if (
        not equation.outvars
        or str(getattr(equation.outvars[0].aval, "dtype", "")) not in _INDEX_TYPES
    ):
        return None
    if name == "iota":
        return Positions(options["dimension"])
    if name in ("convert_element_type", "copy", "stage", "reshard"):
        return operands[0] if isinstance(operands[0], Positions) else None
    if name == "select_n" and isinstance(operands[0], AllFalse):
        return operands[1]

    result_shape = shape_of(equation.outvars[0])
    for index, (variable, known) in enumerate(zip(equation.invars, operands, strict=True)):
        if not isinstance(known, Positions) or known.column is not None:
            continue
        leading = shape_of(variable)[: known.dimension + 1]
        if name == "broadcast_in_dim" and leading[-1] > 1:
            return Positions(options["broadcast_dimensions"][known.dimension])
        if leading != result_shape[: len(leading)]:
            continue
        if name == "squeeze" or (name == "reshape" and options["dimensions"] is None):
            return known
        if name == "concatenate" and options["dimension"] == len(result_shape) - 1:
            column = sum(shape_of(earlier)[-1] for earlier in equation.invars[:index])
            return Positions(known.dimension, column)
    return None


def _are_all_positions(known: Known) -> bool:
    return isinstance(known, Positions) and known.column is None
