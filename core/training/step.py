"""The training step of one learner: a train state and a pure function with a guard.

A step is written from the view of one learner,

    k = fold_in(key, step),   (loss, g) = value_and_grad(loss)(x, batch, k),   x <- x + u(g),

and runs for one learner under ``jax.jit`` or for n under `learners.parallelize`.  Where loss or
gradient is not finite on any learner, all of them skip the step: if only that one did, the mixing
matrix of gossip would not be doubly stochastic and the mean of the learners would drift.  That
takes a message from all to all; without `global_messages` such a gradient counts as zero instead.
With microbatches the gradient of a batch is accumulated in parts, one in memory at a time.

A part is a microbatch. Gossip is decentralized averaging, in which each replica mixes its
parameters with those of its neighbors. The guard is the skipping of non-finite steps.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from .. import learners
from ..gossip import delayed_mean, gossip
from ..gradient_compression.error_feedback import ErrorFeedbackState
from ..jax_tools import global_arrays, trees, varying
from ..programs.split_step import SplitStep
from ..replicas import collectives, surroundings
from .diagnostics import Diagnostics, measure_if

Loss = Callable[[Any, Any, jax.Array], tuple[jax.Array, Any]]


def gradient_in_parts(loss: Loss, num_parts: int) -> Callable[..., Any]:
    """Gradient accumulation: the value and gradient of a loss, averaged over microbatches.

    For a loss that is a mean over rows, this is the gradient of the whole batch. For a mean over
    something else, such as labels, microbatches weigh equally whatever their counts.

    Args:
        loss: ``loss(params, batch, key) -> (scalar, details)``; details are a pytree of arrays.
        num_parts: number of equal parts of the rows, >= 1; each has a random key of its own. A
            batch that it does not divide gets the next larger number that does, or single rows.

    Returns:
        ``gradient(params, batch, key) -> ((loss, details), gradients)``, like
        ``jax.value_and_grad(loss, has_aux=True)``, which it is for one part.

    Example:
        >>> from gossamer.core.training.step import gradient_in_parts
        >>> loss = lambda params, batch, key: (jnp.mean(params * batch), {})
        >>> gradient = gradient_in_parts(loss, 2)
        >>> float(gradient(jnp.ones(()), jnp.arange(4.0), jax.random.key(0))[1])
        1.5
    """
    if num_parts < 1:
        raise ValueError(f"`num_parts` must be at least 1, got {num_parts}.")
    gradient = jax.value_and_grad(loss, has_aux=True)
    if num_parts == 1:
        return gradient

    def accumulate(params, batch, key):
        """Returns ``((loss, details), gradients)``, averaged over the batch's microbatches."""
        count = _count_parts(batch, num_parts)

        def split(rows):
            return rows.reshape(count, len(rows) // count, *rows.shape[1:])

        def add(total, part):
            return jax.tree.map(jnp.add, total, gradient(params, *part)), None

        def average(total, like):
            mean = total / count
            return mean if total.dtype == like.dtype else mean.astype(like.dtype)

        parts = (jax.tree.map(split, batch), jax.random.split(key, count))
        shapes = jax.eval_shape(gradient, params, *jax.tree.map(lambda x: x[0], parts))
        zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, _sum_dtype(leaf)), shapes)
        # Unlike `jax.lax.scan`, it lets the zeros become per-device sums under `shard_map`.
        total, _ = varying.scan(add, zeros, parts)
        return jax.tree.map(average, total, shapes)

    return accumulate


def _count_parts(batch: Any, num_parts: int) -> int:
    """Returns the number of microbatches of a batch: at least `num_parts`, if it has the rows.

    Batches of long sequences have fewer rows, so no number divides them all. Smaller microbatches
    give the same gradient in less memory: for 4 parts, 10 rows get 5, and 2 rows get 2.
    """
    if num_parts == 1:  # The batch is not split, so its arrays need no rows.
        return 1
    lengths = sorted({len(rows) for rows in jax.tree.leaves(batch)})
    if all(length % num_parts == 0 for length in lengths):
        return num_parts
    if len(lengths) > 1:
        raise ValueError(
            f"`num_parts` must divide the rows of each array of a batch, got {num_parts} for "
            f"{lengths} rows. Give each array one row for each example."
        )
    (num_rows,) = lengths
    return next((count for count in range(num_parts, num_rows) if num_rows % count == 0), num_rows)


