"""Decentralized SGD: gossip averaging as the last transform of an optax chain.

Each of n data-parallel replicas has its own parameters x_i, and computes an update u_i from its
local gradient (for SGD, u_i = -a g_i). Instead of all-reducing gradients, each replica averages its
parameters with those of its neighbors. The weights of that average form a doubly stochastic mixing
matrix W; see `topology`. There are two orders of averaging and updating:

    ATC, adapt, then combine (the default):     x_i <- sum_j W_ij (x_j + u_j)
    AWC, adapt while communicating (D-PSGD):    x_i <- sum_j W_ij x_j + u_i

`gossip_update` implements these equations. AWC can overlap communication with the gradient
computation, but is less stable. On a quadratic loss with curvature h, each eigenvalue lambda of W
gives AWC a mode that is multiplied by lambda - a h in every step. AWC therefore needs
a h < 1 + min(lambda), which is 2/3 on a ring of even n. The factors of ATC are lambda (1 - a h), so
ATC is stable whenever synchronous SGD is.

A replica is a position on a named axis, so the same code runs under ``jax.vmap``, ``jax.shard_map``
and ``jax.pmap``. Sums have a fixed order, so all three mix the same updates to the same bits, in
float32 and float64, except by the complete graph's all-reduce. The updates themselves may differ
in the last bits, since XLA compiles gradients and Adam differently for a batch of replicas.

Transforms before `mix` see only one replica: gradient clipping is local, and momentum is not
averaged. Batch normalization statistics are not averaged either. For evaluation, average them
together with the parameters, using `learners.average`.

A pull is the gossip correction (W - I) y. `surroundings` tells how the update is mapped:
`are_nodes` under `across_nodes`, and `are_simulated` under ``jax.vmap``. `frozen.hide` masks frozen
arrays, and `frozen.put_back` restores them.

References:
    X. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", 2017,
        arXiv:1705.09056 (D-PSGD).
    W. Zhang et al., "Loss Landscape Dependent Self-Adjusting Learning Rates in Decentralized
        Stochastic Gradient Descent", 2021, arXiv:2112.01433.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax

from ..replicas import (
    branches,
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
from .topology import Topology

Order = Literal["awc", "atc"]  # Whether replicas average before or after their update.


class MixState(NamedTuple):
    """State of `mix`."""

    step: jax.Array  # [] int32: the number of updates so far, which selects the mixing matrix


class MeanState(NamedTuple):
    """State of `all_reduce`. It is empty; its type shows that a chain keeps all replicas equal."""


def gossip_update(
    pull: Callable[[Any], Any], updates: optax.Updates, params: optax.Params, order: Order
) -> optax.Updates:
    """Returns u + (W - I) y, where y is x for AWC and x + u for ATC; `pull` computes (W - I) y."""
    y = params if order == "awc" else optax.apply_updates(params, updates)
    return jax.tree.map(lambda u, correction: (u + correction).astype(u.dtype), updates, pull(y))


def mix(
    topology: Topology, axis_name: str | None = "learner", order: Order = "atc"
) -> optax.GradientTransformationExtraArgs:
    """Averages the parameters of neighboring replicas. Put it last in an optax chain.

    With y = x for AWC and y = x + u for ATC, the transform replaces the update u_i with

        u_i + sum_j W_ij (y_j - y_i),

    which ``optax.apply_updates`` adds to x_i. Because the sum is over differences, replicas with
    equal parameters stay exactly equal, and the mean over all replicas is preserved. Messages have
    the dtype of the parameters, and sums use float32 or wider. On a ring, each replica sends about
    as many bytes as in a ring all-reduce, but in a single round of messages.

    Args:
        topology: the communication graph. Its number of replicas must equal the size of the axis.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            updates pass through unchanged.
        order: "atc" computes W (x + u), and "awc" computes W x + u.

    Returns:
        A transform whose ``update`` requires `params`, and keeps the dtype of the updates.

    Example:
        >>> from gossamer.core.gossip import mix
        >>> ring = gossamer.topology.ring(8)
        >>> optimizer = optax.chain(optax.sgd(0.1), mix(ring))
    """

    def pull(weights, step):
        # `mix_by` calls this only if there is an axis. `across_nodes` may map it to a mesh axis.
        axis = surroundings.resolve(str(axis_name))
        # AWC sends while the gradient is computed, so packing all arrays into one message costs no
        # time. ATC sends after the update, and would have to wait for the packing.
        return mixing.pull(weights, topology, step, axis, together=order == "awc")

    return mix_by(pull, topology.num_learners, axis_name, order, elementwise=True)


def mix_by(
    pull: Callable[[Any, jax.Array], Any],
    num_learners: int,
    axis_name: str | None = "learner",
    order: Order = "atc",
    *,
    elementwise: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Builds the transform of `mix` for any method of exchanging parameters.

    Args:
        pull: a function ``pull(y, step)`` that returns (W - I) y in float32 or wider, given one
            replica's parameters y and the scalar step counter.
        num_learners: the number of replicas, which must equal the size of the axis.
        axis_name: the name of the data-parallel axis, or None for a single replica.
        order: "atc" computes W (x + u), and "awc" computes W x + u.
        elementwise: whether `pull` also works on chunks of the arrays, which saves memory under
            `across_nodes`.
    """
    check_order(order)

    def init(params):
        del params
        # An enclosing `optax.MultiSteps` must skip the same steps on all replicas.
        surroundings.announce(axis_name)
        return MixState(step=jnp.zeros([], jnp.int32))

    def update(updates, state, params=None, *, known_specs=None, **extra_args):
        """Returns this replica's updates plus the gossip correction, and the next state."""
        # `across_nodes` passes `known_specs`: how each array is sharded within a node, by name.
        del extra_args
        next_state = MixState(step=jnp.asarray(optax.safe_increment(state.step)))
        if axis_name is None:
            surroundings.warn_if_averaged(updates)
            return updates, next_state
        # Raises if `params` is None, or if a later transform would change the average.
        params = surroundings.check_average(params)
        axis = surroundings.resolve(axis_name)  # `across_nodes` may map it to a mesh axis.
        mixing.check_learners(params, num_learners, axis)
        # Raises if the mapped step treats the parameters as equal on all replicas.
        unmapped.check(axis, state, own_weights=params)
        savings.note_gradients(updates, axis)  # for `measure_traffic`
        # A non-finite update becomes zero. `rounded` keeps XLA from fusing the update's last
        # multiplication with the sum, which would round differently under `vmap` and on devices.
        updates = jax.tree.map(reductions.rounded, non_finite.leave_out_bad(updates))
        # Frozen arrays are not sent, and keep their updates.
        mixed = exchange(frozen.hide(updates), frozen.hide(params), state.step, known_specs, axis)
        return frozen.put_back(mixed, updates), next_state

    def exchange(updates, params, step, known_specs, axis):
        """Returns u + (W - I) y, for the updates u; in chunks where that saves memory.

        Receiving a neighbor's parameters at once takes memory for a full copy of the model.
        `known_specs` maps array names to their partition specs within a node.
        """
        operands = updates, params, step
        num_chunks = _count_chunks(params, axis) if elementwise else 1
        if num_chunks == 1:
            return add_pull(*operands)
        specs = shards.find_specs(params, known_specs or {}, axis)  # inferred where not known
        in_chunks = functools.partial(_in_chunks, add_pull, num_chunks, specs, axis)
        if order == "atc":
            return in_chunks(*operands)
        # Accelerators overlap AWC's messages with the gradient computation, which a loop over
        # chunks would prevent. So AWC uses chunks only on CPUs.
        return jax.lax.platform_dependent(*operands, cpu=in_chunks, default=add_pull)

    def add_pull(updates, params, step, packed=False):
        """Returns u + (W - I) y; with `packed`, all arrays of a dtype share one message."""

        def pull_now(y):
            if packed:
                return buckets.map_packed(lambda vector: pull(vector, step), y)
            return pull(y, step)

        return gossip_update(pull_now, updates, params, order)

    return optax.GradientTransformationExtraArgs(init, update)


