"""Compressed mean gradients with error feedback, as the first transform of an optax chain.

Learner i sends a compressed part c_i of its gradient plus what it did not send before; all learners
get the same mean; the rest stays in the residual m_i, through a low-pass filter:

    u_i = m_i + g_i,    mean = (1/n) sum_i c_i,    m_i <- (1 - beta) m_i + beta (u_i - c_i).

beta = 1 is classic error feedback, where nothing is lost: the sum of all means plus the mean
residual is the sum of all mean gradients.  A smaller beta keeps (1 - beta) of the residual of what
was sent and lets beta of each new gradient in, which calms residuals at large learning rates.
The optimizer comes after it and sees the mean; it should have no momentum, see `optimizers`.  A
gradient that is not finite counts as zero, so that it enters no residual.

How c_i is chosen and summed is the compressor's matter: see `sparsification` for the indices of
ScaleCom and its relatives, `low_rank` and `sign` for others.  Residuals take the memory of the
gradients, in float32 or better; they are state, hence part of every checkpoint.

References:
    C.-Y. Chen et al., "ScaleCom", 2020, arXiv:2104.11125.
    F. Seide et al., "1-Bit Stochastic Gradient Descent and its Application to Data-Parallel
        Distributed Training of Speech DNNs", 2014, Interspeech (error feedback).
"""

import functools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.core import Tracer

from .. import trees
from ..replicas import (
    collectives,
    frozen,
    non_finite,
    reductions,
    savings,
    shards,
    surroundings,
    unmapped,
)
from ..wire import notes
from ..wire.volume import all_reduce_bytes

Rate = float | Any | Callable[[Any], Any]

SMALL = 1000  # elements, below which an array stays dense by default
_PACKED = 2**16  # elements, up to which each device of a learner may hold a whole array
_LARGEST_PIECE = 2**31 - 1  # elements, whose positions int32 can hold
_TOLERATED = 2  # times the bytes of its rate that an array may take, as indices add to them
_NO_SAVING = 0.9  # share of the dense bytes above which compressing is not worth its errors


class Reduced(NamedTuple):
    """What a compressor gives for the arrays u of one learner."""

    mean: list[jax.Array]  # means of the sent parts, the same on all learners; shapes of u
    rest: list[jax.Array]  # what the learner did not send, u - c; shapes of u
    memory: Any  # the compressor's own state


class Compressor(NamedTuple):
    """A way to compress and sum; `arrays` are one learner's, each with a rate above 1."""

    init: Callable[[list[Any], list[float]], Any]
    """(arrays, rates) -> memory"""
    reduce: Callable[[list[jax.Array], list[float], Any, jax.Array, str], Reduced]
    """(arrays, rates, memory, step, axis_name) -> Reduced"""
    traffic: Callable[[list[Any], list[float], int], float]
    """(arrays, rates, num_learners) -> bytes that a learner sends in a step, see `traffic`"""


class ErrorFeedbackState(NamedTuple):
    """State of `error_feedback`."""

    step: jax.Array  # [] int32: number of updates so far; ScaleCom's leader is step mod n
    residual: Any  # m, shapes of the parameters, float32 or better; MaskedNode where dense
    memory: Any  # of the compressor


