"""The checks and the schedule that all optimizers with local steps share.

Each replica takes steps of an inner optimizer, and every H-th step is followed by an outer step.
The optimizers differ in their state and in that step's arithmetic, which stay in their own files.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import trees
from . import (
    branches,
    chain_order,
    collectives,
    frozen,
    non_finite,
    pieces,
    savings,
    shards,
    surroundings,
    unmapped,
)


def check_axis(params: Any, axis_name: str) -> str:
    """Checks that `params` are per replica and can be averaged; returns JAX's name of the axis."""
    axis = surroundings.resolve(axis_name)
    unmapped.check_own(surroundings.check_average(params, chain_order.OUTER_STEP), axis)
    return axis


def begin_step(gradients: Any, step: jax.Array, axis: str) -> jax.Array:
    """Notes the size of a dense exchange; returns the step counter, as common to all replicas."""
    savings.note_gradients(gradients, axis)
    return collectives.share_step(step, axis)


def local_step(
    inner: optax.GradientTransformationExtraArgs,
    gradients: Any,
    state: Any,
    params: Any,
    /,
    **extra_args: Any,
) -> tuple[Any, Any]:
    """Runs the inner optimizer; returns its updates, in float32 or better, and its state."""
    updates, state = non_finite.update_if_good(inner, gradients, state, params, **extra_args)
    # The outer step's branch adds the weights, so it returns updates that vary as these do.
    return branches.vary_like(trees.widen(updates), params), state


def is_due(step: jax.Array, period: int) -> jax.Array:
    """Tells whether an outer step follows this step, which is counted from 0."""
    return step % period == period - 1


class TrainedWeights:
    """Runs outer steps on each device's shards of the parameters that are not frozen."""

    def __init__(self, params: Any, known_specs: Any, axis: str):
        self._is_frozen = frozen.find(params)
        specs = shards.find_specs(params, known_specs or {}, axis)
        self._specs, self._axis = frozen.select(self._is_frozen, specs), axis

    def apply(self, function: Callable[..., Any], weights: list[Any], *scalars: Any) -> list[Any]:
        """Applies ``function(weights, *scalars)``; `weights` has one entry for each parameter."""
        if trained := frozen.select(self._is_frozen, weights):
            trained = pieces.on_devices(function, self._specs, self._axis, trained, *scalars)
        return frozen.merge(self._is_frozen, trained, weights)

    def apply_to_chunk(
        self, outer_step: Callable[..., Any], weights: list[Any], step: jax.Array, period: int
    ) -> list[Any]:
        """Applies an outer step to the chunk of each array whose turn it is, one in `period`."""
        on_chunk = functools.partial(pieces.on_piece, outer_step, period)
        return self.apply(on_chunk, weights, step % period)


def copy_as_anchor(params: Any) -> Any:
    """Returns the initial global parameters, in buffers that can be donated beside `params`."""
    return jax.tree.map(jnp.copy, trees.widen(trees.materialize(params)))