def _sum_dtype(x: jax.ShapeDtypeStruct) -> jnp.dtype:
    """Returns the dtype in which microbatches are summed: float32 for half precision."""
    return trees.wide_dtype(x) if jnp.issubdtype(x.dtype, jnp.floating) else x.dtype


class TrainState(NamedTuple):
    """What a training step carries; with n learners each leaf has a leading axis [num_learners]."""

    step: jax.Array  # [] int32: number of steps done, skipped ones included
    params: Any  # pytree of arrays
    opt_state: Any  # state of the optimizer
    key: jax.Array  # [] typed random key: constant, each step folds its number into it
    skipped: jax.Array  # [] int32: number of steps skipped in a row, up to now
    statistics: Any = ()  # pytree of arrays: running statistics, such as batch norm's


class _Outcome(NamedTuple):
    """The result of a step's gradient phase; none of its shapes depends on the batch's shape."""

    gradients: Any  # like the parameters
    finite: jax.Array  # [] bool: whether the loss and the gradients were finite
    statistics: Any  # the running statistics, with those of this batch
    metrics: dict[str, Any]


def init_state(
    params: Any,
    optimizer: optax.GradientTransformation,
    key: jax.Array,
    *,
    num_learners: int | None = None,
    statistics: Any = (),
) -> TrainState:
    """Creates the initial `TrainState` for a step built by `train_step`.

    Args:
        params: a pytree of parameters, without a replica axis.
        optimizer: the optimizer passed to `train_step`.
        key: a typed PRNG key, from ``jax.random.key(seed)``.
        num_learners: the number of data-parallel replicas, or None for a single replica. If set,
            every leaf gets a leading axis [num_learners, ...], and all replicas start with the same
            parameters but different keys.
        statistics: a pytree of initial running statistics, without a replica axis. See
            `statistics_decay` in `train_step`.

    Example:
        >>> key = jax.random.key(0)
        >>> state = gossamer.init_state(jnp.zeros(3), optax.sgd(0.1), key, num_learners=8)
        >>> state.params.shape
        (8, 3)
    """
    if not jnp.issubdtype(key.dtype, jax.dtypes.prng_key):
        raise TypeError(
            f"`key` must be a typed random key, got {key.dtype}{list(key.shape)}. Create it with "
            "`jax.random.key(seed)`."
        )
    step, skipped = (jnp.zeros([], jnp.int32) for _ in range(2))  # no array is donated twice
    state = TrainState(step, params, optimizer.init(params), key, skipped, statistics)
    if num_learners is None:
        return state
    shared = learners.replicate(state._replace(key=None), num_learners)  # pyright: ignore[reportArgumentType]
    return shared._replace(key=jax.random.split(key, num_learners))


