"""PowerSGD: mean gradients as matrices of low rank, found by one step of power iteration.

The mean over the learners of M [rows, columns] is approximated by P Q^T of rank r, with Q of the
step before as a start:

    P = orthonormalize(mean of M Q),    Q = mean of M^T P,    mean = P Q^T.

Two all-reduces of r (rows + columns) elements.  All learners subtract the same P Q^T from their
residuals.

References:
    T. Vogels, S. P. Karimireddy, M. Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression for
        Distributed Optimization", 2019, arXiv:1905.13727.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import trees
from ..jax_tools.accelerators import precise
from ..replicas import buckets, reductions, shards
from .error_feedback import Compressor, Rate, Reduced, all_reduce_bytes, error_feedback

_TINY = 1e-20


def low_rank(
    rate: Rate,
    *,
    axis_name: str | None = "learner",
    warmup_steps: int = 0,
    dense: Any = None,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    """Builds the PowerSGD transform, which averages gradients using low-rank compression.

    `low_rank` returns an optax transform, which goes first in an ``optax.chain``. In contrast,
    `power_sgd` returns the same algorithm as a compressor, which you pass to an optimizer as its
    `compressor` argument.

    Do not chain momentum after this transform, because its error-feedback residual already acts as
    momentum. `sparse_adamw` and `sparse_sgd` with ``compressor=power_sgd()`` handle this for you.

    Args:
        rate: the compression ratio: the number of elements in a matrix divided by the number in its
            two factors. Pass a number, a pytree of per-layer ratios, or a function that returns
            such a pytree given the parameters.
        axis_name: the name of the data-parallel axis, or None for a single replica, in which case
            gradients pass through unchanged.
        warmup_steps: the number of initial steps that send uncompressed gradients.
        dense: a mask of the parameters whose gradients are sent uncompressed. Defaults to small
            arrays; see `error_feedback.error_feedback`.
        seed: the random seed for the initial factors of the power iteration.

    Returns:
        A transform that replaces each replica's local gradients with the compressed mean gradient,
        which is identical on all replicas.

    Example:
        This example trains two replicas with `parallelize`, which can simulate them on one device.
        With ``jax.jit`` and a device mesh, use `across_nodes` and `per_node` instead.

        >>> optimizer = optax.chain(gossamer.low_rank(8), optax.sgd(0.5))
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
        T. Vogels, S. P. Karimireddy, M. Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression
            for Distributed Optimization", 2019, arXiv:1905.13727.
    """
    return error_feedback(
        power_sgd(seed), rate, axis_name=axis_name, dense=dense, warmup_steps=warmup_steps
    )


def power_sgd(seed: int = 0) -> Compressor:
    """Builds the PowerSGD compressor for `sparse_adamw`, `sparse_sgd` and `error_feedback`.

    A compressor is not an optax transform. Pass it as the `compressor` argument of one of these
    functions, and set the compression ratio with that function's `rate`. To use PowerSGD directly
    in an ``optax.chain``, call `low_rank` instead.

    Each gradient array is treated as a matrix by flattening all axes except the last. It is sent at
    the largest rank that achieves the compression ratio, with a minimum rank of 1. Vectors are sent
    uncompressed, as are matrices that are no larger than their rank-1 factors.

    Args:
        seed: the random seed for the initial factors Q of the power iteration.

    Returns:
        A `Compressor`. Its state is a list with the right-hand factor Q of each compressed array,
        and None for each uncompressed array.

    Example:
        This example trains two replicas with `parallelize`, which can simulate them on one device.
        With ``jax.jit`` and a device mesh, use `across_nodes` and `per_node` instead.

        >>> optimizer = gossamer.sparse_adamw(1e-2, rate=8, compressor=gossamer.power_sgd())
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
        T. Vogels, S. P. Karimireddy, M. Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression
            for Distributed Optimization", 2019, arXiv:1905.13727.
    """

    def init(arrays, rates=None):
        if rates is None:  # optax calls `init(params)`
            raise TypeError(
                "`power_sgd` returns a compressor, not an optax transform, and its argument is a "
                "seed, not a compression ratio. For PowerSGD with 100x compression in an "
                "`optax.chain`, use `gossamer.low_rank(100)`."
            )
        key = jax.random.key(seed)
        ranks = [choose_rank(x.shape, rate) for x, rate in zip(arrays, rates, strict=True)]

        def draw(i, x, rank):
            dtype = jnp.promote_types(x.dtype, jnp.float32)
            return jax.random.normal(jax.random.fold_in(key, i), (x.shape[-1], rank), dtype)

        numbered = enumerate(zip(arrays, ranks, strict=True))
        return [draw(i, x, rank) if rank else None for i, (x, rank) in numbered]

    def reduce(arrays, rates, memory, step, axis_name):
        del rates, step
        matrices = [None if q is None else x for x, q in zip(arrays, memory, strict=True)]
        trees.refuse_complex(matrices, "PowerSGD")
        # None is no leaf: these trees hold compressed matrices only.
        p = reductions.packed_mean(jax.tree.map(_left_factor, matrices, memory), axis_name)
        p = _orthonormalize_by_shape(p)
        whole = [x if q is None else None for x, q in zip(arrays, memory, strict=True)]
        q, whole_mean = reductions.packed_mean(
            (jax.tree.map(_right_factor, matrices, p), whole), axis_name
        )
        mean = [
            w if p is None else jnp.tensordot(p.reshape(*x.shape[:-1], -1), q.T, 1)
            for x, p, q, w in zip(arrays, p, q, whole_mean, strict=True)
        ]
        rest = [
            jnp.zeros_like(x) if q is None else x - m
            for x, q, m in zip(arrays, memory, mean, strict=True)
        ]
        # A column of zeros, as LoRA's first gradient leaves, would remain one for good.
        q = jax.tree.map(lambda q, old: jnp.where(q.any(0, keepdims=True), q, old), q, memory)
        return Reduced(mean, rest, q)

    def traffic(arrays, rates, num_learners):
        elements = 0
        for x, r in zip(arrays, rates, strict=True):
            rank = choose_rank(x.shape, r)
            elements += rank * (x.size // x.shape[-1] + x.shape[-1]) if rank else x.size
        return all_reduce_bytes(4 * elements, num_learners)

    return Compressor(init, reduce, traffic)


def choose_rank(shape: tuple[int, ...], rate: float) -> int:
    """The largest rank whose two factors are `rate` times smaller than the matrix, at least 1.

    Returns:
        The rank; 0 for arrays that have no smaller factors.
    """
    if len(shape) < 2:
        return 0
    rows, columns = math.prod(shape[:-1]), shape[-1]
    if rows * columns <= rows + columns:
        return 0
    return max(1, int(rows * columns / (rate * (rows + columns))))


def _left_factor(array: jax.Array, q: jax.Array) -> jax.Array:
    """M Q, [rows, rank]. Only factors are reshaped, since that would undo the array's sharding."""
    return shards.on_every_device(jnp.tensordot(array, q, 1)).reshape(-1, q.shape[1])


