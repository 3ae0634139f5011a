"""Lets a training loop replace its parameters with the result of `mean_model`, and continue.

A node's local parameters are the global parameters plus the node's offset, which is stored in the
optimizer state. The result of `mean_model` already includes the mean offset, so the next step would
add the mean offset a second time.

To prevent this, the optimizer state stores a fingerprint of the parameters that the last step
returned. The fingerprint is linear in the parameters, so the next step can detect whether they
have since changed by exactly the mean offset. In that case the mean offset is subtracted from every
node's offset, which leaves all local parameters unchanged.

The fingerprint uses fixed-point arithmetic, and offsets close to its resolution are lost to
rounding. For such small offsets, the check subtracts the mean offset from the parameters
elementwise, and tests whether the result has the stored fingerprint.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp

from ..jax_tools import paths
from ..jax_tools.paths import Arrays, Path
from ..replicas import in_place
from ..wire import notes
from .partitioning.conversions import mean_of_nodes
from .state import FINGERPRINT
from .weight_trees import Weight

SIZE = 16  # sums in a fingerprint; another change of the weights is unlikely to match them all
_NUM_ARRAYS = 4  # that are read for it, from the largest to small ones
# Fixed point, since integer sums are the same in any order and on every node. Stored states have
# this unit of 1e-6.
_UNITS = 2**20
_MODULUS = 2.0**32  # at which the sums wrap around
# Of the mean offset's fingerprint. Rounding a mean to bfloat16 can add half as much again.
_TOLERANCES = {2: 0.75, 4: 0.1}  # by the bytes of a weight
# In units. Rounding n elements twice adds up to 0.41 sqrt(n), of which this allows five times as
# much. In small arrays of equal elements, all may round the same way.
_NOISE_PER_ROOT, _LEAST_NOISE = 2.0, 4096.0
# Of the change, what may remain once the mean offset is taken off: a mean of a few last bits does
# not round back exactly. An unrelated change remains whole.
_REMAINDER = 0.75

# Averages arrays [nodes, ...] over the nodes; both dictionaries are by the names of the weights.
Average = Callable[[Arrays], Arrays]


def plain_average(stacked: Arrays) -> Arrays:
    """An `Average` in which each device sends all that it holds, even of a replicated array."""
    return jax.tree.map(mean_of_nodes, stacked)


def fingerprint(weights: list[Weight], arrays: Arrays) -> jax.Array:
    """Returns [SIZE] int32 for the parameters among some arrays."""
    return _sum_columns([arrays[weight.path] for weight in _sample(weights, arrays)])


def is_mean(
    root: Path, weights: list[Weight], arrays: Arrays, average: Average = plain_average
) -> jax.Array:
    """Tells whether the parameters are the mean model; sends nothing if they are unchanged."""
    change = fingerprint(weights, arrays) - arrays[*root, FINGERPRINT]
    sample = _sample(weights, arrays)
    tolerance = max(_TOLERANCES[4 if arrays[x.path].dtype.itemsize > 2 else 2] for x in sample)
    num_elements = sum(arrays[weight.path].size for weight in sample)
    noise = _NOISE_PER_ROOT * math.sqrt(num_elements) + _LEAST_NOISE

    @notes.at_the_start()
    def compare_elements() -> jax.Array:
        """Sends the offsets of the sample."""
        means = average({x.name: arrays[x.offset] for x in sample})
        before = [arrays[x.path] - means[x.name] for x in sample]
        remainder = _sum_columns(before) - arrays[*root, FINGERPRINT]
        return _norm(remainder) < _REMAINDER * _norm(change)

    @notes.at_the_start()
    def compare_sums() -> jax.Array:
        """Sends `SIZE` numbers, unless their rounding leaves the answer open."""
        offsets = [_in_units(arrays[weight.offset]) for weight in sample]
        expected = jax.vmap(_add_up)(offsets).mean(axis=0)
        error = _norm(_wrap(change.astype(jnp.float32) - expected))
        # Capped, since any change comes within half of the modulus.
        matches = error < jnp.minimum(tolerance * _norm(expected), _MODULUS / 4)
        return jax.lax.cond(~matches & (error < noise), compare_elements, lambda: matches)

    return jax.lax.cond(change.any(), compare_sums, lambda: jnp.zeros((), bool))


def absorb(root: Path, weights: list[Weight], arguments: Arrays, average: Average) -> Arrays:
    """Returns the arrays of a state that change if the parameters are the mean model."""
    inertia = _find_inertia(root, arguments)

    @notes.at_the_start()
    def center(arrays: Arrays) -> Arrays:
        centered = dict(arrays)
        means = average({weight.name: arrays[weight.offset] for weight in weights})
        for weight in weights:
            mean = means[weight.name]
            centered[weight.offset] -= mean[None]
            # The next outer step will not see how far its anchor has moved, but its momentum must.
            if weight.name in inertia:
                centered[inertia[weight.name]] += mean
        return centered

    changing = [*(weight.offset for weight in weights), *inertia.values()]
    arrays = {path: arguments[path] for path in changing}
    return in_place.only_if(is_mean(root, weights, arguments, average), center, arrays)


def _sample(weights: list[Weight], arrays: Arrays) -> list[Weight]:
    by_size = sorted(weights, key=lambda weight: (-arrays[weight.path].size, weight.name))
    return by_size[:: -(-len(by_size) // _NUM_ARRAYS)]


def _sum_columns(arrays: list[jax.Array]) -> jax.Array:
    """Returns [SIZE] int32: the sums of `_add_up`, in whole units."""
    return _add_up([jnp.round(_wrap(_in_units(x))).astype(jnp.int32) for x in arrays])


def _add_up(arrays: list[jax.Array]) -> jax.Array:
    """Adds up every `SIZE`-th column of all arrays, without a reshape that would unshard them."""
    dtype = arrays[0].dtype
    total = jnp.zeros(SIZE, dtype)
    for array in map(jnp.atleast_1d, arrays):
        columns = array.sum(range(array.ndim - 1), dtype)
        belongs = jnp.arange(len(columns))[:, None] % SIZE == jnp.arange(SIZE)[None]
        total += jnp.sum(columns[:, None] * belongs, axis=0, dtype=dtype)
    return total


def _in_units(array: jax.Array) -> jax.Array:
    return jnp.real(array).astype(jnp.float32) * _UNITS


def _wrap(units: jax.Array) -> jax.Array:
    """Brings floats into the range of int32, as its sums wrap; a conversion would clip them."""
    return units - _MODULUS * jnp.round(units / _MODULUS)


def _norm(sums: jax.Array) -> jax.Array:
    return jnp.linalg.norm(sums.astype(jnp.float32))


def _find_inertia(root: Path, arrays: Arrays) -> dict[Path, Path]:
    """Finds the inertia of the weights that serve as their own anchors, by their names."""
    found = {}
    for path in arrays:
        if paths.starts_with(path, root) and "inertia" in path[len(root) :]:
            position = path.index("inertia", len(root))
            transform, name = path[:position], path[position + 1 :]
            if (*transform, "step") in arrays and (*transform, "anchor", *name) not in arrays:
                found[name] = path
    return found