def error_feedback(
    compressor: Compressor,
    rate: Rate,
    *,
    beta: optax.ScalarOrSchedule = 1.0,
    axis_name: str | None = "learner",
    dense: Any = None,
    warmup_steps: int = 0,
    specs: Any = None,
) -> optax.GradientTransformationExtraArgs:
    """Replaces a learner's gradient by the mean of all learners' compressed gradients.

    The first steps may be dense: a mean of all gradients, which leaves residuals at zero.  With
    `warmup_steps` the program holds both kinds of steps and a branch.  To be rid of it, compile two
    steps and pass ``compress=False`` to the update of the first, see `training.staged`.

    Args:
        compressor: what is sent, for instance `sparsification.clt_k`.
        rate: elements for each element sent, at least 1: a number, a tree of them that is a prefix
            of the parameters', or a function from the parameters to such a tree.  1 is dense.
        beta: the filter, in (0, 1], or a schedule of it.
        axis_name: the axis of learners; None for a single learner, where this is the identity.
        dense: which arrays are not compressed: a tree of booleans that is a prefix of the
            parameters', or a function from the parameters to it, as for ``optax.masked``; False
            compresses all.  By default those of fewer than `SMALL` elements, such as biases and
            norms, if the model has larger ones and `rate` is one number for all; a restored state
            that has residuals of those keeps them, see `as_stored`.
        warmup_steps: number of first steps that are dense.
        specs: tree of ``jax.P`` like the parameters', where a learner's arrays are sharded over
            several devices, each of which compresses its shard.  By default it is inferred.

    Returns:
        A transform of local gradients that keeps their dtype.  Its ``update`` takes
        ``compress=False`` for a dense step; then `warmup_steps` does not matter.

    Example:
        >>> from gossamer.core.gradient_compression.error_feedback import error_feedback
        >>> optimizer = optax.chain(error_feedback(gossamer.power_sgd(), 64), optax.sgd(0.1))
    """
    # What is no number changes by step: schedules, and what `optax.inject_hyperparams` gives.
    has_dense_steps = not isinstance(warmup_steps, int) or warmup_steps != 0
    if isinstance(beta, int | float) and not 0.0 < beta <= 1.0:
        raise ValueError(f"`beta` must be above 0 and at most 1, got {beta}.")
    if isinstance(warmup_steps, int) and warmup_steps < 0:
        raise ValueError(f"`warmup_steps` must be at least 0, got {warmup_steps}.")

    def init(params):
        leaves, tree = jax.tree.flatten(params)
        rates = resolve_rates(params, rate, dense)
        residual = [
            optax.MaskedNode() if r == 1 else jnp.zeros_like(x, _wide(x))
            for x, r in zip(leaves, rates, strict=True)
        ]
        memory = compressor.init(*_compressed(leaves, rates))
        if trees.is_placeholder(params) and isinstance(memory, list):
            memory = 0  # a leaf, which matches a list of any length
        return ErrorFeedbackState(jnp.zeros([], jnp.int32), tree.unflatten(residual), memory)

    def update(updates, state, params=None, *, compress=True, known_specs=None, **extra_args):
        del extra_args
        if any(frozen.find(updates)):
            options = {"compress": compress, "known_specs": known_specs}
            return _without_frozen(functools.partial(update, **options), updates, state, params)
        next_step = jnp.asarray(optax.safe_increment(state.step))
        if axis_name is None:
            surroundings.warn_if_averaged(updates)
            return updates, state._replace(step=next_step)
        axis = surroundings.resolve(axis_name)
        unmapped.check_own(updates if params is None else params, axis)
        unmapped.check(axis, state, own_state=state.residual)
        leaves, tree = jax.tree.flatten(non_finite.leave_out_bad(updates))
        rates = resolve_rates(updates, rate, _dense_in(state) if dense is None else dense)
        gradients, kept_rates = _compressed(leaves, rates)
        gradients = [g.astype(_wide(g)) for g in gradients]
        step = collectives.share_step(state.step, axis)
        if specs is None:
            leaf_specs = shards.find_specs(updates, known_specs or {}, axis)
        else:
            leaf_specs = jax.tree.leaves(jax.tree.broadcast(specs, updates))
        if not surroundings.are_simulated(axis):
            notes.note(*_find_misses(updates, rates, compressor, jax.lax.axis_size(axis)))
            savings.note_gradients(updates, axis)
            _check_saving(updates, rates, compressor, axis)

        def plain(gradients, residual, memory):
            return reductions.divided_mean(gradients, axis), residual, memory

        def warm_up(*arguments):
            with notes.at_the_start():
                return plain(*arguments)

        def sparse(gradients, residual, memory):
            sums = optax.tree.add(residual, gradients)
            reduce = compressor.reduce
            if not jax.tree.leaves(memory):
                reduce = _on_own_parts(_in_pieces(reduce), _compressed(leaf_specs, rates)[0])
            reduced = reduce(sums, kept_rates, memory, step, axis)
            if isinstance(beta, int | float) and beta == 1.0:
                return reduced.mean, reduced.rest, reduced.memory
            share = beta(step) if callable(beta) else beta
            residual = [
                (1.0 - share) * m + share * r for m, r in zip(residual, reduced.rest, strict=True)
            ]
            return reduced.mean, residual, reduced.memory

        arguments = gradients, jax.tree.leaves(state.residual), state.memory
        if not compress or not gradients:
            means, residual, memory = plain(*arguments)
        elif has_dense_steps:
            means, residual, memory = jax.lax.cond(step < warmup_steps, warm_up, sparse, *arguments)
        else:
            means, residual, memory = sparse(*arguments)
        rest = _mean_of_whole(_whole(leaves, rates), _whole(leaf_specs, rates), axis)
        sources = iter(rest), iter(means)
        averaged = [
            next(sources[r > 1]).astype(x.dtype) for x, r in zip(leaves, rates, strict=True)
        ]
        residual = jax.tree.unflatten(jax.tree.structure(state.residual), residual)
        return tree.unflatten(averaged), ErrorFeedbackState(next_step, residual, memory)

    def uncompressed_update(*arguments, **keywords):
        with jax.named_scope(notes.UNCOMPRESSED):
            return update(*arguments, **keywords)

    is_dense = isinstance(rate, int | float) and rate == 1
    return optax.GradientTransformationExtraArgs(init, uncompressed_update if is_dense else update)


