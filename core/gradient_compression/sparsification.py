"""Gradient sparsification: ScaleCom, top-k and random-k.

Each of n data-parallel replicas sends k = p / rate of the p elements of its u_i, which is its
gradient plus its residual. If each replica sends its own largest elements, their union grows with
n. In ScaleCom, one replica, the leader, selects the indices for all of them. In step t,

    leader = t mod n,    I = the indices of the k largest |u_leader|,
    mean[I] = (1/n) sum_i u_i[I].

One all-reduce of k values computes that mean, so the traffic does not grow with n. `clt_k`
implements these equations.

    compressor      indices that a replica sends                     traffic
    clt_k           the leader's top-k (ScaleCom)                    constant in n
    random_k        random indices, from a shared seed               constant in n
    gtop_k          its own top-k, merged pairwise back to k         grows as log n
    local_top_k     its own top-k, gathered by all replicas          grows as n
    global_top_k    the top-k of the mean of all u_i (an oracle)     that of a dense all-reduce

These are compressors for `error_feedback.error_feedback`; `scalecom` is the complete transform.
Each array is compressed separately, and the results share one message. To select from the whole
gradient as a single vector, use ``optax.flatten(scalecom(...))``.

A `Compressor` has three functions: ``init``, ``reduce`` and ``traffic``, which predicts the bytes
that a replica sends. ``reduce`` gets the arrays u_i and their compression ratios, `rates`. It
returns a `Reduced`: the means, the unsent `rest` of each u_i, and the compressor's state, `memory`,
which is empty here. Indices are in the compact form that is sent, whereas positions index the
flattened array. `buckets.map_packed` applies a collective to many arrays in one message. A learner
is a replica.

References:
    C.-Y. Chen et al., "ScaleCom: Scalable Sparsified Gradient Compression for
        Communication-Efficient Distributed Training", 2020, arXiv:2104.11125.
    S. Shi et al., "A Distributed Synchronous SGD Algorithm with Global Top-k Sparsification for Low
        Bandwidth Networks", 2019, arXiv:1901.04359 (gTop-k).
"""

import functools
import math

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import accelerators, varying
from ..replicas import buckets, collectives, reductions, stacks
from . import selection
from .error_feedback import Compressor, Mask, Rate, Reduced, all_reduce_bytes, error_feedback
from .selection import CHUNKWISE, SORTED, Selection

VALUE_BYTES = 4  # Values are sent as float32.


