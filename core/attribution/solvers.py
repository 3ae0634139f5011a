"""Solvers of (C + damping) x = v for each query: conjugate gradients, LiSSA, Arnoldi.

    CG       exact up to its tolerance, for curvature that is not indefinite
    LiSSA    the Neumann series x <- v + (I - (C_b + damping) / s) x with random blocks b
    Arnoldi  exact on the span of the leading eigenvectors, nothing outside it

A solver is a frozen dataclass, called with a `System`, vectors with a leading axis [Q, ...] and a
random key; it gives solutions of the same form and relative residuals [Q] (NaN where it does not
iterate).  EK-FAC, which needs a network's layers, is in `kronecker`.

References:
    N. Agarwal, B. Bullins, E. Hazan, "Second-Order Stochastic Optimization for Machine Learning in
        Linear Time", 2016, arXiv:1602.03943.
    A. Schioppa et al., "Scaling Up Influence Functions", 2021, arXiv:2112.03052.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.scipy.sparse.linalg import cg

from ..jax_tools import varying
from ..jax_tools.accelerators import precise
from .curvature import System
from .directional import sum_products
from .spectrum import largest_eigenvalue, leading_eigenpairs

Solver = Callable[[System, Any, jax.Array], tuple[Any, jax.Array]]


@dataclass(frozen=True)
class CG:
    """Conjugate gradients, a `method` of `influence_function`.

    It is exact up to its tolerance if the damped curvature is positive definite.  Every step takes
    a pass over the training set, for each query.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> queries = {"x": jnp.array([[1.0, 0.0]]), "y": jnp.array([3.0])}
        >>> scores = attribution.influence_function(
        ...     loss, jnp.zeros(2), train, queries, method=attribution.CG(steps=20), damping=0.5
        ... )
        >>> round(float(scores[0, 0]), 2)
        3.0
    """

    steps: int = 100
    """Maximum number of iterations, each with one product of the curvature."""
    tolerance: float = 1e-5
    """It stops when the norm of the residual is this share of the right side's norm."""

    @precise
    def __call__(self, system: System, vectors: Any, key: jax.Array) -> tuple[Any, jax.Array]:
        """Solves for each of Q `vectors`; returns solutions and their relative residuals [Q]."""
        del key

        def solve(vector):
            product = system.damped_product
            vector = varying.like_result(product, vector)  # the type of the solver's carry
            # In jax 0.12, `cg` fails to lower if its tolerances vary less than its operands.
            tol, atol = varying.over((self.tolerance, 0.0), varying.axes_of(vector))
            solution, _ = cg(product, vector, tol=tol, atol=atol, maxiter=self.steps)
            return solution, _residual(system, solution, vector)

        return jax.lax.map(solve, vectors)


@dataclass(frozen=True)
class LiSSA:
    """A stochastic Neumann series for the inverse curvature, a `method` of `influence_function`.

    Each term takes one random block of the training set, instead of a pass over all of it.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> queries = {"x": jnp.array([[1.0, 0.0]]), "y": jnp.array([3.0])}
        >>> scores = attribution.influence_function(
        ...     loss, jnp.zeros(2), train, queries, method=attribution.LiSSA(scale=2), damping=0.5
        ... )
        >>> round(float(scores[0, 0]), 2)
        3.0
    """

    steps: int = 200
    """Number of terms of the series."""
    repeats: int = 1
    """Number of independent series that are averaged."""
    scale: float | None = None
    """Divisor of the curvature; the series diverges unless it is above the largest eigenvalue of
    every block.  None measures that."""

    @precise
    def __call__(self, system: System, vectors: Any, key: jax.Array) -> tuple[Any, jax.Array]:
        """Sums the series for each of Q `vectors`; returns solutions and relative residuals [Q]."""
        number = len(system.weights)
        keys = jax.random.split(key, 1 + self.repeats)
        scale = self.scale
        if scale is None:

            def extreme(block):
                product = lambda vector: system.block_product(block, vector)  # noqa: E731
                return jnp.abs(largest_eigenvalue(product, system.params, keys[0], steps=10))

            worst = jnp.max(jax.lax.map(extreme, jnp.arange(number)))
            scale = 1.2 * worst + system.damping  # ten steps may see less than the largest

        def series(vector, key):
            def advance(x, block):
                moved = system.block_product(block, x)
                rest = jax.tree.map(lambda v, c, x: v - c - system.damping * x, vector, moved, x)
                return optax.tree.add_scale(x, 1 / scale, rest), None

            draws = jax.random.randint(key, (self.steps,), 0, number)
            return varying.scan(advance, jax.tree.map(jnp.zeros_like, vector), draws)[0]

        def solve(vector):
            def add(total, key):
                return optax.tree.add(total, series(vector, key)), None

            total, _ = varying.scan(add, jax.tree.map(jnp.zeros_like, vector), keys[1:])
            mean = jax.tree.map(lambda x: x / self.repeats, total)
            return mean, _residual(system, mean, vector)

        return jax.lax.map(solve, vectors)


@dataclass(frozen=True)
class Arnoldi:
    """The inverse curvature on its leading eigenvectors, a `method` of `influence_function`.

    All queries share the eigenvectors.  What lies outside their span is left out.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> queries = {"x": jnp.array([[1.0, 0.0]]), "y": jnp.array([3.0])}
        >>> scores = attribution.influence_function(
        ...     loss, jnp.zeros(2), train, queries, method=attribution.Arnoldi(rank=1)
        ... )
        >>> scores.shape
        (1, 2)
    """

    rank: int = 32
    """Eigenvectors to keep."""
    steps: int = 64
    """Iterations of Lanczos' method (Arnoldi's for symmetric curvature)."""

    @precise
    def __call__(self, system: System, vectors: Any, key: jax.Array) -> tuple[Any, jax.Array]:
        """Solves for Q `vectors` in the span of the eigenvectors; the residuals [Q] are NaN."""
        pairs = leading_eigenpairs(system, key, rank=self.rank, steps=self.steps)
        damped = pairs.values + system.damping
        inverse = jnp.where(jnp.abs(pairs.values) > 0, 1 / damped, 0)
        parts = sum_products(vectors, pairs.vectors) * inverse[None]  # [Q, rank]
        solutions = jax.tree.map(lambda leaf: jnp.tensordot(parts, leaf, 1), pairs.vectors)
        return solutions, jnp.full(len(parts), jnp.nan)


def _residual(system: System, solution: Any, vector: Any) -> jax.Array:
    """The relative residual ||v - (C + damping) x|| / ||v|| of a solution x for the vector v."""
    rest = optax.tree.sub(vector, system.damped_product(solution))
    norm = optax.tree.norm(vector)
    return optax.tree.norm(rest) / jnp.where(norm > 0, norm, 1)
