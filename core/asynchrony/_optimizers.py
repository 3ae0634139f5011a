"""What an ordinary optimizer needs to serve learners that do not wait for each other."""

from typing import Any

import jax
import jax.numpy as jnp
import optax


def with_statistics(
    optimizer: optax.GradientTransformation, decay: float = 0.0
) -> optax.GradientTransformationExtraArgs:
    """Extends an optimizer to the pair ``(weights, statistics)``, for batch normalization.

    Learners then average their statistics as they do their weights. The gradient function takes
    such a pair, and returns ``(gradients, new_statistics)``. Statistics that are not finite are
    left out.

    Args:
        optimizer: of the weights; the result has the same state.
        decay: s <- decay s + (1 - decay) new. With 0 the new ones are running averages already,
            as flax and equinox make them.

    Example:
        >>> from gossamer.core.asynchrony import with_statistics
        >>> optimizer = with_statistics(optax.sgd(0.5))
        >>> params = jnp.ones(()), jnp.zeros(())
        >>> gradients = jnp.ones(()), jnp.ones(())
        >>> updates, _ = optimizer.update(gradients, optimizer.init(params), params)
        >>> [float(x) for x in optax.apply_updates(params, updates)]
        [0.5, 1.0]
    """
    if not 0 <= decay < 1:
        raise ValueError(f"`decay` must be in [0, 1), got {decay}.")
    optimizer = optax.with_extra_args_support(optimizer)

    def init(params: Any) -> optax.OptState:
        weights, _ = _as_pair(params, "`params`", "(weights, statistics)")
        return optimizer.init(weights)

    def change(new: jax.Array, old: jax.Array) -> jax.Array:
        # Added to the old statistics, this gives decay * old + (1 - decay) * new.
        return jnp.where(jnp.isfinite(new), (1 - decay) * (new - old), 0).astype(old.dtype)

    def update(updates: Any, state: Any, params: Any = None, **extra: Any) -> tuple[Any, Any]:
        gradients, new = _as_pair(updates, "the gradient", "(gradients, new_statistics)")
        weights, statistics = params
        steps, state = optimizer.update(gradients, state, weights, **extra)
        return (steps, jax.tree.map(change, new, statistics)), state

    return optax.GradientTransformationExtraArgs(init, update)


def with_common_schedule(
    optimizer: optax.GradientTransformation, num_learners: int
) -> optax.GradientTransformationExtraArgs:
    """Lets the schedules in an optimizer follow the `progress` of all learners, n updates a step.

    By its own count, a slow learner would end at a high rate, and pull the others along.
    """
    optimizer = optax.with_extra_args_support(optimizer)

    def update(updates: Any, state: Any, params: Any = None, **extra: Any) -> tuple[Any, Any]:
        state = set_schedules(state, extra["progress"] // num_learners)
        return optimizer.update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(optimizer.init, update)


def set_schedules(opt_state: Any, step: Any) -> Any:
    """Returns the state of one or of all learners, with each of its schedules at this step."""
    injected_state = optax.schedules.WrappedSchedule(optax.constant_schedule(0.0)).init()

    def is_schedule(node: Any) -> bool:  # Adam's step count is not one, and stays per replica.
        return isinstance(node, (optax.ScaleByScheduleState, type(injected_state)))

    def at_step(node: Any) -> Any:
        return node._replace(count=jnp.full_like(node.count, step)) if is_schedule(node) else node

    return jax.tree.map(at_step, opt_state, is_leaf=is_schedule)


def _as_pair(tree: Any, name: str, form: str) -> tuple[Any, Any]:
    if type(tree) is not tuple or len(tree) != 2:
        raise TypeError(f"{name} must be the pair {form}, got a {type(tree).__name__}.")
    return tree
