"""Gradient compression with error feedback, as the first transform of an optax chain.

Each of n data-parallel replicas keeps a residual m_i: the part of its gradients that it has not
sent yet. In each step, replica i adds its gradient g_i to the residual, and sends a compressed
version c_i of the sum. All replicas receive the same mean:

    u_i = m_i + g_i,    c_i = compress(u_i),    mean = (1/n) sum_i c_i,
    m_i <- (1 - beta) m_i + beta (u_i - c_i).

`compress_with_feedback` implements these equations. With beta = 1 they are classic error feedback,
which delays gradients but loses nothing. A smaller beta is ScaleCom's low-pass filter, which keeps
the residuals stable at large learning rates.

A `Compressor` chooses c_i and averages it; see `sparsification` (ScaleCom and other top-k methods),
`low_rank` and `sign`. The optimizer that follows in the chain should have no momentum; see
`optimizers`. A gradient that contains NaN or infinity is treated as zero. The residuals take as
much memory as float32 gradients, and are part of the optimizer state.

`memory` is the compressor's state. `frozen.find` flags frozen arrays, `hide` and `select` remove
them from a pytree and a list, and `put_back` and `merge` restore them.

References:
    C.-Y. Chen et al., "ScaleCom", 2020, arXiv:2104.11125.
    F. Seide et al., "1-Bit Stochastic Gradient Descent and its Application to Data-Parallel
        Distributed Training of Speech DNNs", 2014, Interspeech (error feedback).
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import trees
from ..replicas import (
    branches,
    collectives,
    frozen,
    non_finite,
    reductions,
    shards,
    surroundings,
    unmapped,
)
from ..wire import notes
from ..wire.ring import all_reduce_bytes
from . import _sharded_arrays, _stored_residuals, _traffic_checks
from ._ratios import SMALL as SMALL
from ._ratios import Mask, Rate, compressed, interleave, resolve_rates, uncompressed
from ._stored_residuals import is_masked
from .compressor import Compressor, Reduced


class ErrorFeedbackState(NamedTuple):
    """State of `error_feedback`."""

    step: jax.Array  # [] int32: the number of updates so far
    residual: optax.Params  # m, in float32 or wider; `optax.MaskedNode` for uncompressed arrays
    memory: optax.OptState  # the compressor's state


def compress_with_feedback(
    reduce: Callable[[list[jax.Array]], Reduced],
    gradients: list[jax.Array],
    residuals: list[jax.Array],
    beta_t: float | jax.Array,
) -> tuple[list[jax.Array], list[jax.Array], optax.OptState]:
    """Runs one step of error feedback: sends part of u = m + g, and keeps the rest for later.

    Args:
        reduce: a function that compresses the arrays u, and averages them over the replicas.
        gradients: this replica's gradients g.
        residuals: the parts m of earlier gradients that it has not sent yet.
        beta_t: this step's coefficient of the low-pass filter on m; 1 means no filter.

    Returns:
        The mean, the new residuals m, and the compressor's new state.
    """
    mean, unsent, memory = reduce(optax.tree.add(residuals, gradients))
    if isinstance(beta_t, int | float) and beta_t == 1.0:
        return mean, unsent, memory
    filtered = [
        (1.0 - beta_t) * old + beta_t * new for old, new in zip(residuals, unsent, strict=True)
    ]
    return mean, filtered, memory


def error_feedback(
    compressor: Compressor,
    rate: Rate,
    *,
    beta: optax.ScalarOrSchedule = 1.0,
    axis_name: str | None = "learner",
    dense: Mask = None,
    warmup_steps: int = 0,
    specs: optax.Params | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Replaces each replica's gradients with the mean of all replicas' compressed gradients.

    Args:
        compressor: the compression method, such as `sparsification.clt_k`.
        rate: the compression ratio: the number of gradient elements divided by the number sent, at
            least 1. Pass a number, a pytree of numbers that is a prefix of the parameters, or a
            function that returns such a pytree given the parameters. 1 disables compression.
        beta: the coefficient of the low-pass filter on the residual, in (0, 1], or a schedule.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            gradients pass through unchanged.
        dense: a mask of the arrays to send uncompressed, as for ``optax.masked``. False compresses
            all arrays. By default, arrays with fewer than 1,000 elements, such as biases, are sent
            uncompressed, provided that the model has larger arrays and `rate` is a single number.
            Small arrays that have a residual in a restored state stay compressed; see `as_stored`.
        warmup_steps: the number of initial steps that send uncompressed gradients. The compiled
            step then contains both kinds of steps, under a ``jax.lax.cond``. To avoid that, compile
            a separate warm-up step that calls ``update(..., compress=False)``.
        specs: a pytree of partition specs that describes how the parameters are sharded over the
            devices of one replica. Each device compresses its own shard. Inferred by default.

    Returns:
        A transform of local gradients that keeps their dtype; what float16 cannot hold stays in
        the residual. Its ``update`` accepts ``compress=False``, which sends uncompressed gradients
        whatever `warmup_steps` is.

    Example:
        >>> from gossamer.core.gradient_compression.error_feedback import error_feedback
        >>> optimizer = optax.chain(error_feedback(gossamer.power_sgd(), 64), optax.sgd(0.1))
    """
    # Schedules and injected hyperparameters are traced, so validate only Python scalars.
    if isinstance(beta, int | float) and not 0.0 < beta <= 1.0:
        raise ValueError(f"`beta` must be above 0 and at most 1, got {beta}.")
    if isinstance(warmup_steps, int) and warmup_steps < 0:
        raise ValueError(f"`warmup_steps` must be at least 0, got {warmup_steps}.")

    def init(params):
        """Returns step 0, zero residuals for the compressed arrays, and the compressor's state."""
        # An enclosing `optax.MultiSteps` must skip the same steps on all replicas.
        surroundings.announce(axis_name)
        leaves, tree = jax.tree.flatten(params)
        rates = resolve_rates(params, rate, dense)
        # An uncompressed array (ratio 1) needs no residual; others get zeros in float32 or wider.
        residuals = [
            optax.MaskedNode() if r == 1 else trees.wide_zeros(x)
            for x, r in zip(leaves, rates, strict=True)
        ]
        memory = compressor.init(*compressed(leaves, rates))
        # `optax.tree.map_params` calls `init` with a placeholder for `params`, and matches the
        # result against a real state. The placeholder's list would have the wrong length, whereas
        # a single leaf matches any subtree.
        if trees.is_placeholder(params) and isinstance(memory, list):
            memory = 0
        return ErrorFeedbackState(jnp.zeros([], jnp.int32), tree.unflatten(residuals), memory)

    def update(updates, state, params=None, *, compress=True, known_specs=None, **extra_args):
        """Returns the mean of all replicas' compressed gradients, and the next state."""
        del extra_args
        # Frozen arrays are not sent: `_skip_frozen` calls this function again without them.
        if any(frozen.find(updates)):
            options = {"compress": compress, "known_specs": known_specs}
            _check_compressor_state(compressor, state)
            return _skip_frozen(functools.partial(update, **options), updates, state, params)
        next_step = jnp.asarray(optax.safe_increment(state.step))
        if axis_name is None:
            surroundings.warn_if_averaged(updates)
            return updates, state._replace(step=next_step)
        axis = surroundings.resolve(axis_name)  # `across_nodes` may map it to a mesh axis.
        # Both raise if arrays that must differ between replicas are treated as replicated.
        unmapped.check_own(updates if params is None else params, axis)
        unmapped.check(axis, state, own_state=state.residual)

        leaves, tree = jax.tree.flatten(non_finite.leave_out_bad(updates))  # zeros if not finite
        # By default the state decides what is uncompressed, since a restored one may have residuals
        # for small arrays too.
        lacks_residual = jax.tree.map(is_masked, state.residual, is_leaf=is_masked)
        rates = resolve_rates(updates, rate, lacks_residual if dense is None else dense)
        gradients, gradient_rates = compressed(leaves, rates)
        # Unbatched under `vmap`, so that a `cond` on the step runs only one of its branches.
        step = collectives.share_step(state.step, axis)
        # How each array is sharded within a replica; `across_nodes` passes `known_specs`.
        if specs is None:
            leaf_specs = shards.find_specs(updates, known_specs or {}, axis)
        else:
            leaf_specs = jax.tree.leaves(jax.tree.broadcast(specs, updates))
        if not surroundings.are_simulated(axis):  # Warn if compression saves little traffic.
            _traffic_checks.report(updates, rates, compressor, axis)

        # Average the compressed arrays and the uncompressed ones separately, then merge them.
        gradient_specs, _ = compressed(leaf_specs, rates)
        means, residuals, memory = _average_with_feedback(
            compressor,
            gradients,
            state,
            rates=gradient_rates,
            specs=gradient_specs,
            step=step,
            axis=axis,
            beta=beta,
            warmup_steps=warmup_steps,
            compress=compress,
        )
        dense_means = _sharded_arrays.dense_mean(
            uncompressed(leaves, rates), uncompressed(leaf_specs, rates), axis
        )
        all_means = interleave(means, dense_means, rates)
        merged = [mean.astype(x.dtype) for mean, x in zip(all_means, leaves, strict=True)]
        residuals = jax.tree.unflatten(jax.tree.structure(state.residual), residuals)
        # Inside a wrapper's `cond`, the means need the same `shard_map` types as the gradients.
        merged = branches.match_types(merged, leaves)
        return tree.unflatten(merged), ErrorFeedbackState(next_step, residuals, memory)

    # The scope tells `measure_traffic` that the user asked for uncompressed gradients.
    is_dense = isinstance(rate, int | float) and rate == 1
    in_scope = jax.named_scope(notes.UNCOMPRESSED)(update) if is_dense else update
    return optax.GradientTransformationExtraArgs(init, in_scope)