def train_step(
    loss: Loss,
    optimizer: optax.GradientTransformation,
    *,
    axis_name: Any = None,
    num_parts: int = 1,
    diagnostics: Diagnostics | None = None,
    consensus_every: int | None = None,
    statistics_decay: float | None = None,
    global_messages: bool = True,
    weight: Callable[[Any], jax.Array] | None = None,
    varying_shapes: bool = False,
    **update_options: Any,
) -> Callable[[TrainState, Any], tuple[TrainState, dict[str, jax.Array]]]:
    """Builds the training step for one replica, as a pure function that is not yet jitted.

    Args:
        loss: a function ``loss(params, batch, key) -> (scalar, {name: scalar})`` that returns the
            loss and metrics for one replica's batch.
        optimizer: an optax transform, which may use collectives over `axis_name`. The gradient is
            evaluated at `gossip.gradient_params`: the current parameters, unless the optimizer
            requests delayed parameters.
        axis_name: the name of the replica axis, a tuple of a mesh's axes as for `parallelize`, or
            None for a single replica.
        num_parts: the number of microbatches per replica for gradient accumulation. A batch that it
            does not divide gets the next larger number that does, or single rows.
        diagnostics: a function ``diagnostics(state, batch, key, gradients) -> {name: scalar}`` that
            computes extra metrics; see `landscape.diagnose` for an example. It receives the state
            before the update, the batch and key passed to `loss`, and the gradients.
        consensus_every: the number of steps between measurements of the consensus distance (how far
            the replicas' parameters are from their mean), or None for no measurements. The first
            measurement follows ``consensus_every - 1`` steps. Each one all-reduces all parameters,
            which sends as many bytes as a step of ring gossip, so with replicas on separate
            devices, measure only as often as you log. An optimizer that contains
            `gossip.all_reduce` or a gradient compressor keeps the replicas identical, so the
            distance is reported as 0 without communication.
        statistics_decay: the decay rate of running statistics, such as batch normalization means
            and variances, or None if there are none. If set, `loss` must return
            ``(scalar, (metrics, statistics))`` with the statistics of its batch, and
            ``state.statistics`` is updated as ``s = decay * s + (1 - decay) * statistics``. Unlike
            parameters, statistics are not synchronized: each replica tracks its local data. See
            `learners.average`.
        global_messages: whether the step may use collectives over all replicas. If False, only the
            optimizer communicates, so a gossip replica waits only for its neighbors. Metrics are
            then per replica and omit the consensus distance, and a replica's non-finite gradient is
            treated as zero.
        weight: a function ``weight(batch) -> scalar``, such as the number of valid examples or
            tokens that the loss averages over. Replicas and microbatches are then weighted by this
            value instead of equally.
        varying_shapes: whether batches have several shapes, such as length buckets. `parallelize`
            then compiles the optimizer once, and only the gradient for each shape. In return, the
            optimizer's communication cannot overlap with the gradient's computation.
        update_options: extra keyword arguments for the optimizer's ``update``, such as
            ``compress=False``.

    Returns:
        A function ``step(state, batch) -> (state, metrics)``. The metrics are float scalars
        averaged over the replicas. They include the metrics from `loss` and `diagnostics`, "loss",
        "grad_norm" and "finite" (1, or 0 if the step was skipped for a non-finite loss or
        gradient). With `consensus_every`, they also include "consensus_distance", which is NaN on
        steps that do not measure it. A skipped step only increments ``state.step`` and
        ``state.skipped``.

    Example:
        >>> loss = lambda weights, batch, key: (jnp.mean((batch @ weights - 1) ** 2), {})
        >>> optimizer, key = optax.adam(1e-3), jax.random.key(0)
        >>> step = jax.jit(gossamer.train_step(loss, optimizer))
        >>> state = gossamer.init_state(jnp.zeros(3), optimizer, key)
        >>> state, metrics = step(state, jnp.ones((32, 3)))
        >>> float(metrics["loss"])
        1.0

        With eight replicas that communicate by gossip:

        >>> optimizer = gossamer.dpsgd(optax.sgd(0.1), gossamer.topology.ring(8))
        >>> step = gossamer.train_step(loss, optimizer, axis_name="learner")
        >>> state = gossamer.init_state(jnp.zeros(3), optimizer, key, num_learners=8)
        >>> state, metrics = gossamer.parallelize(step, 8)(state, jnp.ones((8, 32, 3)))
    """
    if consensus_every is not None and consensus_every < 1:
        raise ValueError(f"`consensus_every` must be at least 1, got {consensus_every}.")
    if statistics_decay is not None and not 0 <= statistics_decay < 1:
        raise ValueError(f"`statistics_decay` must be in [0, 1), got {statistics_decay}.")
    if weight is not None and axis_name is not None and not global_messages:
        raise ValueError(
            "`weight` requires a sum over all replicas, which `global_messages=False` disables. "
            "Omit one of the two arguments."
        )
    gradient_in_parts(loss, num_parts)  # validates `num_parts` before the first step
    global_axis = axis_name if global_messages else None  # for collectives over all replicas
    # Replicas can skip a non-finite step only if they can all agree to.
    can_skip = axis_name is None or global_messages

    def differentiate(state, batch):
        """The step's first phase: returns the gradients, statistics and metrics of a batch.

        The `_Outcome` also says whether loss and gradients were finite. No parameter changes here.
        """
        key = jax.random.fold_in(state.key, state.step)
        weighted = loss if weight is None else _weighted(loss, weight, batch, num_parts, axis_name)
        gradient = gradient_in_parts(weighted, num_parts)
        # `gradient_params` gives the current parameters, or those of a delayed optimizer.
        params = delayed_mean.gradient_params(state.opt_state, state.params)
        (value, details), gradients = gradient(params, batch, key)
        statistics = state.statistics
        if statistics_decay is not None:
            details, batch_statistics = details
            statistics = optax.tree.update_moment(
                batch_statistics, statistics, statistics_decay, order=1
            )
        grad_norm = optax.tree.norm(trees.widen(gradients))
        finite = jnp.isfinite(value) & jnp.isfinite(grad_norm)
        if global_axis is not None:  # A step counts as finite only if it is so on all replicas.
            finite = jax.lax.pmin(finite.astype(jnp.int32), global_axis) == 1
        # Zero a bad gradient if the step cannot be undone later. Do so too for `optax.MultiSteps`,
        # which might otherwise skip it on one replica, and leave the others waiting.
        if not can_skip or trees.find(state.opt_state, optax.MultiStepsState):
            gradients = jax.tree.map(lambda x: jnp.where(finite, x, 0), gradients)
        measured = {}
        if diagnostics is not None:
            measured = diagnostics(state, batch, key, gradients)
        metrics = details | measured | {"loss": value, "grad_norm": grad_norm, "finite": finite}
        return _Outcome(gradients, finite, statistics, metrics)

    def update(state, outcome):
        """The step's second phase: applies the optimizer; returns the new state and metrics.

        After a non-finite gradient, the statistics stay as they were, and with `can_skip` so do the
        parameters and the optimizer state.
        """
        gradients, finite, statistics, metrics = outcome
        with surroundings.guarded():  # A bad gradient is zero here, or its step is undone below.
            updates, opt_state = optimizer.update(
                gradients, state.opt_state, state.params, **update_options
            )
        params = optax.apply_updates(state.params, updates)

        def if_finite(new: Any, old: Any) -> Any:
            return jax.tree.map(functools.partial(jnp.where, finite), new, old)

        statistics = if_finite(statistics, state.statistics)
        if can_skip:
            params, opt_state = if_finite((params, opt_state), (state.params, state.opt_state))
        state = TrainState(
            step=state.step + 1,
            params=params,
            opt_state=opt_state,
            key=state.key,
            skipped=jnp.where(finite, 0, state.skipped + 1),
            statistics=statistics,
        )
        # Metrics become floats of at least 32 bits, so that they can be averaged.
        report = {name: jnp.asarray(x, trees.wide_dtype(x)) for name, x in metrics.items()}
        if global_axis is not None:
            report = jax.lax.pmean(report, global_axis)
            if consensus_every is not None:
                report["consensus_distance"] = sampled_consensus_distance(
                    state, consensus_every, global_axis
                )
        return state, report

    def step(state, batch):
        return update(state, differentiate(state, batch))

    # A `SplitStep` computes the same, but lets `parallelize` compile the two parts separately.
    return SplitStep(differentiate, update) if varying_shapes else step


