"""DiLoCo's outer loop, with two arrays of state per parameter, which are updated in place.

Each replica i trains its local parameters x_i with an inner optimizer. All replicas share the
global parameters z, and the momentum term u that the next outer step will add. Every H steps, they
take an outer step with learning rate a and Nesterov momentum:

    c_i = compress(x_i - z),    d = (1/n) sum_i c_i,    u <- momentum (u + d),
    z <- z + a (d + u),    x_i <- x_i - c_i + a (d + u).

`nesterov_step` implements these equations. The compression error x_i - z - c_i stays in the local
parameters and is sent in the next round, so error feedback needs no separate residual. The state
stores z as `anchor` and u as `inertia`. Under `across_nodes`, the training script's own parameters
serve as z; see `mesh_nodes.anchors`.

With `overlap`, every step synchronizes the next 1/H of each array, using the parameters from the
start of that step. The message then does not depend on the gradient, and can be sent meanwhile.

References:
    A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", 2023,
        arXiv:2311.08105.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..jax_tools.trees import widen
from ..wire import notes
from . import (
    buckets,
    first_weights,
    in_place,
    outer_loop,
    pieces,
    reductions,
    surroundings,
    unmapped,
)

# Maps a replica's change and the axis name to d and c_i: the mean, and what this replica has sent.
Average = Callable[[jax.Array, str], tuple[jax.Array, jax.Array]]


class LeanState(NamedTuple):
    """State of `lean_steps`. Its pytrees match the parameters, in float32 or wider."""

    step: jax.Array  # [] int32: the number of inner steps so far
    inner: optax.OptState  # the inner optimizer's state, which differs between replicas
    anchor: Any  # the global parameters z; None if `across_nodes` keeps them in the parameters
    inertia: Any  # the outer momentum term u


class DilocoState(LeanState):
    """State of `diloco` and `muloco`. By this type, `across_nodes` recognizes it in any wrapper."""

    __slots__ = ()


class _Weight(NamedTuple):
    """One parameter array, or a chunk of it, with its optimizer state."""

    local: jax.Array  # x before this step, in the dtype of the parameters; read-only
    update: jax.Array  # the update that this step returns
    anchor: jax.Array  # z
    inertia: jax.Array  # u


def exact_mean(change: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    """Averages the replicas' changes without compression; an `Average`."""
    return reductions.mean_over_learners(change, axis_name), change