def scalecom(
    rate: Rate,
    beta: optax.ScalarOrSchedule = 1.0,
    axis_name: str | None = "learner",
    *,
    warmup_steps: int = 0,
    dense: Mask = None,
    selection: Selection = CHUNKWISE,
    specs: optax.Params | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Builds the ScaleCom transform, which averages gradients using top-k sparsification.

    Put it first in an ``optax.chain``. All n replicas send values at the same indices, so the
    message size does not grow with n. At step t, replica t mod n is the leader and selects the
    indices. Each replica sends the entries of u = residual + gradient at those indices, and updates
    its error-feedback residual to (1 - beta) residual + beta (u - sent). For large batch sizes with
    a scaled-up learning rate, set `warmup_steps` and lower `beta` to 0.1.

    Do not chain momentum after this transform: the error-feedback residual already acts as
    momentum, and adding more makes training unstable. `sparse_adamw` and `sparse_sgd` are complete
    optimizers that handle this for you.

    Args:
        rate: the compression ratio: the number of gradient elements divided by the number sent. The
            paper uses 65 to 400. Pass a number, a pytree of per-layer ratios, or a function that
            returns such a pytree given the parameters (see `layer_rates`).
        beta: the coefficient of the low-pass filter on the residual, in (0, 1], or a schedule. A
            value of 1 is standard error feedback.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            gradients pass through unchanged.
        warmup_steps: the number of initial steps that send uncompressed gradients.
        dense: a mask of the parameters whose gradients are sent uncompressed. Defaults to small
            arrays; see `error_feedback.error_feedback`.
        selection: the method that the leader uses to select indices; see `clt_k`.
        specs: a pytree of partition specs that describes how the parameters are sharded within a
            replica. Inferred by default; see `error_feedback.error_feedback`.

    Returns:
        A transform that replaces each replica's local gradients with the compressed mean gradient,
        which is identical on all replicas.

    Example:
        This example trains two replicas with `parallelize`, which can simulate them on one device.
        With ``jax.jit`` and a device mesh, use `across_nodes` and `per_node` instead.

        >>> optimizer = optax.chain(gossamer.scalecom(10), optax.sgd(0.5))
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
        C.-Y. Chen et al., "ScaleCom: Scalable Sparsified Gradient Compression for
            Communication-Efficient Distributed Training", 2020, arXiv:2104.11125.
    """
    return error_feedback(
        clt_k(selection),
        rate,
        beta=beta,
        axis_name=axis_name,
        dense=dense,
        warmup_steps=warmup_steps,
        specs=specs,
    )


def layer_rates(operations: optax.Params) -> optax.Params:
    """Chooses a compression ratio for each layer from its arithmetic intensity.

    A layer that takes long to compute leaves more time to send its gradients, and is compressed
    less. The ratio is 25 from 196 operations per gradient element, 50 from 128, and 400 below that.
    We attribute this rule to ScaleCom from memory: its thresholds are not verified against the
    paper, and we have not tuned them.

    Args:
        operations: a pytree with one number per parameter array: the layer's floating-point
            operations on one replica's minibatch, divided by the size of its gradient.

    Example:
        >>> from gossamer.core.gradient_compression.sparsification import layer_rates
        >>> layer_rates({"convolution": 1024, "dense": 32})
        {'convolution': 25.0, 'dense': 400.0}
    """

    def rate(operations_per_element):
        if operations_per_element >= 196:
            return 25.0
        if operations_per_element >= 128:
            return 50.0
        return 400.0

    return jax.tree.map(rate, operations)


def clt_k(selection: Selection = CHUNKWISE) -> Compressor:
    """Builds ScaleCom's compressor, cyclic local top-k: all replicas send the leader's indices.

    Pass it to `error_feedback.error_feedback`, or use `scalecom`, which combines the two.

    Args:
        selection: how the leader selects indices. `selection.CHUNKWISE` selects the largest element
            in each chunk of `rate` elements; such an index takes one byte up to a ratio of 256, and
            two bytes beyond. `selection.SORTED` selects the largest elements of the whole array.

    Example:
        >>> from gossamer.core.gradient_compression import clt_k
        >>> from gossamer.core.gradient_compression.error_feedback import traffic
        >>> params = {"kernel": jnp.zeros((100, 100))}
        >>> [traffic(clt_k(), 100, params, learners) for learners in (2, 16)]  # bytes a step
        [500.0, 937.5]
    """

    def reduce(arrays, rates, memory, step, axis_name):
        """Broadcasts the leader's indices, and averages all replicas' values at them."""
        is_leader = jax.lax.axis_index(axis_name) == step % jax.lax.axis_size(axis_name)

        def broadcast(x):  # The other replicas add zeros to the leader's indices.
            return collectives.psum(jnp.where(is_leader, x, jnp.zeros_like(x)), axis_name)

        # On accelerators, arrays of equal type and ratio are stacked, to launch fewer kernels.
        groups = stacks.Groups(arrays, rates)
        stacked = groups.stack(arrays)
        # All replicas run the same code, so each calls `selection.choose(array, rate)`.
        own_indices = groups.map(selection.choose, stacked)
        leader_indices = buckets.map_packed(broadcast, own_indices, axis_name)
        return _mean_at(selection, leader_indices, stacked, groups, memory, axis_name)

    def traffic(arrays, rates, num_learners):
        return all_reduce_bytes(_message_bytes(selection, arrays, rates), num_learners)

    return Compressor(_init_empty_state, reduce, traffic)


def local_top_k(selection: Selection = SORTED) -> Compressor:
    """Builds a compressor in which each replica sends its own largest elements to all others.

    Its traffic grows with the number of replicas. Pass it to `error_feedback.error_feedback`.

    Example:
        >>> from gossamer.core.gradient_compression import local_top_k
        >>> from gossamer.core.gradient_compression.error_feedback import traffic
        >>> params = {"kernel": jnp.zeros((100, 100))}
        >>> [traffic(local_top_k(), 100, params, learners) for learners in (2, 16)]  # bytes a step
        [800.0, 12000.0]
    """

    def reduce(arrays, rates, memory, step, axis_name):
        """All-gathers each replica's largest elements, and averages them as sparse arrays."""
        del step
        indices = _choose(selection, arrays, rates)
        positions = _locate(selection, indices, arrays, rates)
        values = _values(arrays, positions)
        gather = functools.partial(collectives.all_gather, axis_name=axis_name)
        all_indices = buckets.map_packed(gather, indices, axis_name)  # [replicas, k] for each array
        all_positions = _locate(selection, all_indices, arrays, rates)
        all_values = buckets.map_packed(gather, values, axis_name)
        sums = _add_in_order(arrays, all_positions, all_values)
        means = [x / jax.lax.axis_size(axis_name) for x in sums]
        return Reduced(means, _without(arrays, positions), memory)

    def traffic(arrays, rates, num_learners):
        return (num_learners - 1.0) * _message_bytes(selection, arrays, rates)

    return Compressor(_init_empty_state, reduce, traffic)


def global_top_k(selection: Selection = SORTED) -> Compressor:
    """Builds a compressor that keeps the largest elements of the mean over all replicas.

    It saves no traffic, because it needs the dense mean. Use it as an ideal baseline for other
    methods of selecting elements.

    Example:
        >>> from gossamer.core.gradient_compression import global_top_k
        >>> from gossamer.core.gradient_compression.error_feedback import error_feedback
        >>> optimizer = optax.chain(error_feedback(global_top_k(), 100), optax.sgd(0.1))
    """

    def reduce(arrays, rates, memory, step, axis_name):
        """Computes the dense mean, and keeps only its largest elements."""
        del step
        means = reductions.mean_over_learners(arrays, axis_name)
        positions = _locate(selection, _choose(selection, means, rates), arrays, rates)
        kept = _scatter_all(arrays, positions, _values(means, positions))
        return Reduced(kept, _without(arrays, positions), memory)

    def traffic(arrays, rates, num_learners):
        del rates
        return all_reduce_bytes(VALUE_BYTES * sum(x.size for x in arrays), num_learners)

    return Compressor(_init_empty_state, reduce, traffic)


def gtop_k() -> Compressor:
    """Builds the gTop-k compressor, which merges the replicas' top-k pairwise in log2(n) rounds.

    In each round, two replicas add their k elements and keep the largest k of the sum. An element
    that is not among the final k stays in its replica's residual. If an index is dropped in one
    round but survives through other replicas, the dropped contribution is lost.

    Returns:
        A compressor that requires the number of replicas to be a power of two.

    Example:
        >>> from gossamer.core.gradient_compression import gtop_k
        >>> from gossamer.core.gradient_compression.error_feedback import traffic
        >>> params = {"kernel": jnp.zeros((100, 100))}
        >>> [traffic(gtop_k(), 100, params, learners) for learners in (2, 16)]  # bytes a step
        [800.0, 3200.0]
    """

    def reduce(arrays, rates, memory, step, axis_name):
        """Merges the replicas' top-k pairwise, and divides the final k sums by n."""
        del step
        n = jax.lax.axis_size(axis_name)
        if n & (n - 1):
            raise ValueError(
                "`gtop_k` merges gradients pairwise, so the number of replicas must be a power of "
                f"two, got {n}. `clt_k` supports any number."
            )
        own_positions = _choose(SORTED, arrays, rates)
        positions, values = own_positions, _values(arrays, own_positions)
        num_rounds = n.bit_length() - 1  # log2(n)
        for bit in range(num_rounds):
            # Partners differ in one bit. Of four replicas, 0-1 and 2-3 merge, and then 0-2 and 1-3.
            partners = tuple(i ^ (1 << bit) for i in range(n))
            sums = _add_partner_values(arrays, positions, values, partners, axis_name)
            positions = _choose(SORTED, sums, rates)
            values = _values(sums, positions)
        rest = _without_survivors(arrays, own_positions, final_positions=positions)
        means = [total / n for total in _scatter_all(arrays, positions, values)]
        return Reduced(means, rest, memory)

    def traffic(arrays, rates, num_learners):
        return math.log2(num_learners) * _message_bytes(SORTED, arrays, rates)

    return Compressor(_init_empty_state, reduce, traffic)


def random_k(seed: int = 0) -> Compressor:
    """Builds a compressor that sends one random element from each chunk of `rate` elements.

    All replicas draw the indices from the same `seed`, so only the values are sent.

    Example:
        >>> from gossamer.core.gradient_compression import random_k
        >>> from gossamer.core.gradient_compression.error_feedback import error_feedback
        >>> optimizer = optax.chain(error_feedback(random_k(seed=1), 100), optax.sgd(0.1))
    """

    def reduce(arrays, rates, memory, step, axis_name):
        """Averages the replicas' values at random indices that all of them draw alike."""
        keys = jax.random.split(jax.random.fold_in(jax.random.key(seed), step), len(arrays))
        indices = [
            selection.random_in_chunks(key, x.size, selection.to_chunk(rate))
            for key, x, rate in zip(keys, arrays, rates, strict=True)
        ]
        # On accelerators, arrays of equal type and ratio are stacked, to launch fewer kernels.
        groups = stacks.Groups(arrays, rates)
        stacked = groups.stack(arrays)
        return _mean_at(CHUNKWISE, groups.stack(indices), stacked, groups, memory, axis_name)

    def traffic(arrays, rates, num_learners):
        counts = [CHUNKWISE.count(x.size, r) for x, r in zip(arrays, rates, strict=True)]
        return all_reduce_bytes(VALUE_BYTES * sum(counts), num_learners)

    return Compressor(_init_empty_state, reduce, traffic)


def _init_empty_state(arrays: list[jax.Array], rates: list[float]) -> tuple[()]:
    del arrays, rates
    return ()


def _choose(selection: Selection, arrays, rates) -> list[jax.Array]:
    """Selects elements of each array; returns their indices in the compact form that is sent."""
    return [selection.choose(x, rate) for x, rate in zip(arrays, rates, strict=True)]


def _locate(selection: Selection, indices, arrays, rates) -> list[jax.Array]:
    """Converts the compact indices from `_choose` to positions in each flattened array."""
    return [
        selection.locate(chosen, x.size, rate)
        for chosen, x, rate in zip(indices, arrays, rates, strict=True)
    ]


def _message_bytes(selection: Selection, arrays, rates) -> int:
    """Returns the size in bytes of the indices and values that one replica sends."""
    return sum(
        selection.count(x.size, rate) * (selection.index_bytes(rate) + VALUE_BYTES)
        for x, rate in zip(arrays, rates, strict=True)
    )


def _mean_at(
    selection: Selection, indices, arrays, groups: stacks.Groups, memory, axis_name: str
) -> Reduced:
    """Averages the elements at `indices`, which must be equal on all replicas.

    The means are zero at all other positions, and the unsent rest is zero at these.

    To launch fewer kernels on accelerators, `groups` has stacked the arrays of equal type and
    ratio, so `indices` and `arrays` have one entry per stack. ``groups.map(f, a, b)`` calls
    ``f(a_i, b_i, rate)`` for each original array i, and ``groups.unstack`` undoes the stacking.
    """

    def locate(x, compact_indices, rate):
        return selection.locate(compact_indices, x.size, rate)

    positions = groups.map(locate, arrays, indices)
    own_values = groups.map(lambda x, where, _rate: _take(x, where), arrays, positions)
    average = functools.partial(reductions.mean_over_learners, axis_name=axis_name)
    mean_values = buckets.map_packed(average, own_values, axis_name)

    def split(x, compact_indices, where, values, rate):
        """Returns one array's mean and its unsent rest."""
        if selection.replace is None or accelerators.find_platform() == "cpu":
            return _scatter(x, where, values), _clear(x, where)
        return (
            selection.replace(jnp.zeros_like(x), compact_indices, values, rate),
            selection.replace(x, compact_indices, jnp.zeros_like(values), rate),
        )

    parts = groups.map(split, arrays, indices, positions, mean_values)
    # The optimizer that follows may stack the means again.
    means = groups.unstack([mean for mean, _ in parts], may_restack=True)
    return Reduced(means, groups.unstack([rest for _, rest in parts]), memory)


def _add_partner_values(
    arrays: list[jax.Array],
    positions: list[jax.Array],
    values: list[jax.Array],
    partners: tuple[int, ...],
    axis_name: str,
) -> list[jax.Array]:
    """Swaps sparse arrays, `values` at `positions`, with a partner, and returns the dense sums.

    Replica i's partner is ``partners[i]``. `arrays` only give the shapes of the results.
    """
    swap = functools.partial(collectives.receive, sources=partners, axis_name=axis_name)
    partner_positions = buckets.map_packed(swap, positions, axis_name)
    partner_values = buckets.map_packed(swap, values, axis_name)
    sums = []
    for i, x in enumerate(arrays):
        own = _scatter(x, positions[i], values[i])
        received = _scatter(x, partner_positions[i], partner_values[i])
        sums.append(own + received)
    return sums


def _without_survivors(
    arrays: list[jax.Array], own_positions: list[jax.Array], final_positions: list[jax.Array]
) -> list[jax.Array]:
    """Returns gTop-k's unsent rest: zeroes the elements that were sent and survived all merges.

    If this replica sent positions 1 and 5 of an array, and the final top k are 5 and 7, only
    element 5 is zeroed. Element 1 was dropped on the way, so it stays in the residual.
    """
    ones = [jnp.ones(len(where), jnp.int8) for where in final_positions]
    final_masks = _scatter_all(arrays, final_positions, ones)  # 1 at the final positions, else 0
    survived_flags = [
        mask.reshape(-1)[where] for mask, where in zip(final_masks, own_positions, strict=True)
    ]
    return [
        x.reshape(-1).at[where].multiply(1 - survived).reshape(x.shape)
        for x, where, survived in zip(arrays, own_positions, survived_flags, strict=True)
    ]


def _values(arrays, positions) -> list[jax.Array]:
    """Gathers the elements at `positions` from each flattened array."""
    return list(map(_take, arrays, positions))


def _without(arrays, positions) -> list[jax.Array]:
    """Sets the elements at `positions` to zero, which leaves the unsent part of each array."""
    return list(map(_clear, arrays, positions))


def _add_in_order(arrays, positions, values) -> list[jax.Array]:
    """Sums the replicas' `values` at their `positions`, both [replicas, k] for each array.

    A single scatter would add to a repeated position in an order that varies on GPUs
    (https://openxla.org/xla/determinism). Each replica would round the sum differently, and their
    weights would drift apart. One replica's positions are distinct, so the replicas take turns.
    """

    def add_replica(sums, message):
        """Adds one replica's k values to the flat sum of each array."""
        its_positions, its_values = message
        new_sums = [
            total.at[where].add(addends, unique_indices=True)
            for total, where, addends in zip(sums, its_positions, its_values, strict=True)
        ]
        return new_sums, None

    zeros = [jnp.zeros(x.size, x.dtype) for x in arrays]
    sums, _ = varying.scan(add_replica, zeros, (positions, values))
    return [total.reshape(x.shape) for total, x in zip(sums, arrays, strict=True)]


def _scatter_all(arrays, positions, values) -> list[jax.Array]:
    """Returns zeros shaped like each of `arrays`, with its `values` at its flat `positions`."""
    return list(map(_scatter, arrays, positions, values))


@jax.jit  # Here and below, arrays of equal shape share one trace.
def _take(x: jax.Array, where: jax.Array) -> jax.Array:
    return x.reshape(-1)[where]


@jax.jit
def _clear(x: jax.Array, where: jax.Array) -> jax.Array:
    return x.reshape(-1).at[where].set(0.0, unique_indices=True).reshape(x.shape)


@jax.jit
def _scatter(x: jax.Array, where: jax.Array, values: jax.Array) -> jax.Array:
    """Returns zeros shaped like `x`, with `values` at the distinct flat positions `where`."""
    zeros = jnp.zeros(x.size, values.dtype)
    return zeros.at[where].add(values, unique_indices=True).reshape(x.shape)