def _without_frozen(
    update: Callable[..., Any], updates: Any, state: ErrorFeedbackState, params: Any
) -> tuple[Any, ErrorFeedbackState]:
    """Runs an update for the arrays that train. Frozen ones pass through, with their state."""
    is_frozen = frozen.find(state.residual)
    has_memory_per_array = isinstance(state.memory, list)
    memory = frozen.select(is_frozen, state.memory) if has_memory_per_array else state.memory
    of_trained = ErrorFeedbackState(state.step, frozen.hide(state.residual), memory)
    means, (step, residual, memory) = update(frozen.hide(updates), of_trained, params)
    if has_memory_per_array:
        memory = frozen.merge(is_frozen, memory, state.memory)
    residual = frozen.put_back(residual, state.residual)
    return frozen.put_back(means, updates), ErrorFeedbackState(step, residual, memory)


def as_stored(template: Any, stored: Any) -> Any:
    """A template to restore into, with a residual wherever a checkpoint has one.

    Release 0.1.0 compressed small arrays too, and orbax drops in silence what a template lacks.
    `checkpoint.restore` calls this itself.

    Args:
        template: any tree with states of `error_feedback` in it.
        stored: the tree of the checkpoint, of anything with shape and dtype; of orbax
            ``checkpointer.metadata(path).item_metadata.tree``.

    Example:
        >>> from gossamer.core.gradient_compression.error_feedback import as_stored
        >>> params = {"kernel": jnp.zeros((64, 32)), "bias": jnp.zeros(32)}
        >>> old, new = (gossamer.scalecom(8, dense=dense).init(params) for dense in (False, None))
        >>> as_stored(new, old).residual["bias"].shape
        (32,)
    """
    stored_leaves = {_name(path): leaf for path, leaf in jax.tree.leaves_with_path(stored)}

    def widen(start: Any, state: Any) -> Any:
        if not isinstance(state, ErrorFeedbackState):
            return state

        def like(path: Any, leaf: Any) -> Any:
            stored_leaf = stored_leaves.get(_name((*start, *path)))
            if stored_leaf is None:
                return leaf
            zeros = jnp.zeros(stored_leaf.shape, stored_leaf.dtype)
            is_placed = getattr(state.step, "committed", False)  # its axis is that of the learners
            return jax.device_put(zeros, state.step.sharding) if is_placed else zeros

        def if_masked(path: Any, leaf: Any) -> Any:
            return like(("residual", *path), leaf) if _is_masked(leaf) else leaf

        residual = jax.tree.map_with_path(if_masked, state.residual, is_leaf=_is_masked)
        number, memory = len(jax.tree.leaves(residual)), state.memory
        if isinstance(memory, list) and len(memory) < number:  # something for each array, or None
            memory = [like(("memory", place), None) for place in range(number)]
        return state._replace(residual=residual, memory=memory)

    return jax.tree.map_with_path(
        widen, template, is_leaf=lambda node: isinstance(node, ErrorFeedbackState)
    )