def _average_with_feedback(
    compressor: Compressor,
    gradients: list[jax.Array],
    state: ErrorFeedbackState,
    *,
    rates: list[float],
    specs: list[jax.P],
    step: jax.Array,
    axis: str,
    beta: optax.ScalarOrSchedule,
    warmup_steps: int,
    compress: bool,
) -> tuple[list[jax.Array], list[jax.Array], optax.OptState]:
    """Averages the gradients that have residuals; returns the means, residuals and `memory`.

    `rates` and `specs` are each gradient's compression ratio and its sharding within a replica.
    Before `warmup_steps`, or without `compress`, the full gradients are sent, and the residuals and
    the compressor's state stay as they are.
    """

    def dense_step(gradients, residuals, memory):
        return reductions.divided_mean(gradients, axis), residuals, memory  # an all-reduce

    def warmup_step(*arguments):
        with notes.at_the_start():  # Tells `measure_traffic` that only early steps send this much.
            return dense_step(*arguments)

    def compressed_step(gradients, residuals, memory):
        """Returns the compressed means, the new residuals and the compressor's new state."""
        reduce = compressor.reduce
        is_stateless = not jax.tree.leaves(memory)
        if is_stateless:  # Then each device can compress its own shards.
            reduce = _sharded_arrays.shard_by_shard(reduce, specs)
        beta_t: Any = beta(step) if callable(beta) else beta

        def reduce_in_range(arrays):
            return _defer_overflow(reduce(arrays, rates, memory, step, axis), dtypes)

        return compress_with_feedback(reduce_in_range, gradients, residuals, beta_t)

    dtypes = [gradient.dtype for gradient in gradients]
    gradients = [gradient.astype(trees.wide_dtype(gradient)) for gradient in gradients]
    arguments = gradients, jax.tree.leaves(state.residual), state.memory
    if not compress or not gradients:
        return dense_step(*arguments)
    # `optax.inject_hyperparams` makes `warmup_steps` a traced array, which needs the `cond`.
    if isinstance(warmup_steps, int) and warmup_steps == 0:
        return compressed_step(*arguments)
    return jax.lax.cond(step < warmup_steps, warmup_step, compressed_step, *arguments)