def staged(
    first: Callable[[TrainState, Any], Any], num_first: int, then: Callable[[TrainState, Any], Any]
) -> Callable[[TrainState, Any], Any]:
    """Switches from one step function to another after `num_first` steps.

    Each is compiled separately, without branches for the other, and both share the state's
    structure. While the first is in use, each step waits for the previous one.

    Args:
        first: the jitted step of steps 0 ... num_first - 1, see `train_step`.
        num_first: how many steps.
        then: the jitted step of all others.

    Example:
        >>> from gossamer.core.training import staged
        >>> loss = lambda weights, batch, key: (jnp.mean((batch @ weights - 1) ** 2), {})
        >>> optimizer = optax.chain(gossamer.scalecom(100), optax.sgd(0.1))
        >>> dense = gossamer.train_step(loss, optimizer, axis_name="learner", compress=False)
        >>> sparse = gossamer.train_step(loss, optimizer, axis_name="learner")
        >>> step = staged(gossamer.parallelize(dense, 8), 500, gossamer.parallelize(sparse, 8))
    """
    has_switched = False

    def step(state, batch):
        nonlocal has_switched
        # Reading the counter waits for the device, so it is not read again after the switch.
        has_switched = has_switched or int(np.max(global_arrays.local(state.step))) >= num_first
        return (then if has_switched else first)(state, batch)

    return step