def resolve_rates(tree: Any, rate: Rate, dense: Any = None) -> list[float]:
    """The compression rate of each leaf of a tree, from `rate` and `dense`; 1 for dense leaves."""
    rate = _for_tree(rate, tree)
    if any(isinstance(r, Tracer) for r in jax.tree.leaves(rate)):
        raise TypeError(
            "the compression ratio `rate` determines the shapes of the communicated arrays, so it "
            "must be a static number, got a tracer. Use "
            '`optax.inject_hyperparams(..., static_args=("rate",))`. To change the ratio during '
            "training, rebuild the optimizer. Another rate goes on from the same state, so you do "
            "not need to call `init` again."
        )
    rates = [float(r) for r in jax.tree.leaves(jax.tree.broadcast(rate, tree))]
    for r in rates:
        if not 1.0 <= r < math.inf:
            raise ValueError(
                f"the compression ratio `rate` must be at least 1 and finite, got {r}. For "
                "example, 100 means 100x compression, and 1 disables compression."
            )
    # By default small arrays stay dense, unless nothing would be left to compress, or `rate` is a
    # tree that already tells the arrays apart.
    if dense is None:
        small = [math.prod(jnp.shape(x)) < SMALL for x in jax.tree.leaves(tree)]
        if all(small) or not jax.tree_util.all_leaves([rate]):
            return rates
        dense = jax.tree.structure(tree).unflatten(small)
    dense = jax.tree.leaves(jax.tree.broadcast(_for_tree(dense, tree), tree))
    return [1.0 if is_dense else r for r, is_dense in zip(rates, dense, strict=True)]


def traffic(
    compressor: Compressor, rate: Rate, params: Any, num_learners: int, *, dense: Any = None
) -> float:
    """Bytes that one learner sends in a compressed step, with all-reduces around a ring.

    Args:
        compressor: what is sent, such as `sparsification.clt_k`.
        rate: elements for each element sent, as for `error_feedback`.
        params: the parameters of one learner, or their shapes.
        num_learners: number of learners n.
        dense: which arrays are sent whole, in their own dtype; by default the small ones.

    Example:
        >>> from gossamer import power_sgd
        >>> from gossamer.core.gradient_compression.error_feedback import traffic
        >>> params = {"kernel": jnp.zeros((1000, 1000))}  # 4 MB
        >>> traffic(power_sgd(), 100, params, num_learners=2)
        40000.0
    """
    leaves = jax.tree.leaves(params)
    rates = resolve_rates(params, rate, dense)
    rest = sum(x.size * jnp.dtype(x.dtype).itemsize for x in _whole(leaves, rates))
    sent = compressor.traffic(*_compressed(leaves, rates), num_learners)
    return all_reduce_bytes(rest, num_learners) + sent


def _for_tree(option: Any, tree: Any) -> Any:
    """An option that may be a function of the parameters. A tree like a module is callable too."""
    is_function = callable(option) and all(map(callable, jax.tree.leaves(option)))
    return option(tree) if is_function else option


def _name(path: Any) -> str:
    return jax.tree_util.keystr(path, simple=True, separator=".")


def _is_masked(node: Any) -> bool:
    return isinstance(node, optax.MaskedNode)


def _dense_in(state: ErrorFeedbackState) -> Any:
    """Which arrays have no residual."""
    return jax.tree.map(_is_masked, state.residual, is_leaf=_is_masked)


def _compressed(leaves: list[Any], rates: list[float]) -> tuple[list[Any], list[float]]:
    """The arrays whose rate is above 1, and their rates."""
    kept = [(x, r) for x, r in zip(leaves, rates, strict=True) if r > 1]
    return [x for x, _ in kept], [r for _, r in kept]


def _whole(leaves: list[Any], rates: list[float]) -> list[Any]:
    """The arrays that are not compressed."""
    return [x for x, r in zip(leaves, rates, strict=True) if r == 1]


