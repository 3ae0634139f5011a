"""Local SGD: several local steps between exchanges, with an optional outer optimizer.

    local_steps   wraps an optimizer as in DiLoCo, with dense, compressed or gossip communication
    outer_step    the general form of `local_steps`, which accepts any outer optimizer
    every         applies a transform, such as `gossip.mix`, only once every H steps

Replica i has local parameters x_i and global parameters z_i, called the anchor in the code: its
parameters after the last outer step. Every H steps, the outer optimizer treats the difference d_i
as a gradient, and computes an update v_i from it:

    d_i = z_i - x_i,    z_i <- z_i + v_i(d_i),    x_i <- z_i.

DiLoCo's outer optimizer averages d_i over all replicas and applies Nesterov momentum. Gossiping the
global parameters between random pairs instead gives a method similar to NoLoCo. The other steps
communicate nothing, because the collectives are inside one branch of a ``jax.lax.cond``.

References:
    S. U. Stich, "Local SGD Converges Fast and Communicates Little", 2018, arXiv:1805.09767.
    A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", 2023,
        arXiv:2311.08105.
    J. Kolehmainen et al., "NoLoCo: No-all-reduce Low Communication Training Method for Large
        Models", 2025, arXiv:2506.10911.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..jax_tools.trees import widen
from ..replicas import (
    chain_order,
    collectives,
    first_weights,
    frozen,
    lean_steps,
    outer_loop,
    surroundings,
    unmapped,
)
from ..wire import notes
from . import gossip
from .mixing_matrix import Topology, check_positive


class OuterState(NamedTuple):
    """State of `outer_step`."""

    step: jax.Array  # [] int32: number of inner steps so far
    inner: Any  # state of the inner optimizer
    outer: Any  # state of the outer optimizer
    anchor: Any  # the global parameters z, in at least float32


def local_steps(
    inner: optax.GradientTransformation,
    num_steps: int,
    exchange: optax.GradientTransformation | Topology | None = None,
    *,
    learning_rate: float = 0.7,
    momentum: float = 0.9,
    lean: bool = False,
    axis_name: str | None = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Wraps any optimizer so that replicas train locally and synchronize only periodically.

    This is the building block behind `diloco`, which adds a tuned inner optimizer and 4-bit
    communication. Prefer `diloco` unless you need a custom inner optimizer or `exchange`.

    Each data-parallel replica runs `num_steps` steps of `inner` without communicating. An outer
    step then averages the replicas' parameter changes and applies the mean with Nesterov momentum,
    as in the DiLoCo paper. With ``learning_rate=1`` and ``momentum=0``, the outer step simply
    averages the parameters, which is known as local SGD.

    Args:
        inner: the optimizer that each replica applies to its local gradients.
        num_steps: the number of local steps per outer step, at least 1.
        exchange: the communication method of the outer step: either a transform that averages
            across replicas, such as ``scalecom(10)``, or a `Topology` for gossip averaging.
            Defaults to `gossip.all_reduce`.
        learning_rate: the learning rate of the outer step. The DiLoCo paper uses 0.7.
        momentum: the momentum of the outer step. The DiLoCo paper uses 0.9.
        lean: whether to save memory by synchronizing in place and, under `across_nodes`, by storing
            no separate copy of the global (outer) parameters. It cannot be combined with
            `exchange`. This option changes the optimizer state's structure, so checkpoints are not
            compatible across settings.
        axis_name: the name of the data-parallel axis, or None for a single replica.

    Returns:
        An optimizer whose ``update`` requires `params`. The parameters and the optimizer state
        differ between replicas, so each replica needs a separate copy of both.

    Example:
        This example trains two replicas with `parallelize`, which can simulate them on one device.
        With ``jax.jit`` and a device mesh, use `across_nodes` and `per_node` instead.

        >>> optimizer = gossamer.local_steps(optax.adamw(1e-2), 10)
        >>> loss = lambda weights, rows: jnp.mean((rows @ weights - rows) ** 2)
        >>> def step(weights, state, rows):
        ...     updates, state = optimizer.update(jax.grad(loss)(weights, rows), state, weights)
        ...     return optax.apply_updates(weights, updates), state
        >>> step_of_all = gossamer.parallelize(step, 2)
        >>> start, rows = jnp.zeros((32, 32)), jax.random.normal(jax.random.key(0), (2, 256, 32))
        >>> weights, state = gossamer.replicate((start, optimizer.init(start)), 2)
        >>> for _ in range(400):
        ...     weights, state = step_of_all(weights, state, rows)
        >>> print(f"loss {loss(start, rows):.2f} -> {loss(gossamer.average(weights), rows):.2f}")
        loss 1.02 -> 0.00

    References:
        A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models",
            2023, arXiv:2311.08105.
    """
    if lean and exchange is not None:
        raise ValueError(
            "with `lean=True`, `local_steps` always averages the uncompressed parameter changes of "
            "all replicas, but it also got an `exchange`; leave out one of these two arguments. "
            "For a low-memory optimizer with 4-bit communication, use `diloco`."
        )
    if lean and axis_name is not None:
        check_positive(num_steps, "num_steps")
        return lean_steps.lean_steps(
            inner,
            num_steps,
            lean_steps.exact_mean,
            learning_rate=learning_rate,
            momentum=momentum,
            axis_name=axis_name,
        )
    descent = optax.sgd(learning_rate, momentum or None, nesterov=True)
    if isinstance(exchange, Topology):
        outer = gossip.dpsgd(descent, exchange, axis_name=axis_name)
    else:
        outer = optax.chain(exchange or gossip.all_reduce(axis_name), descent)
    return outer_step(inner, outer, num_steps, axis_name=axis_name)


