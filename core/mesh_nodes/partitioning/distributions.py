"""Defines the four ways in which an array of the training step can be distributed across nodes.

Let X be the array in the original, unpartitioned step, and x_i the array on node i. As long as all
nodes have the same parameters:

    replicated   x_i = X, and the x_i stay identical even if the nodes' parameters differ
    varying      x_i = X, but node i computes it from its local parameters, which may differ
    partial      the mean of the x_i is X: a sum over the batch, of which each node has its part
    sharded      x_i is the slice of X that belongs to the examples of node i

`operations` derives the output distribution of each operation from these definitions. The only
exceptions to the definitions are the sums that `local_sums` selects: if a node uses its partial sum
in place of the global sum, the array is labeled varying.
"""

import enum
import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ...jax_tools import annotations
from ..mapping import Nodes


class Kind(enum.IntEnum):
    """Ordered so that a whole array of one kind is also an array of each later kind.

    Equal arrays are a special case of varying ones, and X is the mean of copies of X. The reverse
    is false: a node's part of a sum is not the sum.
    """

    REPLICATED = 0
    VARYING = 1
    PARTIAL = 2
    SHARDED = 3  # for which each node cuts its part out of a replicated or varying array


class Distribution(NamedTuple):
    """How the nodes hold one array.

    A sharded dimension is dealt to the nodes in turn, `block` elements at a time. A batch is dealt
    in one round. Two concatenated batches take two rounds, so that no example has to move.
    """

    kind: Kind
    dimension: int = 0
    block: int = 0


REPLICATED = Distribution(Kind.REPLICATED)
PARTIAL = Distribution(Kind.PARTIAL)
VARYING = Distribution(Kind.VARYING)


def join(distributions: Iterable[Distribution]) -> Distribution:
    """Returns the distribution that serves for all of these; of two shardings, the first."""
    return max(distributions, key=lambda held: held.kind, default=REPLICATED)


def shard_evenly(shape: tuple[int, ...], dimension: int, num_nodes: int) -> Distribution:
    """Gives each node one block of a dimension; replicates an array that cannot be so divided."""
    if dimension >= len(shape) or not all(shape) or shape[dimension] % num_nodes:
        return REPLICATED
    return Distribution(Kind.SHARDED, dimension, shape[dimension] // num_nodes)


def read_sharding(sharding: Any, shape: tuple[int, ...], nodes: Nodes) -> Distribution:
    """Returns the distribution that a sharding of the program asks for, as ``P("data")`` does."""
    spec = sharding.spec if isinstance(sharding, jax.NamedSharding) else ()
    for dimension, names in enumerate(spec):
        if names is not jax.P.UNCONSTRAINED and nodes.axis_name in annotations.as_axes(names):
            return shard_evenly(shape, dimension, nodes.number)
    return REPLICATED


def type_of(variable: Any) -> Any:
    """Returns the shape, dtype and sharding of a variable that is known to be an array."""
    return variable.aval


def shape_of(variable: Any) -> tuple[int, ...]:
    """Returns the shape of a variable or literal of a jaxpr; a token has none."""
    return getattr(variable.aval, "shape", ())


def size_of(variable: Any) -> int:
    """Returns the number of elements in a variable or literal of a jaxpr."""
    return math.prod(shape_of(variable))


def is_float(variable: Any) -> bool:
    """Tells whether a variable holds real or complex floats, which alone can be partial."""
    return hasattr(variable.aval, "dtype") and jnp.issubdtype(variable.aval.dtype, jnp.inexact)
