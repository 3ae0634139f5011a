"""Orthonormal bases for many thin matrices at once: the Q of their QR decompositions.

Matrices of one shape form a stack, and so do small ones of any shape, padded with zeros. A step
then has operations for each stack, however many layers the model has.

Householder's QR works column by column, and a GPU takes large matrices one after another. So
accelerators use CholeskyQR2, which needs only products and a factorization of [rank, rank]:

    L L^T = A^T A,    Q = A L^-T,    and the same once more for Q, to remove its rounding errors.

The devices of a node each take a part of the rows. The method squares the condition of A, so a
stack with nearly dependent columns is left to Householder's. So is everything on a CPU, for which
LAPACK has that ready, with nothing to compile.

References:
    T. Fukaya et al., "CholeskyQR2: A Simple and Communication-Avoiding Algorithm for Computing a
        Tall-Skinny QR Factorization on a Large-Scale Parallel System", 2014, ScalA.
"""

import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ..jax_tools.accelerators import precise
from ..replicas import buckets, shards

# Zeros that a stack may hold: a megabyte, which costs less than the kernels of a further stack.
_MAX_PADDING = 2**18
# Of Q^T Q from the identity after the first pass, in the Frobenius norm. Within it the eigenvalues
# differ by a factor of 3 at most, so the second pass is exact up to rounding.
_MAX_DEVIATION = 0.5


class Basis(NamedTuple):
    """The orthonormalized columns of a matrix, in their order."""

    columns: jax.Array  # [rows, rank], of arbitrary signs
    signs: jax.Array  # [rank], which turn them towards the given ones; 0 for a matrix of zeros


def find_bases(matrices: list[jax.Array], axis_name: str) -> list[Basis]:
    """Orthonormalizes matrices [rows, rank] of one dtype, which every device of a learner holds.

    Nothing is sent over `axis_name`, the axis of learners.
    """
    bases = {}
    for members in _group([x.shape for x in matrices]):
        shapes = np.array([matrices[i].shape for i in members])
        rows, rank = map(int, shapes.max(axis=0))
        stack = jnp.stack([_pad(matrices[i], rows, rank) for i in members])
        is_padding = np.arange(rank) >= shapes[:, 1:]
        on_accelerators = functools.partial(by_products, is_padding=is_padding, axis_name=axis_name)
        stack = shards.on_every_device(stack)
        found = jax.lax.platform_dependent(stack, cpu=by_reflections, default=on_accelerators)
        parts = buckets.split(shards.on_every_device(found).ravel(), [found.shape[1:]] * len(found))
        for i, part in zip(members, parts, strict=True):
            bases[i] = _crop(part, *matrices[i].shape)
    return [bases[i] for i in range(len(matrices))]


def _group(shapes: list[tuple[int, ...]]) -> list[list[int]]:
    """Returns the positions of the matrices in each stack."""
    groups: list[list[int]] = []
    for shape in sorted(set(shapes)):
        alike = [i for i, other in enumerate(shapes) if other == shape]
        if groups and _count_padding([shapes[i] for i in groups[-1] + alike]) <= _MAX_PADDING:
            groups[-1] += alike
        else:
            groups.append(alike)
    return groups


def _count_padding(shapes: list[tuple[int, ...]]) -> int:
    return len(shapes) * int(np.max(shapes, axis=0).prod()) - sum(map(math.prod, shapes))


def _pad(matrix: jax.Array, rows: int, rank: int) -> jax.Array:
    """Adds zeros, which change no basis; as [rank, rows], in which order factors arrive."""
    widths = [(0, rank - matrix.shape[1], 0), (0, rows - matrix.shape[0], 0)]
    return jax.lax.pad(matrix.T, np.zeros((), matrix.dtype), widths)


@functools.partial(jax.jit, static_argnames=("rows", "rank"))  # traced once for a shape
def _crop(found: jax.Array, rows: int, rank: int) -> Basis:
    return Basis(shards.on_every_device(found[:rows, :rank]), found[len(found) - 1, :rank])


@jax.jit
def by_reflections(stack: jax.Array) -> jax.Array:
    """Runs Householder's QR for transposed matrices, [matrices, rank, rows].

    Returns:
        [matrices, rows + 1, rank]: the columns of each `Basis`, and below them its signs.
    """

    def factorize(transposed: jax.Array) -> jax.Array:
        basis, triangle = jnp.linalg.qr(transposed.T)
        return jnp.concatenate([basis, jnp.sign(jnp.diagonal(triangle))[None]])

    # In turn: on a CPU, batched calls that run side by side can wait for each other's threads
    # forever (jax 0.10.2).
    return jax.lax.map(factorize, stack)


def by_products(stack: jax.Array, is_padding: np.ndarray, axis_name: str) -> jax.Array:
    """Does what `by_reflections` does, by CholeskyQR2 if that succeeds for all matrices.

    Args:
        stack: [matrices, rank, rows].
        is_padding: [matrices, rank], the columns whose results are not needed.
        axis_name: the axis of learners.
    """
    largest = jnp.abs(stack).max(axis=2, keepdims=True)  # of each column
    # The squares of tiny gradients would underflow.
    scaled = stack / jnp.where(largest > 0, largest, 1)
    # A frozen weight must not send its stack the slow way. It gets Householder's basis of zeros.
    is_zero = ~largest.any(axis=1, keepdims=True) & ~is_padding[..., None]
    scaled = jnp.where(is_zero, jnp.eye(*stack.shape[1:], dtype=stack.dtype)[None], scaled)

    axes = tuple(shards.inner_axes(axis_name))
    of_own_rows = functools.partial(_cholesky_qr2, is_padding=is_padding, axes=axes)
    bases = shards.map_divided(of_own_rows, jnp.moveaxis(scaled, 2, 0), axis_name)
    found = jnp.concatenate([bases.swapaxes(0, 1), jnp.sign(largest).mT], axis=1)
    return jax.lax.cond(jnp.isfinite(found).all(), lambda: found, lambda: by_reflections(stack))


@precise
def _cholesky_qr2(rows: jax.Array, is_padding: np.ndarray, axes: tuple[str, ...]) -> jax.Array:
    """Orthonormalizes [rows, matrices, rank], whose rows are divided over `axes`; or gives NaN."""
    _, number, rank = rows.shape
    identities = jnp.broadcast_to(jnp.eye(rank, dtype=rows.dtype), (number, rank, rank))

    def one_pass(rows: jax.Array, _: None) -> tuple[jax.Array, jax.Array]:
        gram = jax.lax.psum(jnp.einsum("nmi,nmj->mij", rows, rows), axes)
        gram = jnp.where(is_padding[..., None], identities, gram)
        lower = jax.lax.linalg.cholesky(gram, symmetrize_input=False)
        inverse = jax.lax.linalg.triangular_solve(lower, identities, left_side=True, lower=True)
        return jnp.einsum("nmj,mij->nmi", rows, inverse), gram

    bases, grams = jax.lax.scan(one_pass, rows, length=2, unroll=True)
    deviations = jnp.linalg.norm(grams[1] - identities, axis=(1, 2))
    return jnp.where(deviations.max() <= _MAX_DEVIATION, bases, jnp.nan)
