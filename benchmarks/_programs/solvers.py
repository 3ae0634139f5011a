"""The solvers of influence functions, on a small regression."""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from ...core.attribution import curvature, kronecker, solvers, spectrum
from .program import Program


def _tapped_loss(params: Any, taps: kronecker.Taps, x: jax.Array) -> tuple[jax.Array, Any]:
    outputs = x[None] @ params["dense"]["kernel"] + taps.get("dense", 0)
    return jnp.sum((jnp.tanh(outputs) - x[None]) ** 2), {"dense": x[None]}


def _solve(solver: solvers.Solver, n: int) -> Program:
    fisher = curvature.Fisher(lambda params, x: _tapped_loss(params, {}, x)[0])

    def function(params: Any, rows: jax.Array, vectors: Any, key: jax.Array) -> Any:
        system = curvature.System(fisher, params, rows, jnp.full((2, 32), 1 / 64), jnp.zeros(()))
        damping = spectrum.choose_damping(system, key)
        return solver(system._replace(damping=damping), vectors, key)[0]

    def arguments(key: jax.Array) -> tuple[Any, ...]:
        drawn = jax.random.normal(key, (5, 32, 32)) / 32**0.5
        params, vectors = ({"dense": {"kernel": x}} for x in (drawn[0], drawn[1:3]))
        return params, drawn[3:], vectors, key

    return Program(function, arguments, is_precise=True)


_SOLVERS = {
    "cg": solvers.CG(),
    "lissa": solvers.LiSSA(),
    "arnoldi": solvers.Arnoldi(),
    "ekfac": kronecker.EKFAC(_tapped_loss),
}
PROGRAMS = {name: functools.partial(_solve, solver) for name, solver in _SOLVERS.items()}
