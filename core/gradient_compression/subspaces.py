"""Directions of low rank from one message of four bits: what `low_rank_adamw` exchanges.

All learners share two orthonormal bases for a matrix, P [rows, r] and Q [columns, r]. Learner i has
M_i, its gradient plus its residual, and sends what lies in these subspaces:

    Y_i = M_i^T P,    X_i = (M_i - P Y_i^T) Q,    residual = M_i - P Y_i^T - X_i Q^T.

The means X and Y give the next bases P' = qr(X) and Q' = qr(Y). That is a step of power iteration,
so the bases turn towards the largest parts that wait in the residuals. Unlike PowerSGD's two sums,
X and Y do not wait for each other, and travel as one message.

The mean gradient that has arrived is P Y^T + X Q^T. The weights move along

    P Q'^T + P' Q^T,

which has its row and column spaces, with all singular values near 1, as Muon's update has. The few
large directions of a gradient then no longer drown the others, which makes up for the low rank.

References:
    T. Vogels et al., "PowerSGD", 2019, arXiv:1905.13727.
    K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024.
    K. Ahn et al., "Dion: Distributed Orthonormalized Updates", 2025, arXiv:2504.05295.
"""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ..jax_tools import global_arrays
from ..replicas import shards
from ..wire.ring import all_reduce_bytes
from . import four_bits, orthonormal
from .error_feedback import SMALL, Compressor, Reduced

# Elements of two bases that NumPy orthonormalizes in far less time than their shape would compile.
_FEW = 2**16


class Factors(NamedTuple):
    """One thin matrix for each side of a weight matrix."""

    left: jax.Array  # [rows, rank]: P or X
    right: jax.Array  # [columns, rank]: Q or Y


def is_matrix(shape: tuple[int, ...]) -> bool:
    """Tells whether an array is sent as factors; vectors and small ones go whole, in four bits."""
    return math.prod(shape) >= SMALL and min(as_matrix(shape)) > 1


def as_matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    """Returns the rows and columns of an array, parted where the factors are smallest.

    Example:
        >>> from gossamer.core.gradient_compression.subspaces import as_matrix
        >>> as_matrix((512, 8, 64)), as_matrix((8, 64, 512))  # attention's heads stay together
        ((512, 512), (512, 512))
    """
    row_shape, column_shape = _part(shape)
    return math.prod(row_shape), math.prod(column_shape)


