"""Delay by one: gossip on the complete graph, whose mean overlaps with the next gradient.

`gossip` has the update rule and the terms.

References:
    X. Cui et al., "Asynchronous Decentralized Distributed Training of Acoustic Models", 2021,
        arXiv:2110.11199.
"""

from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import trees
from .gossip import MixState, dpsgd
from .topology import complete

Form = Literal["A", "B"]  # Whether `delay_by_one` uses the current or previous parameters.


class DelayState(NamedTuple):
    """State of form B in `delay_by_one`."""

    previous: optax.Params  # the parameters of the previous step


def delay_by_one(
    inner: optax.GradientTransformation,
    num_learners: int,
    *,
    form: Form = "A",
    axis_name: str | None = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Builds delay-by-one (D1) training, which averages parameters while gradients are computed.

    The all-reduce of the parameters overlaps with the gradient computation, so each replica
    computes its gradient at parameters that have not been averaged yet. Let x_i(k) be the
    parameters of replica i at step k, and u_i its local update. There are two variants:

        form A:  x_i(k+1) = mean_j x_j(k) + u_i(x_i(k)),    AWC with W = 11^T/n
        form B:  x_i(k+1) = mean_j x_j(k) + u_i(x_i(k-1)).

    Form A is Algorithm 4 of arXiv:2110.11199, and form B follows Equation 16 of that paper
    literally. Form B allows a full step for the all-reduce, but you must compute the gradient at
    the previous step's parameters. `gradient_params` reads them from the optimizer state, and
    `training.train_step` calls it for you.

    On a quadratic loss with curvature h and learning rate a, both forms are stable only if a h < 1.
    In form B, the mean of the parameters follows x <- x - a h x(k-1).

    Args:
        inner: the optimizer that each replica applies to its local gradients. Any weight decay in
            it uses the current parameters x(k).
        num_learners: the number of data-parallel replicas n, at least 1.
        form: the variant to use: "A" for gradients at the current parameters, or "B" for gradients
            at the previous step's parameters.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            there is no delay.

    Returns:
        An optimizer whose ``update`` requires `params`.

    Example:
        This example trains two replicas with `parallelize`, which can simulate them on one device.
        With ``jax.jit`` and a device mesh, use `across_nodes` and `per_node` instead.

        >>> from gossamer.core.gossip import gradient_params
        >>> optimizer = gossamer.delay_by_one(optax.sgd(0.5), 2, form="B")
        >>> loss = lambda weights, rows: jnp.mean((rows @ weights - rows) ** 2)
        >>> def step(weights, state, rows):
        ...     gradient = jax.grad(loss)(gradient_params(state, weights), rows)
        ...     updates, state = optimizer.update(gradient, state, weights)
        ...     return optax.apply_updates(weights, updates), state
        >>> step_of_all = gossamer.parallelize(step, 2)
        >>> start, rows = jnp.zeros((32, 32)), jax.random.normal(jax.random.key(0), (2, 256, 32))
        >>> weights, state = gossamer.replicate((start, optimizer.init(start)), 2)
        >>> for _ in range(400):
        ...     weights, state = step_of_all(weights, state, rows)
        >>> print(f"loss {loss(start, rows):.2f} -> {loss(gossamer.average(weights), rows):.2f}")
        loss 1.02 -> 0.00

    References:
        X. Cui et al., "Asynchronous Decentralized Distributed Training of Acoustic Models", 2021,
            arXiv:2110.11199.
    """
    if form not in get_args(Form):
        raise ValueError(
            f'`form` must be "A" or "B", got {form!r}. Use "A" if gradients are computed at the '
            'current parameters, or "B" if they are computed at the previous step\'s parameters.'
        )
    synchronous = dpsgd(inner, complete(num_learners), axis_name=axis_name, order="awc")
    if form == "A" or axis_name is None:
        return synchronous
    return optax.chain(synchronous, _remember())


def gradient_params(opt_state: optax.OptState, params: optax.Params) -> optax.Params:
    """Returns the parameters at which to compute the gradient for an optimizer.

    The result is `params`, except for form B of `delay_by_one`, where it is the previous step's
    parameters, which `opt_state` stores. In the first step, form B also uses `params`.

    Example:
        >>> from gossamer.core.gossip import gradient_params
        >>> optimizer = gossamer.delay_by_one(optax.sgd(0.1), 8, form="B")
        >>> state = optimizer.init(jnp.zeros(2))
        >>> gradient_params(state, jnp.ones(2)).tolist()
        [1.0, 1.0]
    """
    # Flatten the state in the order of the chain, but keep these two kinds of state whole.
    state_types = MixState | DelayState
    nodes = jax.tree.leaves(opt_state, is_leaf=lambda node: isinstance(node, state_types))
    delay_index = next((i for i, node in enumerate(nodes) if isinstance(node, DelayState)), None)
    if delay_index is None:
        return params
    # `delay_by_one` puts its `DelayState`, the previous parameters, directly after the `MixState`,
    # which has the step counter.
    mix_state, delay_state = nodes[delay_index - 1], nodes[delay_index]
    # Flax and `across_nodes` wrap the state's arrays, so restore the structure of `params`.
    previous = jax.tree.structure(params).unflatten(jax.tree.leaves(delay_state))
    if not isinstance(mix_state, MixState):  # The state was assembled in some other way.
        return previous
    # The user may have loaded pretrained weights after `init`, so step 0 uses `params`.
    (step,) = jax.tree.leaves(mix_state)
    return optax.tree.where(jnp.all(step == 0), params, previous)


def _remember() -> optax.GradientTransformation:
    """Stores each step's parameters, at which the next step computes its gradient."""

    def init(params):
        return DelayState(previous=jax.tree.map(jnp.copy, trees.materialize(params)))

    def update(updates, state, params: Any = None):
        del state
        return updates, DelayState(previous=params)

    return optax.GradientTransformation(init, update)