def _count_chunks(params: optax.Params, axis_name: str) -> int:
    """Counts the chunks in which a node sends its parameters, so no full copy is ever received."""
    # Chunks are used only under `across_nodes`, and not for replicas that `vmap` simulates.
    if not surroundings.are_nodes() or surroundings.are_simulated(axis_name):
        return 1
    devices_per_node = math.prod(shards.inner_axes(axis_name).values())
    num_elements = sum(x.size for x in jax.tree.leaves(params))
    return pieces.count(num_elements // devices_per_node)  # 1, 2, 4 or 8, more for larger models


def _in_chunks(
    add_pull: Callable[..., Any],
    num_chunks: int,
    specs: list[jax.P],
    axis_name: str,
    updates: optax.Updates,
    params: optax.Params,
    step: jax.Array,
) -> optax.Updates:
    """Computes the gossip update ``add_pull(updates, params, step)`` in chunks, to save memory.

    `add_pull` returns u + (W - I) y, and is elementwise, so it can run on any part of the arrays.
    Each device of a node takes its own shards, as `specs` partition them, and loops over chunks.
    With 4 chunks, the first iteration exchanges the first quarter of every shard and overwrites
    that part of the updates, so only a quarter of a neighbor's parameters is in memory at a time.
    """

    def on_one_device(shard_pairs, step):
        """Returns this device's (update, parameter) shards, with the updates corrected."""

        def on_one_chunk(chunk_pairs):
            chunk_updates, chunk_params = zip(*chunk_pairs, strict=True)
            # Packing makes each chunk a single message, however many layers there are.
            corrected = add_pull(chunk_updates, chunk_params, step, packed=True)
            return list(zip(corrected, chunk_params, strict=True))

        loop_over_chunks = functools.partial(pieces.on_all_pieces, on_one_chunk, num_chunks)
        # `as_rows` flattens the arrays around the loop; inside it, XLA would copy them to do so.
        return pieces.as_rows(loop_over_chunks, shard_pairs)

    pairs = list(zip(jax.tree.leaves(updates), jax.tree.leaves(params), strict=True))
    pairs = pieces.on_devices(on_one_device, specs, axis_name, pairs, step)  # a `shard_map`
    return jax.tree.structure(updates).unflatten(update for update, _ in pairs)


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
    order: Order = "atc",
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
        order: the order of averaging and updating. "atc" averages the parameters after the local
            update, and is stable at the learning rate of synchronous SGD. "awc", the order of the
            papers below, averages them before. It can overlap communication with the gradient
            computation, but may need a lower learning rate.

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
    """Wraps an optimizer so that a gradient with NaN or infinity is treated as zero."""

    def update(updates, state, params=None, **extra_args):
        return non_finite.update_if_good(optimizer, updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(optimizer.init, update)


def all_reduce(
    axis_name: str | None = "learner", *, dtype: jax.typing.DTypeLike | None = None
) -> optax.GradientTransformation:
    """Averages the gradients of all replicas, as in synchronous SGD. Put it first in a chain.

    Replicas that start from equal parameters keep equal parameters. The order of the sum is that of
    JAX's all-reduce, so ``vmap``, ``shard_map`` and ``pmap`` agree only up to floating-point error.
    A gradient that contains NaN or infinity is treated as zero.

    Args:
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            gradients pass through unchanged.
        dtype: the dtype of the messages. ``jnp.bfloat16`` halves the traffic of float32 gradients.
            Defaults to the dtype of the gradients.

    Example:
        >>> from gossamer.core.gossip import all_reduce
        >>> optimizer = optax.chain(all_reduce(), optax.sgd(0.1))
    """
    if axis_name is None:
        return optax.identity()

    def init(params):
        del params
        # An enclosing `optax.MultiSteps` must skip the same steps on all replicas.
        surroundings.announce(axis_name)
        return MeanState()

    def update(updates, state, params=None):
        """Returns the mean of all replicas' gradients, and the unchanged state."""
        del params
        axis = surroundings.resolve(axis_name)  # `across_nodes` may map it to a mesh axis.
        surroundings.check(axis)  # Raises if the axis is unbound, or a replica could skip this.
        # These two notes tell `measure_traffic` what is sent, and why nothing is saved.
        savings.note_gradients(updates, axis)
        savings.note_cause(
            "`all_reduce` sends the full gradients in every step", updates, axis, warns=False
        )
        updates = non_finite.leave_out_bad(updates)
        # Frozen arrays are not sent. The devices of a node each send a different part of the rest.
        means = reductions.divided_mean(frozen.hide(updates), axis, dtype)
        # Inside a wrapper's `cond`, the means need the same `shard_map` types as the gradients.
        return branches.match_types(frozen.put_back(means, updates), updates), state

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
        >>> weights = jnp.array([[1.0], [3.0]])  # two replicas, each at distance 1 from the mean
        >>> jax.vmap(consensus_distance, axis_name="learner")(weights).tolist()
        [1.0, 1.0]
    """

    def squared_distance(x):
        x = x.astype(jnp.promote_types(x.dtype, jnp.float32))
        return jnp.sum(jnp.square(x - jax.lax.pmean(x, axis_name)))

    return jax.lax.pmean(optax.tree.sum(jax.tree.map(squared_distance, params)), axis_name)