def every(
    link: optax.GradientTransformation, num_steps: int, *, axis_name: str | None = "learner"
) -> optax.GradientTransformationExtraArgs:
    """Applies a transform once every `num_steps` steps, and otherwise leaves updates unchanged.

    The transform's state changes only when it is applied. A time-varying topology, for example,
    advances to its next mixing matrix once every `num_steps` steps.

    Args:
        link: a transform that may use collectives over `axis_name`.
        num_steps: the period, at least 1. The first application is in step `num_steps`.
        axis_name: the name of the data-parallel axis, or None for a single replica.

    Example:
        >>> from gossamer.core.gossip import mix
        >>> from gossamer.core.gossip.local_sgd import every
        >>> average = mix(gossamer.topology.ring(8))
        >>> optimizer = optax.chain(optax.sgd(0.1), every(average, 10))
    """
    check_positive(num_steps, "num_steps")

    def is_due(step, **extra_args):
        del extra_args
        step = jnp.asarray(step)
        if axis_name is not None:
            step = collectives.share_step(step, surroundings.resolve(axis_name))
        return outer_loop.is_due(step, num_steps)

    def update(updates, state, params=None):
        with notes.once_in(num_steps):
            return link.update(updates, state, params)

    return optax.conditionally_transform(optax.GradientTransformation(link.init, update), is_due)


def outer_step(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    num_steps: int,
    *,
    axis_name: str | None = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Runs an inner optimizer on each replica, and an outer optimizer every `num_steps` steps.

    Args:
        inner: the optimizer that each replica applies to its local gradients. Its state is never
            averaged.
        outer: the optimizer of the global parameters, which must do the communication itself. For
            plain parameter averaging, pass ``gossip.dpsgd(optax.sgd(1.0), topology)``.
        num_steps: the number of local steps per outer step, at least 1.
        axis_name: the name of the data-parallel axis, or None for a single replica.

    Returns:
        An optimizer whose ``update`` requires `params`. Its updates have at least float32
        precision, because half-precision updates could not make the replicas' parameters equal.

    Example:
        >>> from gossamer.core.gossip.local_sgd import outer_step
        >>> nesterov = optax.sgd(0.7, momentum=0.9, nesterov=True)
        >>> outer = gossamer.dpsgd(nesterov, gossamer.topology.complete(8))
        >>> optimizer = outer_step(optax.adamw(1e-3), outer, num_steps=100)
    """
    check_positive(num_steps, "num_steps")
    inner, outer = optax.with_extra_args_support(inner), optax.with_extra_args_support(outer)

    def init(params):
        anchor = outer_loop.copy_as_anchor(params)
        zero = jnp.zeros([], jnp.int32)
        return OuterState(zero, inner.init(params), outer.init(anchor), anchor)

    def update(updates, state, params=None, **extra_args):
        if params is None:
            raise ValueError(
                "`params` must be given to the `update` function of `local_steps` or `outer_step`. "
                "Call `optimizer.update(grads, opt_state, params)`."
            )
        axis = None if axis_name is None else surroundings.resolve(axis_name)
        if axis is None:
            surroundings.warn_if_averaged(updates)
            step = state.step
        else:
            surroundings.check(axis)
            if num_steps > 1:  # Otherwise, the replicas' weights never differ.
                surroundings.check_average(params, chain_order.PLAIN_OUTER_STEP)
                unmapped.check(axis, state, own_weights=params, synchronizes=True)
            step = outer_loop.begin_step(updates, state.step, axis)
        # The caller may have loaded other parameters since `init`.
        state = state._replace(anchor=first_weights.adopt(state.anchor, params, step == 0, axis))

        updates, inner_state = outer_loop.local_step(
            inner, updates, state.inner, params, **extra_args
        )

        @notes.once_in(num_steps)
        def synchronize():
            local_params = optax.apply_updates(widen(params), updates)
            outer_gradients = optax.tree.sub(state.anchor, local_params)
            outer_gradients = frozen.where(jnp.zeros_like, outer_gradients)
            outer_updates, outer_state = outer.update(
                outer_gradients, state.outer, state.anchor, **extra_args
            )
            anchor = optax.apply_updates(state.anchor, outer_updates)

            # Return the update that moves `params` exactly onto the new global parameters, rounded
            # to the dtype of `params`. Frozen parameters keep the inner optimizer's update.
            target = widen(optax.tree.cast_like(anchor, params))
            to_target = optax.tree.sub(target, widen(params))
            to_target = frozen.put_back(frozen.hide(to_target), updates)
            return optax.tree.cast_like(to_target, updates), outer_state, anchor

        def continue_locally():
            return updates, state.outer, state.anchor

        is_due = outer_loop.is_due(step, num_steps)
        updates, outer_state, anchor = jax.lax.cond(is_due, synchronize, continue_locally)
        step = jnp.asarray(optax.safe_increment(state.step))
        return updates, OuterState(step, inner_state, outer_state, anchor)

    return optax.GradientTransformationExtraArgs(init, update)