def _right_factor(array: jax.Array, p: jax.Array) -> jax.Array:
    """M^T P, [columns, rank]."""
    row_axes = list(range(array.ndim - 1))
    return jnp.tensordot(array, p.reshape(*array.shape[:-1], -1), (row_axes, row_axes))


def _orthonormalize_by_shape(factors: list[jax.Array | None]) -> list[jax.Array | None]:
    """`orthonormalize` of each factor; those of one shape share a loop, which is compiled once."""
    places: dict[Any, list[int]] = {}
    for place, factor in enumerate(factors):
        if factor is not None:
            places.setdefault((factor.shape, factor.dtype), []).append(place)
    results = list(factors)
    for alike in places.values():
        stack = jax.vmap(orthonormalize)(jnp.stack([jnp.asarray(factors[i]) for i in alike]))
        unstacked = buckets.split(stack.ravel(), [stack.shape[1:]] * len(alike))
        for place, factor in zip(alike, unstacked, strict=True):
            results[place] = factor
    return results


@precise
def orthonormalize(matrix: jax.Array) -> jax.Array:
    """Orthonormal columns [rows, rank] with the span of those given, by Gram and Schmidt.

    Each column loses its components along those before it twice, which keeps them orthogonal to
    rounding; columns of zeros remain zeros.
    """
    rank = matrix.shape[1]

    def body(i, columns):
        column = columns[:, i]
        for _ in range(2):
            along = jnp.where(jnp.arange(rank) < i, columns.T @ column, 0.0)
            column = column - columns @ along
        column = column / (jnp.linalg.norm(column) + _TINY)
        return columns.at[:, i].set(column)

    return jax.lax.fori_loop(0, rank, body, matrix)
