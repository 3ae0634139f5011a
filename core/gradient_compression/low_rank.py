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

from .. import trees
from ..accelerators import precise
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
    """Builds PowerSGD, the first transform of an optax chain: mean gradients of low rank.

    Put no momentum after it, since its residual is one. `sparse_adamw` and `sparse_sgd` see to
    that, with ``compressor=power_sgd()``.

    Args:
        rate: elements of a matrix for each element of its two factors; a number, a tree of them
            for the layers, or a function from the parameters to the tree.
        axis_name: the axis of learners; None for a single learner, where this is the identity.
        warmup_steps: number of first steps that are dense.
        dense: which arrays are not compressed; by default the small ones, see
            `error_feedback.error_feedback`.
        seed: of the random factors from which the power iteration starts.

    Returns:
        A transform of local gradients; its output is the same on all learners.

    Example:
        Two learners, simulated on one device. On a mesh, take `across_nodes` and `per_node`.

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
    """Builds PowerSGD as a compressor, for `sparse_adamw`, `sparse_sgd` and `error_feedback`.

    Those take the rate; the optax transform is `low_rank`. An array is read as the matrix [all
    other axes, last axis], and sent at the largest rank that reaches the rate, at least 1. Vectors
    are sent whole, and so are matrices that are no larger than their factors of rank 1.

    Args:
        seed: of the random factors Q from which the power iteration starts.

    Returns:
        A compressor. Its memory is the list of the factors Q, with None for arrays sent whole.

    Example:
        Two learners, simulated on one device. On a mesh, take `across_nodes` and `per_node`.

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
                "`power_sgd` is a compressor, not an optax transform, and its argument is a seed. "
                "For a rate of 100, chain `gossamer.low_rank(100)`."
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