def _weighted(
    loss: Loss, weight: Callable[[Any], Any], batch: Any, num_parts: int, axis_name: str | None
) -> Loss:
    """Returns a loss that is scaled by its microbatch's weight, divided by the mean weight.

    The plain mean over microbatches and replicas is then the weighted mean. If two replicas have
    30 and 10 tokens, their losses are scaled by 1.5 and 0.5, so that all tokens count equally.
    """
    mean_weight = trees.widen(weight(batch)) / _count_parts(batch, num_parts)
    mean_weight = mean_weight if axis_name is None else jax.lax.pmean(mean_weight, axis_name)

    def weighted(params: Any, microbatch: Any, key: jax.Array) -> tuple[jax.Array, Any]:
        value, details = loss(params, microbatch, key)
        # The mean is 0 if no replica has a valid example.
        relative_weight = weight(microbatch) / jnp.where(mean_weight > 0, mean_weight, 1)
        return value * relative_weight, details

    return weighted


def sampled_consensus_distance(state: TrainState, every: int, axis_name: str) -> jax.Array:
    """Returns the replicas' distance from their mean parameters every `every` steps, else NaN.

    It is `gossip.consensus_distance`, or 0 without communication if the optimizer keeps the
    replicas identical.
    """
    are_equal = _keeps_replicas_equal(state.opt_state)

    def measure(params: Any) -> jax.Array:
        return trees.widen(0.0) if are_equal else gossip.consensus_distance(params, axis_name)

    # Under `jax.vmap`, a per-replica step would make the measurement run in every step.
    is_due = collectives.share_step(state.step, axis_name) % every == 0 if every > 1 else True
    return measure_if(is_due, measure, state.params)


def _keeps_replicas_equal(opt_state: Any) -> bool:
    """Whether an optimizer keeps all replicas identical, by averaging their gradients.

    With `optax.partition`, the optimizer of every parameter group must do so.
    """
    states = _links(opt_state)
    state_types = set(map(type, states))
    if gossip.MixState in state_types:  # gossip, which only draws the replicas together
        return False
    # These are the states of `all_reduce` and of a gradient compressor, which both average.
    if gossip.MeanState in state_types or ErrorFeedbackState in state_types:
        return True
    for state in states:
        if isinstance(state, optax.PartitionState):
            groups: Any = state.inner_states.values()
            if all(_keeps_replicas_equal(group.inner_state) for group in groups):
                return True
    return False


def _links(opt_state: Any) -> list[Any]:
    """Lists the states of the transforms in nested optax chains: (a, (b, c)) gives [a, b, c].

    A chain's state is a plain tuple. All other states, also those of wrappers, are named tuples or
    other objects, and are not opened.
    """
    if type(opt_state) is not tuple:
        return [opt_state]
    states = []
    for inner_state in opt_state:
        states += _links(inner_state)
    return states
