"""Influence functions: the effect of a training example on a query through the optimum.

At params that minimize the mean loss, raising the weight of example n moves them, and with them the
loss of query q, at a rate that is -score / N:

    score[q, n] = < (C + damping)^-1 g_q, g_n >,

so that leaving n out raises the loss of q by about score / N.  A positive score supports q.  C is
the curvature of the mean training loss.  The left factor is found once for each query by a solver;
the right product is a directional score, see `directional`.

References:
    P. W. Koh, P. Liang, "Understanding Black-box Predictions via Influence Functions", 2017,
        arXiv:1703.04730.
"""

import functools
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ..jax_tools import trees, varying
from . import blocks as block_layout
from .blocks import Blocks, is_traced
from .curvature import Curvature, Hessian, System
from .directional import (
    Engine,
    Loss,
    check_finite,
    check_vectors,
    directional_scores,
    example_gradients,
    normalize,
)
from .kronecker import EKFAC
from .parameters import check_params
from .solvers import CG, Arnoldi, LiSSA, Solver
from .spectrum import choose_damping

SOLVERS: dict[str, Solver] = {
    "cg": CG(),
    "lissa": LiSSA(),
    "arnoldi": Arnoldi(),
    "ekfac": EKFAC(sampled=True, relative_damping=0.1),  # the fraction of kronfluence's heuristic
}


class InverseProducts(NamedTuple):
    """(C + damping)^-1 v_q for queries."""

    vectors: Any  # like the parameters, leaves [Q, ...]
    residuals: np.ndarray  # [Q] relative lengths of what is unsolved; NaN if not measured
    damping: float | jax.Array  # an array where it is traced


def influence_function(
    loss: Loss,
    params: Any,
    train: Any,
    queries: Any,
    *,
    method: Literal["cg", "lissa", "arnoldi", "ekfac"] | Solver = "cg",
    curvature: Curvature | None = None,
    damping: float | None = None,
    query_loss: Loss | None = None,
    key: jax.Array | None = None,
    engine: Engine = "auto",
    blocks: Blocks | None = None,
) -> np.ndarray:
    """Scores training examples by their influence function: their effect through the optimum.

    The score is <(C + damping)^-1 g_q, g_n>, with the gradients of query q and example n, and the
    curvature C of the mean training loss.

    Args:
        loss: ``loss(params, example) -> scalar`` of one training example, pure.
        params: pytree of arrays, near a minimum of the mean loss.
        train: training examples, pytree with a leading axis [N, ...].
        queries: what is to be explained, pytree with a leading axis [Q, ...].
        method: the solver that inverts C: `CG`, `LiSSA`, `Arnoldi` or `EKFAC`, or its name in lower
            case. Use "ekfac" for large networks.
        curvature: the Hessian of `loss` by default; `GaussNewton` suits networks better, which
            seldom are at a minimum. EK-FAC replaces the Hessian by the empirical Fisher matrix.
        damping: added to the curvature, >= 0; chosen from the spectrum by default.
        query_loss: the quantity of a query that is explained, which training would lower; `loss` by
            default.
        key: typed random key of the solver; ``jax.random.key(0)`` by default.
        engine: "forward" takes a Jacobian-vector product for each query, "gradient" forms the
            gradients of a block of examples; "auto" takes the first for up to three queries.
        blocks: block size, devices, journal, progress of the pass over training examples.

    Returns:
        [Q, N] scores; divided by N, each estimates how much the query's loss would rise if the
        example were left out.

    Raises:
        FloatingPointError: if the solver diverged or a score is not finite.  Under `jax.jit` and
            `jax.vmap` nothing is raised, and the scores of a query that diverged are NaN.

    Example:
        >>> from gossamer.core import attribution
        >>> loss = lambda w, example: (w @ example["x"] - example["y"]) ** 2 / 2
        >>> train = {"x": jnp.eye(2), "y": jnp.array([1.0, 2.0])}
        >>> queries = {"x": jnp.array([[1.0, 0.0]]), "y": jnp.array([3.0])}
        >>> scores = attribution.influence_function(loss, jnp.zeros(2), train, queries)
        >>> int(scores[0].argmax())  # the example that supports the query most
        0
    """
    check_params(params)
    params = trees.widen(params)  # for the solver's vectors
    vectors = example_gradients(query_loss or loss, params, queries)
    solved = inverse_products(
        curvature or Hessian(loss),
        params,
        train,
        vectors,
        method=method,
        damping=damping,
        key=key,
        block_size=(blocks or Blocks()).size,
    )
    return directional_scores(loss, params, solved.vectors, train, engine=engine, blocks=blocks)


