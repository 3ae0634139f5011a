"""Evaluates a `custom_jvp` or `custom_vjp` call on weights in quantization-aware training."""

import dataclasses
import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ....jax_tools.jaxprs import (
    called_jaxpr,
)
from .. import (
    custom_derivatives,
    forward_rules,
)
from ..lora import bind_for_gradients
from ..operands import (
    Concatenation,
    WeightView,
    is_tracked,
    list_views,
    map_views,
)
from ..stored import Stored
from . import weight_table
from .tracker import Evaluate, Tracker
from .weight_table import WeightTable, with_derivative_of


def run(
    equation: JaxprEqn, operands: list[Any], tracker: Tracker, evaluate: Evaluate
) -> Sequence[Any]:
    """Evaluates a `custom_jvp` or `custom_vjp` call on quantized weights, keeping its rule.

    Inlining the call would lose the user's rule, and running it unchanged would not quantize
    its matmuls. So the values come from interpreting the body, with stopped gradients, and the
    derivatives from the rule: applied to that same forward pass where possible, and otherwise
    to a second call on the dequantized weights.
    """
    weights = tracker.weights
    stored = {x.name: weights.stored[x.name] for x in list_views(operands) if x.floats is None}
    stopped_operands = _stop_gradients(operands)
    arrays = [*map(weights.as_array, operands)]
    call = custom_derivatives.Call(called_jaxpr(equation), operands, arrays, tracker.rounding)

    # The values. `body_matmuls` collects the input quantizer of each weight that is multiplied.
    body_matmuls = forward_rules.Products()
    body_tracker = tracker.with_weights(
        stored=custom_derivatives.freeze_weights(stored),
        float_weights=jax.lax.stop_gradient(weights.float_weights),
    )
    body_tracker.rounding = body_matmuls.record(call.rounding)
    values = evaluate(body_tracker, call.body, stopped_operands)

    # The derivatives. The rule can share that forward pass if the input quantizers are all
    # straight-through, and no output is a weight.
    shares_forward_pass = (
        weights.may_run_forward_rule(operands)
        and all(
            weight_table.passes_gradients(stored[name], quantizer)
            for name, quantizer in body_matmuls.quantizers.items()
        )
        and not any(map(is_tracked, values))
        and not equation.params["num_consts"]  # JAX refuses to differentiate a rule's closure
    )
    if shares_forward_pass:
        tracker.notes = body_tracker.notes
        evaluate_rule = functools.partial(_evaluate_forward_rule, evaluate, tracker.opens_kernels)
        arrays = [weights.as_array(x, for_gradients=True) for x in operands]
        return forward_rules.differentiate_once(
            equation, operands, arrays, values, stored, body_matmuls, evaluate_rule
        )
    weight_names = [x.name if isinstance(x, WeightView) else None for x in operands]
    second_outputs = bind_for_gradients(equation, call.arrays, weight_names, weights.adapters)
    results = [
        _attach_derivative(value, source, call, body_tracker)
        for value, source in zip(values, second_outputs, strict=False)
    ]
    tracker.notes = body_tracker.notes
    return results


def _attach_derivative(
    value: Any, source: Any, call: custom_derivatives.Call, body_tracker: Tracker
) -> Any:
    """Gives one output of a `custom_jvp` or `custom_vjp` call the derivative of its rule.

    Args:
        value: the output as computed with quantized matmuls: an array, or a tracked weight.
        source: the same output of a second call on dequantized weights, which has the
            derivative of the user's rule.
        call: the call, which tells whether its body is differentiated too, for learned clips.
        body_tracker: the tracker that computed `value`, and records further uses of its weights.
    """
    weights = body_tracker.weights

    def stays_tracked(weight: WeightView) -> bool:
        return weight.floats is None and weights.edition(weight).follows_custom_derivatives

    if weights.is_factor(value):  # A LoRA factor stays tracked, for `operations`.
        return dataclasses.replace(value, floats=with_derivative_of(value.floats, source))
    if not is_tracked(value) or not all(map(stays_tracked, list_views([value]))):
        array = body_tracker.as_array(value)
        if call.differentiates_body and jnp.issubdtype(jnp.result_type(array), jnp.inexact):
            # The rule knows nothing of the clips. `array` has their derivative, and no other.
            source = source + array
        return with_derivative_of(array, source)
    if isinstance(value, Concatenation):
        ends = [*itertools.accumulate(part.like.shape[value.axis] for part in value.parts)]
        part_sources = jnp.split(source, ends[:-1], value.axis)
        parts = tuple(
            _attach_derivative(part, part_source, call, body_tracker)
            for part, part_source in zip(value.parts, part_sources, strict=True)
        )
        return dataclasses.replace(value, parts=parts)
    # A quantized weight: later matmuls use its codes, but pass their gradients to `source`.
    return dataclasses.replace(value, is_frozen=True, gradient_source=source)


def _stop_gradients(operands: Sequence[Any]) -> list[Any]:
    """Applies `stop_gradient` to arrays, and to the arrays that tracked weights carry."""

    def stop_weight(weight: WeightView) -> WeightView:
        # `gradient_source` only receives gradients and can be dropped, except after DropConnect,
        # when it holds the weight's values.
        source = jax.lax.stop_gradient(weight.gradient_source) if weight.dropout else None
        floats = jax.lax.stop_gradient(weight.floats)
        return dataclasses.replace(weight, floats=floats, gradient_source=source)

    with_stopped_arrays = [x if is_tracked(x) else jax.lax.stop_gradient(x) for x in operands]
    return map_views(stop_weight, with_stopped_arrays)


def _evaluate_forward_rule(
    evaluate: Evaluate,
    opens_kernels: bool,
    closed: Any,
    arguments: Sequence[Any],
    stored: Mapping[str, Stored],
    rounding: forward_rules.Rounder,
) -> list[Any]:
    """Interprets the jaxpr `closed` of a custom derivative's forward rule, with quantized matmuls.

    Returns its results and residuals as arrays. The other arguments are fields of its `Tracker`.
    """
    weights = WeightTable(stored)
    outputs = evaluate(Tracker(weights, rounding, opens_kernels=opens_kernels), closed, arguments)
    # The caller has ruled out weights as results, so any weight here is a residual.
    return [weights.as_array(x, for_gradients=True) for x in outputs]
