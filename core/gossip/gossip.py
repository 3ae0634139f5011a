"""Gossip averaging as the last transform of an optax chain: decentralized SGD in two orders.

Each of n learners holds its own weights x_i and computes its update u_i (for SGD, -a g_i) at x_i.
Instead of averaging gradients, learners average weights with their neighbors through a doubly
stochastic matrix W (see `topology`).  The two orders of averaging and update are

    AWC, adapt while communicate (D-PSGD):    x_i <- sum_j W_ij x_j + u_i
    ATC, adapt, then combine:                 x_i <- sum_j W_ij (x_j + u_j)

AWC can overlap communication with the gradient, but on a quadratic of curvature h its consensus
modes are lambda_k - a h, so that it needs a h < 1 + lambda_min(W): 2/3 on a ring of even n.  The
modes of ATC are lambda_k (1 - a h), never worse than those of synchronous SGD.

A learner is a position on a named axis; `learners` runs the same function under ``jax.vmap``,
``jax.shard_map`` and ``jax.pmap``.  Every sum here has one fixed order, so in float32 and float64
the engines agree bit for bit; last bits differ only in the all-reduce of the complete graph, and
after Adam on a CPU and jax 0.12, where the compiler contracts a product with such a sum in one
engine.  Whatever precedes `mix` sees one learner only: a clipping by global norm is local, and
momenta are not averaged.  Statistics of batch normalization are no parameters and are not mixed:
each learner keeps its own, of its own data, and evaluation takes their mean together with that of
the weights, see `learners.average`.

References:
    X. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", 2017,
        arXiv:1705.09056 (D-PSGD).
    W. Zhang et al., "Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized
        Stochastic Gradient Descent", 2021, arXiv:2112.01433.
    X. Cui et al., "Asynchronous Decentralized Distributed Training of Acoustic Models", 2021,
        arXiv:2110.11199 (delay by one).
"""

import functools
import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax

from .. import trees
from ..replicas import (
    buckets,
    frozen,
    non_finite,
    pieces,
    reductions,
    savings,
    shards,
    surroundings,
    unmapped,
)
from . import mixing
from .topology import Topology, complete

Order = Literal["awc", "atc"]  # Whether learners average before or after their update; see `mix`.
Form = Literal["A", "B"]  # At which weights `delay_by_one` expects the gradient.


class MixState(NamedTuple):
    """State of `mix`."""

    step: jax.Array  # [] int32: number of updates so far; selects the mixing matrix


class MeanState(NamedTuple):
    """State of `all_reduce`: none, but a chain that has it keeps its learners equal."""


class DelayState(NamedTuple):
    """State of form B in `delay_by_one`."""

    previous: Any  # the parameters of one step before, their tree, shapes and dtypes


def mix(
    topology: Topology, axis_name: str | None = "learner", order: Order = "awc"
) -> optax.GradientTransformationExtraArgs:
    """Averages the parameters of neighboring learners; last in an optax chain.

    With y = x (AWC) or y = x + u (ATC) the transform turns the update u into

        u_i + sum_j W_ij (y_j - y_i),

    which ``optax.apply_updates`` adds to x.  Written in differences, learners that agree are left
    exactly as they are, and what one neighbor gains the other loses.  Sums run in float32 or
    better; learners exchange the dtype of the parameters, one array for each exchange with others,
    see `mixing.pull`: ring gossip moves as many bytes as an all-reduce around a ring, in one step.

    Args:
        topology: who averages with whom; as many learners as `axis_name` has positions.
        axis_name: the axis of learners; None for a single learner, where this is the identity.
        order: "awc" for W x + u, "atc" for W (x + u).

    Returns:
        A transform whose ``update`` needs `params` and keeps the dtype of the updates.

    Example:
        >>> from gossamer.core.gossip import mix
        >>> ring = gossamer.topology.ring(8)
        >>> optimizer = optax.chain(optax.sgd(0.1, momentum=0.9), mix(ring))
    """

    def pull(weights, step):
        axis = surroundings.resolve(str(axis_name))
        # Old weights are ready before any gradient; new ones become ready array by array.
        return mixing.pull(weights, topology, step, axis, together=order == "awc")

    return mix_by(pull, topology.num_learners, axis_name, order, elementwise=True)


