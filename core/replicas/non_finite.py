"""Keeps one replica's NaN or infinite gradients from reaching the others.

A gradient is "bad" if any element is not finite. An optimizer state is "exposed" if gradients reach
it before any guard.
"""

import contextlib
import contextvars
import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax

from . import accumulation, chain_order, frozen, stacks, surroundings

# This named scope marks a NaN check that follows an exposed state, so that `across_nodes` can find
# it in the jaxpr.
AFTER_EXPOSED_STATE = "after_exposed_state"
# Optax states that accumulate gradients. Adam-like states are recognized by the prefix "ScaleBy".
_ACCUMULATORS = (
    *(optax.TraceState, optax.EmaState, optax.FactoredState, optax.ApplyEvery),
    *(optax.MultiStepsState, optax.contrib.MuonState, optax.contrib.ScheduleFreeState),
)
# Inside `update_if_good`: the arrays that it has checked.
_CHECKED = contextvars.ContextVar[tuple[Any, ...]]("checked_gradients", default=())


def leave_out_bad(updates: Any) -> Any:
    """Returns one replica's updates, or zeros if any element is not finite.

    Every gossamer transform calls this before it communicates, so a bad batch on one replica cannot
    corrupt the others. That replica contributes a zero gradient, and still takes part in averaging.
    """
    # Make an enclosing `optax.MultiSteps` discard its sum whenever that sum is not finite. A NaN
    # would otherwise stay there, and this function would replace every later gradient with zeros.
    accumulation.restart_from_zero()

    # Earlier transforms of the same `optax.chain` see the gradients before this check does. That is
    # harmless if an enclosing gossamer transform has already checked them, in `update_if_good`.
    earlier_states = [] if surroundings.is_guarded() else chain_order.list_earlier_states()
    scope = contextlib.nullcontext()
    if state_name := _find_exposed_state(earlier_states):
        # `across_nodes` finds the named scope below in the jaxpr, and then checks the gradients
        # ahead of the whole chain. Without `across_nodes`, we can only tell the user.
        surroundings.log_outside_nodes(
            f"gradients reach optax's {state_name} before gossamer's transform. If one contains "
            "NaN or infinity, that state keeps it, and the replica stops learning. To prevent "
            "that, wrap the earlier transform in `optax.apply_if_finite`, or pass it to `dpsgd` "
            "or `local_steps` as the inner optimizer."
        )
        scope = jax.named_scope(AFTER_EXPOSED_STATE)
    # Only the very same arrays need no second check: any transform in between could make a NaN.
    checked_ids = {id(array) for array in _CHECKED.get()}
    if all(id(array) in checked_ids for array in jax.tree.leaves(updates)):
        return updates
    with scope:
        return _zero_if_non_finite(updates)


def update_if_good(
    optimizer: optax.GradientTransformationExtraArgs,
    gradients: Any,
    state: Any,
    params: Any,
    /,
    **extra_args: Any,
) -> tuple[Any, Any]:
    """Runs an optimizer's update, with zeros in place of a non-finite gradient."""
    gradients = leave_out_bad(gradients)
    # Both contexts tell the transforms inside `optimizer` that these gradients are checked.
    token = _CHECKED.set(tuple(jax.tree.leaves(gradients)))
    try:
        with surroundings.guarded():
            return optimizer.update(gradients, state, params, **extra_args)
    finally:
        _CHECKED.reset(token)


def _find_exposed_state(states: Any) -> str | None:
    """Returns the class name of the first state that accumulates unchecked gradients, or None."""

    def is_relevant(node: Any) -> bool:
        return isinstance(node, optax.MaskedState) or _is_guard(node) or _accumulates(node)

    for node in jax.tree.leaves(states, is_leaf=is_relevant):
        if _is_guard(node):  # States are in chain order, so all later ones get clean gradients.
            return None
        if _accumulates(node):
            return type(node).__name__
        # A NaN check inside `optax.masked` protects only the masked arrays, so keep searching.
        if isinstance(node, optax.MaskedState) and (name := _find_exposed_state(node.inner_state)):
            return name
    return None


def _is_guard(state: Any) -> bool:
    """Returns whether a state belongs to a transform that removes NaN from the gradients."""
    if isinstance(state, optax.MultiStepsState):
        # `skip_state` is empty unless there is a `should_skip_update_fn`, like `skip_not_finite`.
        return bool(jax.tree.leaves(state.skip_state))
    is_check = isinstance(state, optax.ApplyIfFiniteState | optax.ZeroNansState)
    # gossamer's own transforms count too, because they all call `leave_out_bad`.
    return is_check or chain_order.is_own_state(state)


def _accumulates(state: Any) -> bool:
    """Returns whether a state keeps a running sum or average of the gradients."""
    if not isinstance(state, _ACCUMULATORS) and not type(state).__name__.startswith("ScaleBy"):
        return False
    # `ScaleByScheduleState` has the prefix too, but holds only an integer step count.
    return any(jnp.issubdtype(jnp.result_type(x), jnp.inexact) for x in jax.tree.leaves(state))


def _zero_if_non_finite(updates: Any) -> Any:
    """Replaces all trainable updates with zeros if any of them contains NaN or infinity."""
    # Frozen arrays are cleaned element by element, and left out of the decision. XLA can then drop
    # the computation of their gradients if nothing else uses them.
    cleaned_frozen = frozen.where(lambda x: jnp.where(jnp.isfinite(x), x, 0), updates)
    updates = frozen.hide(updates)
    arrays = [jnp.asarray(x) for x in jax.tree.leaves(updates)]
    # One flag for each group of arrays of equal shape and dtype, which share a reduction.
    group_flags = []
    for indices in stacks.find_groups(arrays):
        group_flags.append(_are_finite([arrays[index] for index in indices]))
    finite = jnp.array(group_flags, bool)

    def all_by_scan(finite: jax.Array) -> jax.Array:
        """Computes ``jnp.all(finite)`` in a loop, which XLA cannot fuse into its readers."""
        # Unlike a literal True, this carry varies by replica, as `shard_map`'s types require.
        first = jnp.all(finite[:1])
        result, _ = jax.lax.scan(lambda so_far, flag: (so_far & flag, None), first, finite)
        return result

    # On a CPU, XLA would fuse `jnp.all` into each `where` below, and compile it once per array.
    all_finite = jax.lax.platform_dependent(finite, cpu=all_by_scan, default=jnp.all)

    def keep_or_zero(update: jax.Array) -> jax.Array:
        # This value is used only if `all_finite` is False. With a literal zero, XLA would allocate
        # a constant as large as the update on GPUs.
        zero = all_finite.astype(update.dtype)
        return jnp.where(all_finite, update, zero)

    updates = jax.tree.map(keep_or_zero, updates)
    return frozen.put_back(updates, cleaned_frozen)


def _are_finite(arrays: list[jax.Array]) -> jax.Array:
    """Tells whether all elements of some arrays of one shape are finite, in a single reduction."""
    # x - x is zero for finite x, and NaN otherwise. Summing it compiles to fewer kernels than
    # `isfinite(x).all()`, and needs no temporary array of booleans.
    return jnp.isfinite(jnp.sum(functools.reduce(jnp.add, (x - x for x in arrays))))
