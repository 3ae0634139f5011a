"""Gives each node different random numbers for its examples in local-batch mode.

All nodes receive the same PRNG key, and would otherwise sample the same noise. If a random array is
larger for the global batch, each node takes its slice of the global array, which reproduces the
noise of the original step. If there is no such slice, each node folds its index into the key.
Random values that do not depend on the batch size, such as parameter noise or the key for the next
step, stay identical on all nodes.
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
