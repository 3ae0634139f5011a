"""Follows a weight through a single operation, as opposed to a call or control flow."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ....jax_tools.jaxprs import (
    bind,
)
from .. import (
    all_gathers,
    dropconnect,
    products,
    views,
)
from ..operands import (
    Concatenation,
    WeightView,
    is_matrix,
    is_tracked,
    list_views,
    multiply_parts,
)
from . import matmuls
from .tracker import Call, Tracker
from .weight_table import WeightTable, with_derivative_of


def run(
    equation: JaxprEqn, operands: list[Any], tracker: Tracker, call: Call
) -> Sequence[Any] | None:
    """Evaluates a single operation, not a call or a loop, with a weight among its operands.

    A matmul uses the quantized weight. Through concatenation, the sum with a LoRA update,
    DropConnect and rearrangements, the weight stays tracked. Anything else gets a float array.
    Returns None if the operation cannot be applied to a `Concatenation` part by part.
    """
    name = equation.primitive.name
    if name in ("concatenate", "stack") and all(map(is_matrix, operands)):
        return [_concatenate(equation, operands, tracker, call)]
    if any(isinstance(x, Concatenation) for x in operands):
        return _apply_to_parts(equation, operands, tracker, call)
    if (result := _bypass_adapter(equation, operands, tracker.weights)) is not None:
        return [result]
    # The weight that this equation scales or masks for DropConnect, if any.
    if weight := dropconnect.find_operand(equation, operands):
        is_quantized = weight.floats is None
        if is_quantized or tracker.weights.edition(weight).follows_dropconnect:
            (values,) = bind(equation, [*map(tracker.as_array, operands)])
            return [dropconnect.advance(weight, values)]
    if name in products.KINDS:
        return [matmuls.run(equation, operands, tracker, call)]
    if isinstance(operands[0], WeightView):
        return _move(equation, operands[0], [*map(tracker.as_array, operands[1:])], tracker)
    return bind(equation, [*map(tracker.as_array, operands)])


def _move(
    equation: JaxprEqn, weight: WeightView, others: list[Any], tracker: Tracker
) -> Sequence[Any]:
    """Applies a non-matmul operation to a weight, its first operand; `others` are the rest.

    If it only rearranges or selects elements, as ``w.T`` and ``w[2]`` do, the results are again
    `WeightView`s. For any other, such as ``w + 1``, the weight is dequantized.
    """
    primitive = equation.primitive.name
    # The view of each result, or None if no view can express it.
    if primitive == "all_gather" and tracker.weights.edition(weight).follows_all_gather:
        like: Any = equation.outvars[0].aval
        new_views = [all_gathers.follow(weight.view, equation.params, like.shape)]
    elif weight.floats is None and views.gathers_any_number_of_rows(equation):
        new_views = [None]  # A view cannot have the symbolic shape of this exported lookup.
    else:
        new_views = views.follow(weight.view, equation, others)
    if any(view is None for view in new_views):
        return bind(equation, [tracker.as_array(weight), *others])

    def apply_to(array: jax.Array | None) -> Sequence[Any]:
        return [None] * len(new_views) if array is None else bind(equation, [array, *others])

    # The arrays that a tracked weight carries are rearranged like its view.
    new_floats, new_sources = apply_to(weight.floats), apply_to(weight.gradient_source)
    is_frozen = weight.is_frozen or primitive == "stop_gradient"
    moved = []
    for view, floats, source, result in zip(
        new_views, new_floats, new_sources, equation.outvars, strict=True
    ):
        assert view is not None
        moved.append(
            WeightView(weight.name, view, result.aval, floats, is_frozen, source, weight.dropout)
        )
    if primitive == "gather":
        (gathered,), (indices,) = moved, others
        return [_finish_gather(equation, weight, gathered, indices, tracker)]
    return moved


def _finish_gather(
    equation: JaxprEqn, table: WeightView, gathered: WeightView, indices: Any, tracker: Tracker
) -> Any:
    """Returns the result of a gather from a weight: as a weight again, or as an array.

    Gathered matrices, as in ``experts[ids]``, stay tracked, since a matmul may use them.
    Gathered vectors, as in ``embeddings[tokens]``, are activations, and are dequantized.
    """
    view = gathered.view
    # A gather may return a fill value for indices out of bounds, which the view must record.
    with_fills = views.mark_fill(view, table.view.shape, indices, equation.params)
    gathered = dataclasses.replace(gathered, view=with_fills)
    item_shape = [size for axis, size in enumerate(view.shape) if axis not in view.picked_axes]
    item_rank = len([size for size in item_shape if size > 1])
    if item_rank > 1:
        return gathered
    rows = tracker.as_array(gathered, is_looked_up=True)
    if tracker.survey is not None:
        tracker.survey.add_rows(rows, table.name)
    return rows


def _concatenate(equation: JaxprEqn, parts: list[Any], tracker: Tracker, call: Call) -> Any:
    """Defers a `concatenate` or `stack` of weights, since each part is quantized separately."""
    like: Any = equation.outvars[0].aval
    if any(like.sharding.spec):  # the products of the parts would need shardings of their own
        return bind(equation, [*map(tracker.as_array, parts)])[0]
    if equation.primitive.name == "concatenate":
        return Concatenation(tuple(parts), equation.params["dimension"], like)
    axis = equation.params["axis"]
    parts = [call(lambda x: jnp.expand_dims(x, axis), part) for part in parts]
    return Concatenation(tuple(parts), axis, like)


def _apply_to_parts(
    equation: JaxprEqn, operands: list[Any], tracker: Tracker, call: Call
) -> Sequence[Any] | None:
    """Evaluates an equation that has a deferred `Concatenation` of weights as an operand.

    Its parts are quantized separately, so ``x @ concatenate([a, b], 1)`` is computed as
    ``concatenate([x @ a, x @ b], 1)``. Casts and transposes also apply to each part. Returns
    None for any other operation.
    """
    name, options = equation.primitive.name, equation.params
    position = max(n for n, x in enumerate(operands) if isinstance(x, Concatenation))
    parts, axis = operands[position].parts, operands[position].axis
    # "pvary" only marks an array as varying across the devices of a `shard_map`.
    if name in ("convert_element_type", "stop_gradient", "transpose", "pvary"):
        parts = tuple(call(lambda x: bind(equation, [x]), part) for part in parts)
        if name == "transpose":
            axis = options["permutation"].index(axis)
        return [Concatenation(parts, axis, equation.outvars[0].aval)]
    if name == "dot_general":
        other_operand = operands[1 - position]
        if not is_matrix(other_operand):  # not a weight matrix too
            multiply = functools.partial(multiply_parts, options, position, axis)
            return [call(multiply, tracker.as_array(other_operand), *parts)]
    return None


def _bypass_adapter(equation: JaxprEqn, operands: list[Any], table: WeightTable) -> Any:
    """Evaluates an equation of a merged LoRA adapter so that the adapter is not added twice.

    The model computes x W + s (x A) B, or x (W + s A B), but its weight W already holds
    W + s A B. So the adapter's branch must add zero. It still runs, because A (`down`) and B
    (`up`) get their gradients from it. Returns the result, or None for an unrelated equation.
    """
    if not table.adapters:
        return None
    primitive = equation.primitive.name
    weights = {x.name: x for x in list_views(operands)}
    for base_name, adapter in table.adapters.items():
        if primitive == "dot_general" and adapter.up in weights:
            # The matmul with B gives zeros, but keeps its derivative.
            (branch,) = bind(equation, [*map(table.as_array, operands)])
            return with_derivative_of(jnp.zeros_like(branch), branch)
        if primitive == "dot_general" and adapter.down in weights:
            # In x A, x gets no gradient, since it gets all of it through the merged weight.
            stopped = [x if is_tracked(x) else jax.lax.stop_gradient(x) for x in operands]
            (projected,) = bind(equation, [*map(table.as_array, stopped)])
            return projected
        if primitive == "add" and base_name in weights:
            # The sum W + s A B equals the merged weight, and is tracked as that.
            (total,) = bind(equation, [*map(table.as_array, operands)])
            weight = dataclasses.replace(weights[base_name], like=equation.outvars[0].aval)
            if weight.floats is not None:
                return dataclasses.replace(weight, floats=total)
            # Quantized: later matmuls use its codes, but pass their gradients only to the sum.
            return dataclasses.replace(weight, is_frozen=True, gradient_source=total)
    return None
