"""Local steps that keep two arrays besides the weights, and change them in place.

Learner i has weights x_i. All share the anchor z, and the inertia u, which is what the momentum
adds to the next outer step. Once in H steps, with the outer learning rate a:

    c_i = what arrives of x_i - z,    d = mean of all c_i,    u <- momentum (u + d),
    z <- z + a (d + u),    x_i <- x_i - c_i + a (d + u).

That is Nesterov's outer step of `local_sgd`. What a compression rounds off stays in the learner's
weights, and so is part of its next change: error feedback without a residual. Under `across_nodes`
the program's weights serve as the anchor, see `mesh_nodes.anchors`.

With overlap, each step does this for the next H-th of every array, from the weights with which the
step began, so that its message needs no gradient.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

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
from .outer_loop import widen

# From a learner's vector and the axis to the mean over the learners, and its own share in that.
Average = Callable[[jax.Array, str], tuple[jax.Array, jax.Array]]


class LeanState(NamedTuple):
    """State of `lean_steps`. Its trees are like the parameters, float32 or better."""

    step: jax.Array  # [] int32: number of inner steps so far
    inner: Any  # state of the inner optimizer, each learner's own
    anchor: Any  # z; None where the program's weights serve
    inertia: Any  # u


class DilocoState(LeanState):
    """State of `diloco`. By this type, `across_nodes` recognizes it inside any optax wrapper."""

    __slots__ = ()


class _Weight(NamedTuple):
    """The arrays of one weight, or of a piece of it, in an outer step."""

    own: jax.Array  # x before this step, in the dtype of the parameters; it is only read
    move: jax.Array  # the update that this step returns
    anchor: jax.Array
    inertia: jax.Array


def exact_mean(change: jax.Array, axis_name: str) -> tuple[jax.Array, jax.Array]:
    """Is the `Average` that compresses nothing."""
    return reductions.mean_over_learners(change, axis_name), change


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
    """Wraps the optimizer of one learner in the outer steps above.

    Args:
        inner: the optimizer that each learner runs on its own gradients.
        num_steps: H >= 1.
        average: exchanges the changes.
        learning_rate: of the outer step.
        momentum: of the outer step.
        overlap: whether each step exchanges a piece. The state is the same either way.
        axis_name: the axis of learners.
    """
    inner = optax.with_extra_args_support(inner)

    def init(params: Any) -> LeanState:
        anchor = outer_loop.copy_as_anchor(params)
        step = jnp.zeros([], jnp.int32)
        return LeanState(step, inner.init(params), anchor, optax.tree.zeros_like(anchor))

    def outer_step(weights: list[_Weight]) -> list[_Weight]:
        """Takes the outer step for all elements of these arrays, in one exchange."""
        change = jnp.concatenate([_change(weight, overlap).ravel() for weight in weights])
        mean, sent = average(change, surroundings.resolve(axis_name))
        inertia = momentum * (jnp.concatenate([x.inertia.ravel() for x in weights]) + mean)
        stride = learning_rate * (mean + inertia)
        # Behind the barrier each array is written from itself and these, which XLA does in place.
        vectors = jax.lax.optimization_barrier((stride - sent, stride, inertia))
        shapes = [weight.own.shape for weight in weights]
        return list(map(_advance, weights, *(buckets.split(x, shapes) for x in vectors)))

    def all_pieces(weights: list[_Weight]) -> list[_Weight]:
        num_pieces = pieces.count(sum(weight.own.size for weight in weights))
        return pieces.on_all_pieces(outer_step, num_pieces, weights)

    def if_due(weights: list[_Weight], is_due: jax.Array) -> list[_Weight]:
        exchange = notes.once_in(num_steps)(all_pieces)
        return pieces.as_rows(lambda rows: in_place.only_if(is_due, exchange, rows), weights)

    def update(
        updates: Any,
        state: Any,
        params: Any = None,
        *,
        known_specs: Any = None,
        anchor_is_current: bool = False,
        **extra_args: Any,
    ) -> tuple[Any, LeanState]:
        axis = outer_loop.check_axis(params, axis_name)
        if not jax.tree.leaves(params):  # an empty part of an `optax.partition`
            return updates, state
        unmapped.check(axis, state, own_weights=params)
        step, anchor = outer_loop.begin_step(updates, state.step, axis), state.anchor
        if not anchor_is_current:
            anchor = first_weights.adopt(anchor, params, step == 0, axis)

        updates, inner_state = outer_loop.local_step(
            inner, updates, state.inner, params, known_specs=known_specs, **extra_args
        )
        arrays = params, updates, anchor, state.inertia
        weights = list(map(_Weight, *map(jax.tree.leaves, arrays)))

        trained = outer_loop.TrainedWeights(params, known_specs, axis)
        if overlap:
            weights = trained.apply_to_chunk(outer_step, weights, step, num_steps)
        else:
            weights = trained.apply(if_due, weights, outer_loop.is_due(step, num_steps))

        return jax.tree.structure(updates).unflatten(x.move for x in weights), state._replace(
            step=jnp.asarray(optax.safe_increment(state.step)),
            inner=inner_state,
            anchor=jax.tree.structure(state.anchor).unflatten(x.anchor for x in weights),
            inertia=jax.tree.structure(state.inertia).unflatten(x.inertia for x in weights),
        )

    return optax.GradientTransformationExtraArgs(init, update)


def _change(weight: _Weight, overlap: bool) -> jax.Array:
    """Returns x - z; weights of half precision began at the rounded anchor, which is no change."""
    own = widen(weight.own) if overlap else weight.own + weight.move
    return own - _as_held(weight.anchor, weight)


def _advance(weight: _Weight, jump: jax.Array, stride: jax.Array, inertia: jax.Array) -> _Weight:
    """Applies an outer step, which moves the anchor by `stride`, and the weight by `jump`."""
    anchor, move = weight.anchor + stride, weight.move + jump
    if weight.own.dtype != weight.anchor.dtype:  # The weight follows the rounded anchor.
        move += _as_held(anchor, weight) - _as_held(weight.anchor, weight) - stride
    return _Weight(weight.own, *optax.tree.cast_like((move, anchor, inertia), weight[1:]))


def _as_held(array: jax.Array, weight: _Weight) -> jax.Array:
    """Rounds an array as the weight's dtype does, and returns it in float32 or better."""
    return widen(array.astype(weight.own.dtype))
