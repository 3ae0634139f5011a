"""Gives each node random numbers of its own for its examples.

All nodes have the step's key, and would draw the same noise. So where a draw is larger for the
whole batch, a node takes its slice of that one, which is the unchanged program's noise. Where it
has no such slice, it folds its index into the key. Draws that do not follow the batch, such as
noise on the weights or the key of the next step, stay the same on all nodes.
"""

from collections.abc import Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn

from ..mapping import Nodes
from ..partitioning import conversions, shardings
from ..partitioning.distributions import Distribution, shape_of, shard_evenly
from .alignment import find_longer_dimension

# Every sampler of `jax.random` ends in one of these. Their first operand is an array of keys.
SAMPLERS = {"random_bits", *shardings.REJECTION_SAMPLERS}
_NUMBERED = {"random_bits", "random_split"}  # which give one key many results


def find_slice(part: JaxprEqn, whole: JaxprEqn, num_nodes: int) -> Distribution | None:
    """Tells how the nodes share a draw for the whole batch; None if it is none of that kind."""
    if part.primitive.name not in _NUMBERED:
        return None
    shape = shape_of(whole.outvars[0])
    dimension = find_longer_dimension(shape_of(part.outvars[0]), shape, num_nodes)
    if dimension is None or shape_of(part.invars[0]) != shape_of(whole.invars[0]):
        return None
    return shard_evenly(shape, dimension, num_nodes)


def draw_slice(
    whole: JaxprEqn, key: Distribution, held: Distribution, operands: Sequence[Any], nodes: Nodes
) -> list[Any]:
    """Returns a node's slice of a draw; XLA computes no more of it than that."""
    (drawn,) = shardings.bind(whole, operands, nodes, is_whole=True)
    return [conversions.convert(drawn, key, held, nodes)]


def fold_in(keys: jax.Array, node: jax.Array) -> jax.Array:
    """Makes an array of keys a node's own."""
    return jax.vmap(jax.random.fold_in, (0, None))(keys.ravel(), node).reshape(keys.shape)