def nesterov_step(
    mean: jax.Array, sent: jax.Array, u: jax.Array, learning_rate: float, momentum: float
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Takes an outer step from d and c_i; returns the changes of x_i and of z, and the new u."""
    u = momentum * (u + mean)
    outer_update = learning_rate * (mean + u)
    return outer_update - sent, outer_update, u


def lean_steps(
    inner: optax.GradientTransformation,
    num_steps: int,
    average: Average,
    *,
    learning_rate: float,
    momentum: float,
    overlap: bool = False,
    axis_name: str,
) -> optax.GradientTransformationExtraArgs:
    """Wraps a replica's inner optimizer in DiLoCo's outer loop.

    Args:
        inner: the optimizer that each replica applies to its local gradients.
        num_steps: the number H of local steps per outer step, at least 1.
        average: the function that compresses and averages the replicas' parameter changes.
        learning_rate: the learning rate of the outer step.
        momentum: the momentum of the outer step.
        overlap: whether to synchronize 1/H of the parameters in every step, instead of all of them
            every H steps. Both settings use the same state.
        axis_name: the name of the data-parallel axis.
    """
    inner = optax.with_extra_args_support(inner)

    def init(params: optax.Params) -> LeanState:
        surroundings.announce(axis_name)
        anchor = outer_loop.copy_as_anchor(params)
        step = jnp.zeros([], jnp.int32)
        return LeanState(step, inner.init(params), anchor, optax.tree.zeros_like(anchor))

    def outer_step(weights: list[_Weight]) -> list[_Weight]:
        """Takes the outer step for all these arrays as one vector, so with one exchange."""
        change = jnp.concatenate([_change(weight, overlap).ravel() for weight in weights])
        mean, sent = average(change, surroundings.resolve(axis_name))
        u = jnp.concatenate([weight.inertia.ravel() for weight in weights])
        vectors = nesterov_step(mean, sent, u, learning_rate, momentum)
        # The barrier lets XLA update each array in place, from itself and these three vectors.
        if overlap:
            # It also makes them wait for the gradient. XLA would otherwise merge the collectives
            # that reshard them with those of the forward pass, which then waits for the message.
            vectors, updates = jax.lax.optimization_barrier((vectors, [x.update for x in weights]))
            weights = [x._replace(update=y) for x, y in zip(weights, updates, strict=True)]
        else:
            vectors = jax.lax.optimization_barrier(vectors)
        shapes = [weight.local.shape for weight in weights]
        return list(map(_advance, weights, *(buckets.split(x, shapes) for x in vectors)))

    def all_pieces(weights: list[_Weight]) -> list[_Weight]:
        num_pieces = pieces.count(sum(weight.local.size for weight in weights))
        return pieces.on_all_pieces(outer_step, num_pieces, weights)

    def if_due(weights: list[_Weight], is_due: jax.Array) -> list[_Weight]:
        exchange = notes.once_in(num_steps)(all_pieces)
        return pieces.as_rows(lambda rows: in_place.only_if(is_due, exchange, rows), weights)

    def update(
        updates: optax.Updates,
        state: Any,
        params: optax.Params | None = None,
        *,
        known_specs: Any = None,
        anchor_is_current: bool = False,
        **extra_args: Any,
    ) -> tuple[optax.Updates, LeanState]:
        axis = outer_loop.check_axis(params, axis_name)
        if not jax.tree.leaves(params):  # `optax.partition` may pass an empty group.
            return updates, state
        unmapped.check(axis, state, own_weights=params, synchronizes=True)
        step, anchor = outer_loop.begin_step(updates, state.step, axis), state.anchor
        if not anchor_is_current:
            anchor = first_weights.adopt(anchor, params, step == 0, axis)

        updates, inner_state = outer_loop.local_step(
            inner, updates, state.inner, params, known_specs=known_specs, **extra_args
        )
        if overlap:
            # Weight decay reads the parameters, as the message does. Without the barrier, XLA would
            # compute both in one kernel, and the message would wait for the gradient.
            updates = jax.tree.map(jax.lax.optimization_barrier, updates)
        arrays = params, updates, anchor, state.inertia
        weights = list(map(_Weight, *map(jax.tree.leaves, arrays)))

        trained = outer_loop.TrainedWeights(params, known_specs, axis)
        if overlap:
            weights = trained.apply_to_chunk(outer_step, weights, step, num_steps)
        else:
            weights = trained.apply(if_due, weights, outer_loop.is_due(step, num_steps))

        return jax.tree.structure(updates).unflatten(x.update for x in weights), state._replace(
            step=jnp.asarray(optax.safe_increment(state.step)),
            inner=inner_state,
            anchor=jax.tree.structure(state.anchor).unflatten(x.anchor for x in weights),
            inertia=jax.tree.structure(state.inertia).unflatten(x.inertia for x in weights),
        )

    return optax.GradientTransformationExtraArgs(init, update)


def _change(weight: _Weight, overlap: bool) -> jax.Array:
    """Returns x - z. Half-precision parameters start from a rounded z, so z is rounded here too."""
    local = widen(weight.local) if overlap else weight.local + weight.update
    return local - _round_like(weight.anchor, weight)


def _advance(
    weight: _Weight, local_correction: jax.Array, outer_update: jax.Array, inertia: jax.Array
) -> _Weight:
    """Adds `outer_update` to the global parameters, and `local_correction` to the local update."""
    anchor, update = weight.anchor + outer_update, weight.update + local_correction
    if weight.local.dtype != weight.anchor.dtype:  # Half-precision parameters follow the rounded z.
        update += _round_like(anchor, weight) - _round_like(weight.anchor, weight) - outer_update
    return _Weight(weight.local, *optax.tree.cast_like((update, anchor, inertia), weight[1:]))


def _round_like(array: jax.Array, weight: _Weight) -> jax.Array:
    """Rounds an array to the parameter's dtype, and returns it in float32 or wider."""
    return widen(array.astype(weight.local.dtype))