def inverse_products(
    curvature: Curvature,
    params: Any,
    train: Any,
    vectors: Any,
    *,
    method: str | Solver = "cg",
    damping: float | None = None,
    key: jax.Array | None = None,
    block_size: int = 64,
) -> InverseProducts:
    """Solves (C + damping) x = v for each of several vectors.

    C is the `curvature` of the mean loss of `train` at `params`.  `vectors` has the tree of
    `params`, with leaves [Q, ...].  `influence_function` describes `method`, `damping` and `key`.

    Raises:
        FloatingPointError: if a solution is not finite, or its residual exceeds the right side.
    """
    check_vectors(params, vectors)
    if isinstance(method, str) and method not in SOLVERS:
        raise ValueError(f"`method` must be a solver or one of {sorted(SOLVERS)}, got {method!r}.")
    solver = SOLVERS[method] if isinstance(method, str) else method
    if damping is None and isinstance(solver, EKFAC) and solver.has_own_damping:
        damping = 0.0
    system = make_system(curvature, params, train, damping=damping, key=key, block_size=block_size)
    solutions, residuals = _solve(curvature, solver, system[1:], vectors, _key(key, 1))
    if is_traced(solutions):
        # No error can be raised here, and a diverged solution must not pass for a right one.
        has_failed = (residuals > 1) | (system.damping < 0)  # [Q]
        mark = jax.vmap(lambda failed, solution: jnp.where(failed, jnp.nan, solution))
        solutions = jax.tree.map(functools.partial(mark, has_failed), solutions)
        return InverseProducts(solutions, residuals, system.damping)
    residuals = np.asarray(residuals)
    finite = all(bool(jnp.all(jnp.isfinite(leaf))) for leaf in jax.tree.leaves(solutions))
    if not finite or np.any(residuals > 1):
        raise FloatingPointError(
            f"{solver} diverged at damping {float(system.damping):.3g} (relative residuals "
            f"{np.array2string(residuals, precision=2)}): raise `damping`, use a curvature that is "
            "never indefinite (GaussNewton, Fisher), or raise the scale of LiSSA."
        )
    return InverseProducts(solutions, residuals, float(system.damping))


def make_system(
    curvature: Curvature,
    params: Any,
    train: Any,
    *,
    damping: float | None = None,
    key: jax.Array | None = None,
    block_size: int = 64,
) -> System:
    """The curvature over a training set, with the given damping or one from its spectrum."""
    if damping is not None and not is_traced(damping) and not float(damping) >= 0:
        raise ValueError(f"`damping` must be at least 0, got {damping}; None chooses it.")
    stacked, weights = block_layout.stack(train, block_size)
    zero = jnp.zeros([], weights.dtype)
    system = System(curvature, params, stacked, weights, zero)
    chosen = _damping(curvature, system[1:], _key(key, 0)) if damping is None else damping
    check_finite(chosen, "eigenvalues of the curvature")
    return system._replace(damping=jnp.asarray(chosen, weights.dtype))


def _key(key: jax.Array | None, number: int) -> jax.Array:
    return jax.random.fold_in(jax.random.key(0) if key is None else key, number)


# Functions are no arguments of a compiled program, and data no constants of one.
@functools.partial(jax.jit, static_argnums=(0, 1))
def _solve(curvature, solver, system, vectors, key):
    system, vectors = varying.alike(system, vectors)  # once, and not in each of the solver's loops
    # Solvers square their vectors, and the gradient of a confident query is tiny.
    units, norms = normalize(vectors)
    solutions, residuals = solver(System(curvature, *system), units, key)
    solutions = jax.tree.map(lambda x: jax.vmap(jnp.multiply)(norms.astype(x.dtype), x), solutions)
    return solutions, residuals


@functools.partial(jax.jit, static_argnums=0)
def _damping(curvature, system, key):
    return choose_damping(System(curvature, *system), key)