def mix_by(
    pull: Callable[[Any, jax.Array], Any],
    num_learners: int,
    axis_name: str | None = "learner",
    order: Order = "awc",
    *,
    elementwise: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """The transform of `mix`, for any method of exchanging weights.

    Args:
        pull: ``pull(y, step) -> (W - I) y``, in float32 or better, for one learner's weights y and
            the [] number of the step.
        num_learners: as many learners as `axis_name` must have positions.
        axis_name: the axis of learners; None for a single learner, where this is the identity.
        order: "awc" for W x + u, "atc" for W (x + u).
        elementwise: whether `pull` may be given pieces of the arrays, which saves nodes memory.
    """
    check_order(order)

    def init(params):
        del params
        return MixState(step=jnp.zeros([], jnp.int32))

    def update(updates, state, params=None, *, known_specs=None, **extra_args):
        del extra_args
        next_state = MixState(step=jnp.asarray(optax.safe_increment(state.step)))
        if axis_name is None:
            surroundings.warn_if_averaged(updates)
            return updates, next_state
        params = surroundings.check_average(params)
        axis = surroundings.resolve(axis_name)
        mixing.check_learners(params, num_learners, axis)
        unmapped.check(axis, state, own_weights=params)
        savings.note_gradients(updates, axis)
        updates = jax.tree.map(reductions.rounded, non_finite.leave_out_bad(updates))
        mixed = exchange(frozen.hide(updates), frozen.hide(params), state.step, known_specs, axis)
        return frozen.put_back(mixed, updates), next_state

    def exchange(updates: Any, params: Any, step: jax.Array, known_specs: Any, axis: str) -> Any:
        operands = updates, params, step
        num_pieces = _count_pieces(params, axis) if elementwise else 1
        if num_pieces == 1:
            return add_pull(*operands)
        specs = shards.find_specs(params, known_specs or {}, axis)
        in_pieces = functools.partial(_in_pieces, add_pull, num_pieces, specs, axis)
        if order == "atc":
            return in_pieces(*operands)
        # Accelerators send the old weights while they compute the gradient, but not from a loop.
        return jax.lax.platform_dependent(*operands, cpu=in_pieces, default=add_pull)

    def add_pull(updates, params, step, packed=False):
        weights = params if order == "awc" else optax.apply_updates(params, updates)
        if packed:
            corrections = buckets.map_packed(lambda vector: pull(vector, step), weights)
        else:
            corrections = pull(weights, step)
        return jax.tree.map(lambda u, c: (u + c).astype(u.dtype), updates, corrections)

    return optax.GradientTransformationExtraArgs(init, update)


def _count_pieces(params: Any, axis_name: str) -> int:
    """Counts the pieces in which a node sends its weights, to hold no whole copy of a neighbor."""
    if not surroundings.are_nodes() or surroundings.are_simulated(axis_name):
        return 1
    num_devices = math.prod(shards.inner_axes(axis_name).values())
    return pieces.count(sum(x.size for x in jax.tree.leaves(params)) // num_devices)


def _in_pieces(
    add_pull: Callable[..., Any],
    num_pieces: int,
    specs: list[jax.P],
    axis_name: str,
    updates: Any,
    params: Any,
    step: jax.Array,
) -> Any:
    """Returns ``add_pull(updates, params, step)``, written over the updates piece by piece."""

    def of_device(pairs: list[Any], step: jax.Array) -> list[Any]:
        def of_piece(pairs: list[Any]) -> list[Any]:
            moves, weights = zip(*pairs, strict=True)
            # Packed, so that a piece is one message however many layers there are.
            moves = add_pull(moves, weights, step, packed=True)
            return list(zip(moves, weights, strict=True))

        return pieces.as_rows(functools.partial(pieces.on_all_pieces, of_piece, num_pieces), pairs)

    pairs = list(zip(jax.tree.leaves(updates), jax.tree.leaves(params), strict=True))
    pairs = pieces.on_devices(of_device, specs, axis_name, pairs, step)
    return jax.tree.structure(updates).unflatten(move for move, _ in pairs)


def check_order(order: Order) -> None:
    """Raises a ValueError unless `order` is "awc" or "atc"."""
    if order not in get_args(Order):
        raise ValueError(
            f'`order` must be "awc" or "atc", got {order!r}. Use "awc" to average the parameters '
            'before the local update is added, or "atc" to average them afterward.'
        )


def dpsgd(
    inner: optax.GradientTransformation,
    topology: Topology,
    *,
    axis_name: str | None = "learner",
    order: Order = "awc",
) -> optax.GradientTransformationExtraArgs:
    """Builds decentralized parallel SGD (D-PSGD): a local optimizer followed by gossip averaging.

    In every step, each data-parallel replica averages its parameters with its neighbors instead of
    all-reducing gradients. This method provides no privacy guarantee. It is unrelated to
    ``optax.contrib.dpsgd``, which is differentially private SGD.

    Initialize all replicas with identical parameters; otherwise their initial differences dominate
    training. For evaluation, average the parameters of all replicas with `mean_model` or
    `learners.average`.

    Args:
        inner: the optimizer that each replica applies to its local gradients.
        topology: the communication graph that defines each replica's neighbors.
        axis_name: the name of the data-parallel axis, or None for a single replica.
        order: the order of averaging and updating. "awc" averages the parameters before the local
            update is added, and "atc" averages them afterward. See `mix`.

    Returns:
        An optimizer equivalent to ``optax.chain(inner, mix(topology, axis_name, order))``, except
        that a gradient containing NaN or infinity is treated as zero, so that it cannot corrupt the
        momentum.

    Example:
        This example trains two replicas with `parallelize`, which can simulate them on one device.
        With ``jax.jit`` and a device mesh, use `across_nodes` and `per_node` instead.

        >>> optimizer = gossamer.dpsgd(optax.sgd(0.5), gossamer.topology.ring(2))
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
        X. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", 2017,
            arXiv:1705.09056.
        W. Zhang et al., "Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized
            Stochastic Gradient Descent", 2021, arXiv:2112.01433.
    """
    return of_good_gradients(optax.chain(inner, mix(topology, axis_name, order)))


def of_good_gradients(
    optimizer: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer so that a gradient that is not finite counts as zero; adds no state."""

    def update(updates, state, params=None, **extra_args):
        return optimizer.update(non_finite.leave_out_bad(updates), state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(optimizer.init, update)


def all_reduce(
    axis_name: str | None = "learner", *, dtype: Any = None
) -> optax.GradientTransformation:
    """Averages gradients over all learners: synchronous SGD; first in an optax chain.

    Learners that start from the same parameters keep them in common.  The mean is the engine's
    all-reduce, so that engines agree up to rounding only.  A gradient that is not finite counts as
    zero in it.

    Args:
        axis_name: the axis of learners; None for a single learner, where this is the identity.
        dtype: of what learners send, such as ``jnp.bfloat16`` for half the bytes of float32; by
            default that of the gradients.

    Example:
        >>> from gossamer.core.gossip import all_reduce
        >>> optimizer = optax.chain(all_reduce(), optax.sgd(0.1))
    """
    if axis_name is None:
        return optax.identity()

    def update(updates, state, params=None):
        del params
        axis = surroundings.resolve(axis_name)
        surroundings.check(axis)
        savings.note_gradients(updates, axis)
        savings.note_cause(
            "`all_reduce` sends the full gradients in every step", updates, axis, warns=False
        )
        updates = non_finite.leave_out_bad(updates)
        means = reductions.divided_mean(frozen.hide(updates), axis, dtype)
        return frozen.put_back(means, updates), state

    return optax.GradientTransformation(lambda params: MeanState(), update)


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

        form A:  x_i(k+1) = mean_j x_j(k) + u_i(x_i(k)),    `dpsgd` with W = 11^T/n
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
    synchronous = dpsgd(inner, complete(num_learners), axis_name=axis_name)
    if form == "A" or axis_name is None:
        return synchronous
    return optax.chain(synchronous, _remember())


def gradient_params(opt_state: optax.OptState, params: optax.Params) -> optax.Params:
    """The weights at which an optimizer expects the gradient to be taken.

    They are `params`, except in form B of `delay_by_one`, which keeps the weights of the previous
    step in `opt_state`. The first step has no previous one, and takes `params`.

    Example:
        >>> from gossamer.core.gossip import gradient_params
        >>> optimizer = gossamer.delay_by_one(optax.sgd(0.1), 8, form="B")
        >>> state = optimizer.init(jnp.zeros(2))
        >>> gradient_params(state, jnp.ones(2)).tolist()
        [1.0, 1.0]
    """
    kinds = MixState | DelayState
    nodes = jax.tree.leaves(opt_state, is_leaf=lambda node: isinstance(node, kinds))
    place = next((i for i, node in enumerate(nodes) if isinstance(node, DelayState)), None)
    if place is None:
        return params
    # flax and `across_nodes` put the arrays of a state into boxes of their own.
    previous = jax.tree.structure(params).unflatten(jax.tree.leaves(nodes[place]))
    if not isinstance(nodes[place - 1], MixState):  # which counts the steps of `delay_by_one`
        return previous
    # The weights that `init` has seen may since have been replaced by pretrained ones.
    (step,) = jax.tree.leaves(nodes[place - 1])
    return optax.tree.where(jnp.all(step == 0), params, previous)


def _remember() -> optax.GradientTransformation:
    """Keeps the parameters of a step for the gradient of the next one."""

    def init(params):
        return DelayState(previous=jax.tree.map(jnp.copy, trees.materialize(params)))

    def update(updates, state, params=None):
        del state
        return updates, DelayState(previous=params)

    return optax.GradientTransformation(init, update)


def consensus_distance(params: optax.Params, axis_name: str = "learner") -> jax.Array:
    """Computes the mean squared distance of the replicas' parameters from their average.

    For n replicas with parameters x_i, this is sigma_w^2 = (1/n) sum_i ||x_i - mean_j x_j||^2. Call
    it with each replica's local parameters, inside a function that is mapped over `axis_name`. It
    is intended as a diagnostic: it uses ``jax.lax.pmean``, so results under ``vmap``, ``shard_map``
    and ``pmap`` agree only up to floating-point error.

    Returns:
        A float32 scalar (float64 for float64 parameters) that is identical on all replicas.

    Example:
        >>> from gossamer.core.gossip import consensus_distance
        >>> weights = jnp.array([[1.0], [3.0]])  # of two learners, each at 1 from their mean
        >>> jax.vmap(consensus_distance, axis_name="learner")(weights).tolist()
        [1.0, 1.0]
    """

    def squared_distance(x):
        x = x.astype(jnp.promote_types(x.dtype, jnp.float32))
        return jnp.sum(jnp.square(x - jax.lax.pmean(x, axis_name)))

    return jax.lax.pmean(optax.tree.sum(jax.tree.map(squared_distance, params)), axis_name)
