"""Guesses the batch dimension of a result that every node has computed from gathered arrays.

The planner shards the result along this dimension again. A replicated array can be sharded along
any dimension without changing its value, so a wrong guess only adds communication.
"""

from collections.abc import Sequence
from typing import Any

from jax.extend.core import JaxprEqn

from ..mapping import Nodes
from .distributions import (
    REPLICATED,
    Distribution,
    Kind,
    read_sharding,
    shape_of,
    shard_evenly,
    size_of,
)
from .plans import Value

_REARRANGING = {"reshape", "slice", "dynamic_slice", "split", "unstack", "concatenate", "pad"}


def find_examples(
    equation: JaxprEqn, operands: Sequence[Value], result: Any, nodes: Nodes
) -> Distribution:
    """Returns how to hold a result of an equation, whose operands were held in these ways."""
    name, shape = equation.primitive.name, shape_of(result)
    typed = read_sharding(getattr(result.aval, "sharding", None), shape, nodes)
    asked = max(typed, read_constraint(equation, nodes))
    sharded = sharded_by_size(equation, operands)
    if asked != REPLICATED or not sharded:
        return asked
    old = operands[sharded[0]].held.dimension
    old_shape = shape_of(equation.invars[sharded[0]])
    if name == "gather":  # such as a shuffle, or a draw from a data set
        windows = equation.params["dimension_numbers"].offset_dims
        candidates = [i for i in range(len(shape)) if i not in windows]
    elif name in _REARRANGING:  # such as into microbatches
        candidates = list(range(old, len(shape)))[:2]
    else:
        alike = (i for i, length in enumerate(shape) if length == old_shape[old])
        candidates = sorted(alike, key=lambda i: i != old)
    guesses = (shard_evenly(shape, i, nodes.number) for i in candidates)
    return next((held for held in guesses if held != REPLICATED), REPLICATED)


def read_constraint(equation: JaxprEqn, nodes: Nodes) -> Distribution:
    """Returns the distribution that the program asks for, if the equation is a constraint."""
    if equation.primitive.name != "sharding_constraint":
        return REPLICATED
    return read_sharding(equation.params["sharding"], shape_of(equation.outvars[0]), nodes)


def sharded_by_size(equation: JaxprEqn, operands: Sequence[Value]) -> list[int]:
    """Returns the positions of the sharded operands, the largest first."""
    sharded = (index for index, x in enumerate(operands) if x.held.kind == Kind.SHARDED)
    return sorted(sharded, key=lambda index: -size_of(equation.invars[index]))