def _defer_overflow(reduced: Reduced, dtypes: list[Any]) -> Reduced:
    """Leaves in the residual what a mean has beyond the range of its float16 gradient.

    A mean is the sum of many steps' gradients, so it may overflow though none of them does.
    """
    means, rests, memory = reduced
    means, rests, limit = list(means), list(rests), float(jnp.finfo(jnp.float16).max)
    for index, dtype in enumerate(dtypes):
        if dtype == jnp.float16:
            in_range = jnp.clip(means[index], -limit, limit)
            rests[index] += means[index] - in_range  # on every replica, and so in their mean
            means[index] = in_range
    return Reduced(means, rests, memory)


def _check_compressor_state(compressor: Compressor, state: ErrorFeedbackState) -> None:
    """Raises if a compressor keeps its per-array states in a tuple while arrays are frozen.

    The states of frozen arrays can be removed only from a list. A tuple counts as one state that
    all arrays share, such as (seed, count), and would not line up with the remaining arrays.
    """
    is_frozen = frozen.find(state.residual)  # one flag per compressed array
    memory: Any = state.memory
    may_be_per_array = type(memory) is tuple and len(memory) == len(is_frozen)
    if not may_be_per_array or not any(is_frozen):
        return
    # The lengths may agree by chance. A shared state keeps its length when there are no arrays.
    memory_without_arrays: Any = jax.eval_shape(lambda: compressor.init([], []))
    if len(memory_without_arrays) != len(memory):
        raise TypeError("a compressor with one state per array must keep a list, got a tuple.")


