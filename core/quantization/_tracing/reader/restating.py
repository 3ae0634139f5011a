"""Restates an equation with a weight as a `Product`, by the rule for its primitive."""

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ....jax_tools.jaxprs import CONVOLUTIONS, bind
from ...tensor import mark
from ..products import Product, Rounding, restate_dot, restate_ragged
from ..stored import Stored, StoredWithFloats
from ..views import View


def arrange(
    equation: JaxprEqn,
    operands: Sequence[Any],
    place: int,
    name: str,
    view: View,
    masked: jax.Array | None = None,
) -> Product | None:
    """Restates a matmul or convolution with a weight as ``rows @ matrices``; None if unsupported.

    The result's `use` describes the operation, and its `run` computes it from the quantized weight.

    Args:
        equation: a jaxpr equation whose primitive is one of `KINDS`.
        operands: its operands. The weight's entry is not read.
        place: the weight's position among the operands, 0 or 1.
        name: the weight's path in the parameters.
        view: which elements of the weight the operand holds.
        masked: the weight's float values after DropConnect, if any, which are multiplied instead.
    """
    kind, x = equation.primitive.name, jnp.asarray(operands[1 - place])
    dtype = _dtype(equation)
    if not jnp.issubdtype(x.dtype, jnp.floating):
        x = x.astype(dtype)
    if kind == "dot_general":
        dimensions = equation.params["dimension_numbers"]
        product = restate_dot(dimensions, x, name, view, dtype, masked, is_first=place == 0)
    elif place == 0 or masked is not None:
        # Convolutions and ragged matmuls need the weight as second operand, without DropConnect.
        return None
    elif any(flag.indices.size > 1 for flag in view.fills):
        # `_fill_result` corrects only a gathered weight that is out of bounds as a whole.
        return None
    elif kind in CONVOLUTIONS:
        from ..convolution_products import restate_convolution  # late: many models have none

        product = restate_convolution(equation.params, x, name, view, dtype)
    else:
        group_sizes = operands[2]
        product = restate_ragged(equation.params, x, name, view, dtype, group_sizes)
    if product is None:
        return None

    def run(stored: Stored, rounding: Rounding) -> jax.Array:
        """Computes the equation's result from the quantized weight, in the equation's dtype."""
        assert product is not None
        if not x.size:
            return jnp.zeros(getattr(equation.outvars[0].aval, "shape"), dtype)  # noqa: B009
        y = product.run(stored, rounding).astype(dtype)
        y = y if kind == "dot_general" else _fill_result(y, equation, operands, view)
        if not isinstance(stored, StoredWithFloats):
            return y
        floats = stored.read_floats(view) if masked is None else masked
        in_float = [*operands]
        in_float[place] = floats.astype(getattr(equation.invars[place].aval, "dtype"))  # noqa: B009
        with mark(name, floats, x):
            (exact,) = bind(equation, in_float)
        return jnp.where(stored.is_buffer, exact, y)

    return Product(product.use, run)


def _fill_result(
    y: jax.Array, equation: JaxprEqn, operands: Sequence[Any], view: View
) -> jax.Array:
    """Corrects the result `y` of a convolution or ragged matmul with a weight from a gather.

    For an index out of bounds, ``jnp.take(kernels, index, axis=0)`` returns a kernel of its fill
    value, NaN by default. But `y` was computed with the nearest valid kernel. In that case, this
    returns the result for a kernel of the fill value, as the float model does.
    """
    x, _, *others = operands
    for flag in view.fills:
        is_outside = flag.indices.reshape(())
        fill_value = jnp.asarray(flag.fill_value, y.dtype)
        if flag.fill_value and math.isfinite(flag.fill_value):
            filled_weight = jnp.full(view.shape, fill_value, x.dtype)
            (filled_result,) = bind(equation, [x, filled_weight, *others])
        else:  # A weight of zeros gives zeros, and one that is not finite gives no finite result.
            filled_result = fill_value
        y = jnp.where(is_outside, filled_result, y)
    return y


def _dtype(equation: JaxprEqn) -> Any:
    """The dtype of the first result."""
    return getattr(equation.outvars[0].aval, "dtype")  # noqa: B009, not of every abstract value
