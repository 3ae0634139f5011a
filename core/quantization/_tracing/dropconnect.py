"""Follows a weight through DropConnect, ``jnp.where(keep, weight / keep_probability, 0)``.

A mask does not commute with the rotation of a weight, so the quantized values cannot be masked. The
reader runs both operations on the dequantized weight, and carries the result in the weight's view.
A later matmul is then still a use of that weight, and its inputs are quantized as they are when
deployed.

A weight that is only scaled, or only masked, is not followed: in the deployed model, it would not
be multiplied as it stands.

A tracked weight's `dropout` is the last stage that it has passed: None, SCALED or MASKED.

References:
    L. Wan et al., "Regularization of Neural Networks using DropConnect", 2013.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.core import Tracer
from jax.extend.core import JaxprEqn

from ...jax_tools.jaxprs import PLAIN_CALLS, called_jaxpr
from .operands import Dropout, WeightView, is_matrix, is_tracked


def find_operand(equation: JaxprEqn, operands: Sequence[Any]) -> WeightView | None:
    """Returns the weight that an equation scales or masks as DropConnect does, if any.

    ``jnp.where(keep, weight / keep_probability, 0)`` has two such equations: a `div` of a weight
    that has passed no stage, and then a `select_n` of the scaled weight.
    """
    # The mask and the probability must be plain arrays.
    tracked = [operand for operand in operands if is_tracked(operand)]
    if len(tracked) != 1:
        return None
    (weight,) = tracked
    if not isinstance(weight, WeightView) or not is_matrix(weight):
        return None
    if equation.primitive.name == "div":
        is_dropout = weight is operands[0] and not weight.dropout and _is_probability(operands[1])
    else:
        is_dropout = equation.primitive.name == "select_n" and _is_scaled(weight)
    result_type: Any = equation.outvars[0].aval
    return weight if is_dropout and result_type.shape == weight.like.shape else None


def advance(weight: WeightView, values: jax.Array) -> WeightView:
    """Returns a weight at its next DropConnect stage, whose result is the array `values`."""
    stage = Dropout.MASKED if weight.dropout else Dropout.SCALED
    # A quantized weight is recognized by having no `floats`, so its values go into another field.
    if weight.floats is None:
        return dataclasses.replace(weight, dropout=stage, gradient_source=values)
    return dataclasses.replace(weight, dropout=stage, floats=values)


def may_mask(equation: Any) -> bool:
    """Whether an equation may apply DropConnect's mask, or only retypes a weight before that."""
    if not isinstance(equation, JaxprEqn):
        return False
    if equation.primitive.name in PLAIN_CALLS:  # such as `jnp.where`
        steps = called_jaxpr(equation).eqns
        return any(step.primitive.name == "select_n" for step in steps)
    # `pvary` only marks an array as varying across the devices of a `shard_map`.
    return equation.primitive.name in ("select_n", "pvary")


def forget_scaled(values: Sequence[Any]) -> list[Any]:
    """Replaces the weights that are scaled, but not masked, by their plain arrays."""
    return [x.values if _is_scaled(x) else x for x in values]


def _is_scaled(value: Any) -> bool:
    return isinstance(value, WeightView) and value.dropout is Dropout.SCALED


def _is_probability(divisor: Any) -> bool:
    """Tells whether a divisor may be a probability, unlike the square root of a layer's width."""
    return np.size(divisor) == 1 and (isinstance(divisor, Tracer) or bool(0 < divisor <= 1))
