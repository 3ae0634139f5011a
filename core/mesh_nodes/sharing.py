"""Decides which parameters and optimizer state arrays are replicated, and which are per-node.

The state stores per-node copies only of the arrays that need them. Frozen parameters get no
offsets and no unused optimizer state, and all nodes share one moving average of the parameters.
"""

import itertools
import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import paths
from ..jax_tools.paths import Path
from ..replicas import frozen
from . import influence, masks, partial_evaluation
from .mapping import Nodes
from .ownership import Ownership, find_ownership

_OF_OUTER_STEPS = {"anchor", "inertia", "residual", "outer"}  # fields of their states
# Fields in which `delay_by_one` and `straight_through` keep a node's own weights for later use.
_OWN_COPIES = {"previous", "float_params"}


class Sharing(NamedTuple):
    """What the nodes share. The lists have a flag for each weight."""

    frozen: frozenset[str]  # the names that `replicas.frozen` keeps out of the exchanges
    needs_gradient: list[bool]  # whether the optimizer reads it, so that dense training sends it
    differs: list[bool]  # between the nodes
    stored: Ownership  # which arrays of the state are stored per node; which weights have offsets
    unused: frozenset[int]  # positions in the optimizer's state that are not stored
    followers: frozenset[Path]  # arrays of that state that only follow the weights


def decide(
    update: Any,
    retrace: Callable[[], Any],
    params: Any,
    state: Any,
    *,
    nodes: Nodes,
    axis_name: str,
) -> Sharing:
    """Analyzes an optimizer.

    Args:
        update: its jaxpr from gradients, state and weights to updates and the new state.
        retrace: a function that traces the same update again.
        params: the shapes of the weights.
        state: the shapes of the state.
        nodes: the slow axis.
        axis_name: the name by which the optimizer knows that axis.
    """
    names = frozen.list_names(params)
    as_a_whole = find_ownership(update, len(names), axis_name, weights_together=True)
    own = as_a_whole
    if any(own.weights):
        own = find_ownership(update, len(names), axis_name)
    reach = masks.follow_gradients(update, len(names), through_norms=False)
    is_frozen = [not bits >> i & 1 for i, bits in enumerate(reach.updates)]
    frozen_names = frozenset(itertools.compress(names, is_frozen))
    read, offsets = influence.union(reach.updates + reach.state), own.weights

    if frozen_names:
        with frozen.declare(frozen_names):
            masked_update = retrace()
        with_norms = masks.follow_gradients(masked_update, len(names), through_norms=True)
        read |= influence.union(with_norms.updates)
        masked = find_ownership(masked_update, len(names), axis_name)
        if _stays_shared(masked, as_a_whole, is_frozen):
            update, own, offsets = masked_update, masked, masked.weights
        else:  # The optimizer needs their exchange, as for the norm of the mean gradient.
            frozen_names, is_frozen, offsets = frozenset(), [], as_a_whole.weights

    needs_gradient = [bool(read >> i & 1) for i in range(len(names))]
    weights, arrays = paths.flatten(params), paths.flatten(state)
    frozen_weights = set(itertools.compress(weights, is_frozen))
    of_frozen = [
        i
        for i, (path, array) in enumerate(arrays.items())
        if paths.find_counterpart(path, array, weights) in frozen_weights
        and (reach.state[i] or _OF_OUTER_STEPS.intersection(path))
    ]
    unused = masks.find_idle_state(update, len(names), of_frozen)
    followers = _find_followers(update, params, state, own, nodes) - unused
    per_node = [flag and i not in followers for i, flag in enumerate(own.state) if i not in unused]
    return Sharing(
        frozen_names,
        needs_gradient,
        own.weights,
        Ownership(per_node, offsets),
        frozenset(unused),
        frozenset(path for i, path in enumerate(arrays) if i in followers),
    )


def apply(
    sharing: Sharing, optimizer: optax.GradientTransformationExtraArgs
) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer so that it exchanges no frozen array, and has no unused state."""

    def init(params: Any) -> Any:
        return drop_unused(sharing, optimizer.init(params))

    def update(updates: Any, state: Any, params: Any = None, **extra_args: Any) -> Any:
        if sharing.unused:  # The compiler removes these zeros, since nothing depends on them.
            whole = jax.eval_shape(optimizer.init, updates if params is None else params)
            shapes, structure = jax.tree.flatten(whole)
            stored = iter(jax.tree.leaves(state))
            state = structure.unflatten(
                jnp.zeros(x.shape, x.dtype) if i in sharing.unused else next(stored)
                for i, x in enumerate(shapes)
            )
        with frozen.declare(sharing.frozen):
            updates, state = optimizer.update(updates, state, params, **extra_args)
        return updates, drop_unused(sharing, state)

    return optax.GradientTransformationExtraArgs(init, update)


def drop_unused(sharing: Sharing, state: Any) -> Any:
    """Masks the arrays of an optimizer's state that are not stored."""
    leaves, structure = jax.tree.flatten(state)
    masked = (optax.MaskedNode() if i in sharing.unused else x for i, x in enumerate(leaves))
    return structure.unflatten(masked)


def _stays_shared(masked: Ownership, unmasked: Ownership, is_frozen: list[bool]) -> bool:
    """Tells whether, without their exchange, frozen arrays and all shared ones remain equal."""
    flags = masked.state + masked.weights, unmasked.state + unmasked.weights
    return all(map(operator.le, *flags)) and not any(itertools.compress(masked.weights, is_frozen))


def _find_followers(update: Any, params: Any, state: Any, own: Ownership, nodes: Nodes) -> set[int]:
    """Finds the positions of state that is computed from the weights alone, and never read."""
    if not any(own.weights):
        return set()
    weights, arrays = jax.tree.leaves(params), jax.tree.leaves(state)
    names = enumerate(paths.flatten(state))
    candidates = [i for i, path in names if own.state[i] and _OWN_COPIES.isdisjoint(path)]
    idle = masks.find_idle_state(update, len(weights), candidates)

    def evaluate(known: list[Any], weights: list[Any]) -> list[Any]:
        automatic = nodes.on_automatic_axes()
        return partial_evaluation.evaluate_state(update, known, weights, weights, automatic)

    while idle:
        known = [None if own.state[i] and i not in idle else x for i, x in enumerate(arrays)]
        results = jax.eval_shape(evaluate, known, weights)
        need_gradients = {i for i in idle if results[i] is None}
        if not need_gradients:
            break
        idle -= need_gradients
    return idle
