"""Evaluates the matmuls and convolutions that have a tracked weight as an operand."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ....jax_tools.jaxprs import bind
from ...quantizer import Params
from .. import sharding
from ..operands import WeightView, multiply_parts, replace_at
from ..products import Product, Use
from ..stored import Stored
from ..views import View
from . import restating
from .tracker import Call, Tracker
from .weight_table import WeightTable, with_derivative_of


def run(equation: JaxprEqn, operands: list[Any], tracker: Tracker, call: Call) -> jax.Array:
    """Evaluates a matmul or convolution that has a weight as an operand.

    The use is reported to the observer. A quantized weight is then multiplied in that form,
    and a float weight by the original equation. Convolutions and ragged matmuls of unsupported
    forms run on the dequantized weight.
    """
    weight_index = _find_weight(*operands[:2])
    weight = operands[weight_index]
    # If both operands are weights, the other one becomes a float array.
    operands = [x if n == weight_index else tracker.as_array(x) for n, x in enumerate(operands)]
    inputs = operands[1 - weight_index]
    product = None
    if isinstance(weight, WeightView):
        if jnp.iscomplexobj(inputs):
            return _multiply_complex(equation, operands, weight_index, call)
        product = _describe_product(equation, operands, weight_index)
    if product is None:
        return bind(equation, [*map(tracker.as_array, operands)])[0]

    is_dot = equation.primitive.name == "dot_general"
    if is_dot and (split_points := _find_split_points(weight, product, tracker.weights)):
        # The view joins several separately quantized matrices, so multiply them one by one.
        axis, starts = split_points

        def multiply_each_matrix(x: jax.Array, joined: jax.Array) -> jax.Array:
            parts = jnp.split(joined, starts, axis)
            return multiply_parts(equation.params, weight_index, axis, x, *parts)

        return call(multiply_each_matrix, inputs, weight)

    tracker.report(product.use)
    if weight.floats is not None:
        return bind(equation, replace_at(operands, {weight_index: weight.floats}))[0]
    return _multiply_stored(equation, operands, weight_index, product.use, tracker)


def _find_weight(left: Any, right: Any) -> int:
    """Returns which operand of a matmul counts as the weight, 0 or 1."""
    if not isinstance(right, WeightView):
        return 0
    # Of two weights, one that is indexed dynamically, as a lookup is, counts as the activation.
    if isinstance(left, WeightView) and right.view.picks and not left.view.picks:
        return 0
    return 1


def _describe_product(
    equation: JaxprEqn, operands: Sequence[Any], weight_index: int
) -> Product | None:
    """Restates a matmul or convolution as ``rows @ matrices`` to observe; None if unsupported."""
    weight = operands[weight_index]
    # Explicit sharding might reject the reshape of the activations to rows. They can be
    # replicated, since these rows are only observed, and never multiplied.
    replicated = [x if n == weight_index else sharding.replicate(x) for n, x in enumerate(operands)]
    masked = weight.values if weight.dropout else None
    return restating.arrange(equation, replicated, weight_index, weight.name, weight.view, masked)


def _find_split_points(
    weight: WeightView, product: Product, weights: WeightTable
) -> tuple[int, list[int]] | None:
    """Returns the axis and indices at which to split a view into its stored matrices, or None.

    A weight [64, 16] trained in two shards of its inputs is stored as [2, 32, 16], each matrix
    with its own scales. ``x @ w`` must then be split at ``(0, [32])``, into two matmuls.
    None means that no split is needed or possible, that the weight is in float, or that its
    release did not split matmuls.
    """
    if weight.floats is not None or not weights.edition(weight).splits_products:
        return None
    # Only a weight that is stored as a stack has several matrices that a view could join.
    layout, axes = weights.stored[weight.name].layout, product.use.axes
    if layout and axes and layout.axes.stack:
        return layout.find_cuts(weight.view, axes)
    return None


def _multiply_stored(
    equation: JaxprEqn, operands: list[Any], weight_index: int, use: Use, tracker: Tracker
) -> jax.Array:
    """Computes a matmul or convolution whose operand at `weight_index` is a quantized weight.

    Explicit sharding rejects the reshapes that this needs. So it runs in `like_result`, which
    makes the mesh axes automatic, and shards the result like the equation's output.
    """
    weight = operands[weight_index]
    quantizer, clips = tracker.rounding(use, tracker.weights.stored[weight.name])

    # `like_result` may trace this anew under another mesh, so it closes over no array.
    def multiply_quantized(
        view: View, arrays: list[Any], stored: Stored, clips: Params
    ) -> jax.Array:
        masked = arrays[weight_index]
        product = restating.arrange(equation, arrays, weight_index, weight.name, view, masked)
        assert product is not None
        return product.run(stored, (quantizer, clips))

    # The weight's place among the arrays holds its values after DropConnect, or else None.
    masked = weight.values if weight.dropout else None
    arrays = replace_at(operands, {weight_index: masked})
    like = equation.outvars[0].aval
    y = sharding.like_result(
        multiply_quantized, like, weight.view, arrays, tracker.weights.find_stored(weight), clips
    )
    if weight.gradient_source is None or weight.dropout:
        return y
    # The weight came out of a custom derivative or a LoRA sum, whose result must receive its
    # gradient. A float matmul with that array adds this derivative, and leaves y's value alone.
    float_operands = [
        weight.gradient_source if x is None else jax.lax.stop_gradient(x) for x in arrays
    ]
    (float_product,) = bind(equation, float_operands)
    return with_derivative_of(y, y + float_product)


def _multiply_complex(
    equation: JaxprEqn, operands: list[Any], weight_index: int, call: Call
) -> jax.Array:
    """Multiplies complex inputs by a real weight W, as Re(x) W + i Im(x) W."""
    like: Any = equation.outvars[0].aval
    real_dtype = jnp.finfo(like.dtype).dtype  # float32 for complex64
    options = equation.params | {"preferred_element_type": real_dtype}
    real_equation = equation.replace(params=options)

    def multiply(*arrays: Any) -> jax.Array:
        """Runs the real equation on the real and imaginary parts, and joins the results."""
        input_index = 1 - weight_index
        x_real, x_imaginary = jnp.real(arrays[input_index]), jnp.imag(arrays[input_index])
        (real,) = bind(real_equation, replace_at(arrays, {input_index: x_real}))
        (imaginary,) = bind(real_equation, replace_at(arrays, {input_index: x_imaginary}))
        return jax.lax.complex(real, imaginary)

    return call(multiply, *operands)