def _part(shape: tuple[int, ...]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Returns the dimensions that make up the rows of `as_matrix`, and those of its columns."""
    splits = [(shape[:i], shape[i:]) for i in range(len(shape) + 1)]
    return min(splits, key=lambda sides: sum(map(math.prod, sides)))


def choose_rank(shape: tuple[int, ...], rate: float) -> int:
    """Chooses the largest rank whose factors take 1 / `rate` of float32's bytes; at least 1."""
    rows, columns = as_matrix(shape)
    bytes_of_one_rank = (rows + columns) * four_bits.BLOCK_BYTES / four_bits.BLOCK
    rank = int(4 * rows * columns / rate / bytes_of_one_rank)  # float32 has 4 bytes
    return min(max(rank, 1), rows, columns)


def orthonormal_directions() -> Compressor:
    """Builds the compressor that gives a matrix its direction, and other arrays their mean."""

    def init(arrays: list[Any], rates: list[float]) -> list[Factors | None]:
        def draw(number: int, array: Any, rate: float) -> Factors | None:
            if not is_matrix(array.shape):
                return None
            sides, rank = as_matrix(array.shape), choose_rank(array.shape, rate)
            return _draw_bases(number, sides, rank, jnp.promote_types(array.dtype, jnp.float32))

        return list(map(draw, range(len(arrays)), arrays, rates))

    def reduce(
        arrays: list[jax.Array], rates: list[float], memory: Any, step: jax.Array, axis_name: str
    ) -> Reduced:
        del rates, step
        return exchange(arrays, memory, axis_name)

    # `across_nodes` traces an update several times, to find out what the nodes share.
    @functools.partial(jax.jit, static_argnames="axis_name")
    def exchange(arrays: list[jax.Array], memory: Any, axis_name: str) -> Reduced:
        parts = [
            x if bases is None else _project(x, bases)
            for x, bases in zip(arrays, memory, strict=True)
        ]
        # Transposed, the elements of a block belong to one direction, and so are of one size.
        leaves, structure = jax.tree.flatten(parts)
        means, sent = (
            structure.unflatten([x.T for x in result])
            for result in four_bits.mean([x.T for x in leaves], axis_name)
        )

        # One step of power iteration, for all matrices together.
        factors = [factor for mean in means if isinstance(mean, Factors) for factor in mean]
        found = iter(orthonormal.find_bases(factors, axis_name))

        directions, rests, new_memory = [], [], []
        for array, bases, mean, own in zip(arrays, memory, means, sent, strict=True):
            if bases is None:
                direction, rest, new_bases = mean, array - own, None
            else:
                left, right = next(found), next(found)
                direction, rest = _advance(array, bases, (left, right), own)
                new_bases = Factors(left.columns, right.columns)
            directions.append(direction)
            rests.append(rest)
            new_memory.append(new_bases)
        return Reduced(directions, rests, new_memory)

    def traffic(arrays: list[Any], rates: list[float], num_learners: int) -> float:
        sizes = []
        for array, rate in zip(arrays, rates, strict=True):
            if is_matrix(array.shape):
                sizes += [side * choose_rank(array.shape, rate) for side in as_matrix(array.shape)]
            else:
                sizes.append(array.size)
        return all_reduce_bytes(sum(map(four_bits.num_bytes, sizes)), num_learners)

    return Compressor(init, reduce, traffic)


def _draw_bases(seed: int, sides: tuple[int, int], rank: int, dtype: Any) -> Factors:
    """Draws random orthonormal bases, the same on all learners."""
    size = sum(sides) * rank
    # A longer draw begins with the same numbers, so all small shapes share one compiled program.
    drawn = _draw_normal(seed, max(size, _FEW), dtype)
    if size > _FEW or isinstance(drawn, Tracer):
        return _to_bases(drawn, sides, rank)
    parts = np.split(np.asarray(drawn)[:size].reshape(-1, rank), [sides[0]])
    bases = [np.linalg.qr(part)[0] for part in parts]
    if drawn.committed:  # to the mesh of `jax.set_mesh`
        return Factors(*(global_arrays.put(x, drawn.sharding) for x in bases))
    return Factors(*jax.device_put(bases))


@functools.partial(jax.jit, static_argnames=("size", "dtype"))
def _draw_normal(seed: int, size: int, dtype: Any) -> jax.Array:
    return jax.random.normal(jax.random.key(seed), (size,), dtype)


@functools.partial(jax.jit, static_argnames=("sides", "rank"))
def _to_bases(drawn: jax.Array, sides: tuple[int, int], rank: int) -> Factors:
    parts = jnp.split(drawn[: sum(sides) * rank].reshape(-1, rank), [sides[0]])
    return Factors(*(jnp.linalg.qr(part)[0] for part in parts))


@jax.jit  # traced once for a shape
def _project(array: jax.Array, bases: Factors) -> Factors:
    """Computes the factors X and Y of one learner."""
    row_shape, column_shape = _part(array.shape)
    rank, row_axes = bases.left.shape[1], list(range(len(row_shape)))
    # The thin bases take the array's dimensions. Reshaping the array would undo its sharding.
    right = jnp.tensordot(array, bases.left.reshape(*row_shape, rank), (row_axes, row_axes))
    right = shards.on_every_device(right).reshape(-1, rank)  # Y = M^T P, [columns, rank]
    left = jnp.tensordot(array, bases.right.reshape(*column_shape, rank), len(column_shape))
    # X = (M - P Y^T) Q, [rows, rank], without forming the difference, which is as large as M.
    left = shards.on_every_device(left).reshape(-1, rank) - bases.left @ (right.T @ bases.right)
    return Factors(left, right)


@jax.jit
def _advance(
    array: jax.Array, bases: Factors, new_bases: tuple[orthonormal.Basis, ...], own: Factors
) -> tuple[jax.Array, jax.Array]:
    """Returns the direction and the residual of a matrix."""

    def expand(factors: Factors) -> jax.Array:
        """Computes P Y^T + X Q^T as one product."""
        left = jnp.concatenate([bases.left, factors.left], axis=1)  # [rows, 2 rank]
        right = jnp.concatenate([factors.right, bases.right], axis=1)  # [columns, 2 rank]
        row_shape, column_shape = _part(array.shape)
        left, right = left.reshape(*row_shape, -1), right.reshape(*column_shape, -1)
        return jnp.tensordot(left, right, ([-1], [-1]))

    # The signs of a basis are arbitrary. A zero, as of a frozen weight, leaves no direction.
    directions = Factors(*(basis.columns * basis.signs[None] for basis in new_bases))
    return expand(directions), array - expand(own)