def _check_saving(updates: Any, rates: list[float], compressor: Compressor, axis_name: str) -> None:
    """Tells a program whose compressed step sends about as much as a dense one."""
    leaves = jax.tree.leaves(updates)
    whole = savings.dense_bytes(_whole(leaves, rates), axis_name)
    compressed = compressor.traffic(*_compressed(leaves, rates), jax.lax.axis_size(axis_name))
    if whole + compressed < _NO_SAVING * savings.dense_bytes(leaves, axis_name):
        return
    if whole > compressed:
        cause = (
            "most of the traffic comes from arrays that are sent uncompressed. Check which arrays "
            "the `rate` and `dense` arguments exclude from compression"
        )
    else:
        cause = (
            "the compressed messages are hardly smaller than the full gradients. Increase the "
            "compression ratio `rate`, or use a different compressor"
        )
    savings.note_cause(cause, leaves, axis_name, warns=any(rate > 1 for rate in rates))


def _find_misses(
    updates: Any, rates: list[float], compressor: Compressor, num_learners: int
) -> Iterator[notes.Miss]:
    """The arrays that are sent whole, or in far more bytes than their rate promises."""
    for (name, x), rate in zip(trees.named_leaves(updates), rates, strict=True):
        if rate == 1:
            sent = all_reduce_bytes(x.size * x.dtype.itemsize, num_learners)
            yield notes.Miss(name, sent, "sent whole")
            continue
        dense = all_reduce_bytes(x.size * jnp.dtype(_wide(x)).itemsize, num_learners)
        sent = compressor.traffic([x], [rate], num_learners)
        if sent > _TOLERATED * dense / rate:
            yield notes.Miss(name, sent, f"reaches a rate of {dense / sent:.0f}, not {rate:g}")


def _mean_of_whole(arrays: list[jax.Array], specs: list[jax.P], axis_name: str) -> list[jax.Array]:
    """The means of uncompressed arrays, small ones in one message; large ones stay sharded."""
    mean = functools.partial(reductions.packed_mean, axis_name=axis_name)
    are_small = all(x.size < _PACKED for x in arrays)
    if are_small or not shards.inner_axes(axis_name):
        return mean(arrays)
    if surroundings.are_nodes():  # whose large arrays are divided already
        return reductions.divided_mean(arrays, axis_name)
    return shards.on_shards(mean, (specs,), specs)(arrays)


def _on_own_parts(reduce: Callable[..., Reduced], specs: list[jax.P]) -> Callable[..., Reduced]:
    """A `Compressor.reduce` without memory that each device runs for its part of the arrays."""
    are_sharded = any(axis for spec in specs for axis in spec)
    if not are_sharded or jax.sharding.get_abstract_mesh().empty:
        return reduce

    def call(arrays, rates, memory, step, axis_name):
        def on_parts(arrays, step):
            return reduce(arrays, rates, memory, step, axis_name)[:2]

        mean, rest = shards.on_shards(on_parts, (specs, jax.P()), (specs, specs))(arrays, step)
        return Reduced(mean, rest, memory)

    return call


def _in_pieces(reduce: Callable[..., Reduced]) -> Callable[..., Reduced]:
    """Lets a `Compressor.reduce` without memory treat a huge array as several vectors."""

    def cut(array: jax.Array) -> list[jax.Array]:
        num_pieces = -(-array.size // _LARGEST_PIECE)
        return jnp.array_split(array.ravel(), num_pieces) if num_pieces > 1 else [array]

    def call(arrays: list[jax.Array], rates: list[float], *others: Any) -> Reduced:
        groups = list(map(cut, arrays))
        pieces, structure = jax.tree.flatten(groups)
        piece_rates = [rate for rate, group in zip(rates, groups, strict=True) for _ in group]
        reduced = reduce(pieces, piece_rates, *others)

        def join(results: list[jax.Array]) -> list[jax.Array]:
            pairs = zip(structure.unflatten(results), arrays, strict=True)
            return [
                jnp.concatenate(x).reshape(array.shape) if x[1:] else x[0] for x, array in pairs
            ]

        return Reduced(join(reduced.mean), join(reduced.rest), reduced.memory)

    return call


def _wide(x: Any) -> Any:
    return jnp.promote_types(jnp.result_type(x), jnp.float32)