def _skip_frozen(
    update: Callable[..., tuple[optax.Updates, ErrorFeedbackState]],
    updates: optax.Updates,
    state: ErrorFeedbackState,
    params: optax.Params | None,
) -> tuple[optax.Updates, ErrorFeedbackState]:
    """Runs `update` on the trainable arrays; frozen arrays and their state pass through."""
    is_frozen = frozen.find(state.residual)  # one flag per compressed array
    # A compressor's state that is a list has one entry per compressed array; any other is shared.
    trainable_memory = state.memory
    if isinstance(state.memory, list):
        trainable_memory = frozen.select(is_frozen, state.memory)
    trainable_state = ErrorFeedbackState(state.step, frozen.hide(state.residual), trainable_memory)

    means, new_state = update(frozen.hide(updates), trainable_state, params)

    memory = new_state.memory
    if isinstance(state.memory, list) and isinstance(memory, list):
        memory = frozen.merge(is_frozen, memory, state.memory)
    residual = frozen.put_back(new_state.residual, state.residual)
    return frozen.put_back(means, updates), ErrorFeedbackState(new_state.step, residual, memory)


def as_stored(template: optax.OptState, stored: optax.OptState) -> optax.OptState:
    """Extends a restore template with a residual wherever the checkpoint has one.

    Release 0.1.0 also compressed small arrays, and orbax silently drops the arrays that a template
    lacks. `checkpoint.restore` calls this function for you.

    Args:
        template: any pytree that contains states of `error_feedback`.
        stored: the checkpoint's pytree, whose leaves need only a shape and a dtype. With orbax, use
            ``checkpointer.metadata(path).item_metadata.tree``.

    Example:
        >>> from gossamer.core.gradient_compression.error_feedback import as_stored
        >>> params = {"kernel": jnp.zeros((64, 32)), "bias": jnp.zeros(32)}
        >>> old, new = (gossamer.scalecom(8, dense=dense).init(params) for dense in (False, None))
        >>> as_stored(new, old).residual["bias"].shape
        (32,)
    """
    return _stored_residuals.add_residuals(template, stored, ErrorFeedbackState)


def traffic(
    compressor: Compressor,
    rate: Rate,
    params: Any,
    num_learners: int,
    *,
    dense: Mask = None,
) -> float:
    """Predicts the bytes that one replica sends in a compressed step, with ring all-reduces.

    Args:
        compressor: the compression method, such as `sparsification.clt_k`.
        rate: the compression ratio, as for `error_feedback`.
        params: the parameters of one replica, or their shapes.
        num_learners: the number of replicas.
        dense: a mask of the arrays that are sent uncompressed, in their own dtype. Defaults to the
            small arrays.

    Example:
        >>> from gossamer import power_sgd
        >>> from gossamer.core.gradient_compression.error_feedback import traffic
        >>> params = {"kernel": jnp.zeros((1000, 1000))}  # 4 MB
        >>> traffic(power_sgd(), 100, params, num_learners=2)
        40000.0
    """
    leaves = jax.tree.leaves(params)
    rates = resolve_rates(params, rate, dense)
    dense_bytes = sum(x.size * jnp.dtype(x.dtype).itemsize for x in uncompressed(leaves, rates))
    compressed_bytes = compressor.traffic(*compressed(leaves, rates), num_learners)
    return all_reduce_bytes(dense_bytes, num_learners) + compressed_bytes
