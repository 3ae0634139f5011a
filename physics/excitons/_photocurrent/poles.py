"""Poles of the exciton at one field, with their slopes to screening and to the shift of p states.

An eigenproblem takes a tenth of a second, and a fit would need thousands.  So they are solved at
*anchors*, points of a lattice of screenings and shifts, and remembered; first-order perturbation
theory, as in `resonances`, leads from there to the parameters of the fit.  All is in E* and a*.
"""

import functools
from typing import NamedTuple

import jax
import numpy as np
import scipy.linalg

from .. import hamiltonian
from ..hamiltonian import Basis

_CHANGE = 1e-6  # of the difference quotient of matrices


class Anchor(NamedTuple):
    """An exciton that is solved exactly."""

    basis: Basis
    screening: float  # rho
    p_shift: float


class Levels(NamedTuple):
    """Energies without a field and without a shift of p states."""

    ground: float  # 1s
    dark: float  # 2p
    bright: float  # 2s


@functools.lru_cache(maxsize=64)
def levels(basis: Basis, screening: float) -> Levels:
    """The lowest three levels."""
    matrix = _matrices(Anchor(basis, screening, 0.0))[0]
    blocks = (slice(m * basis.radial, (m + 1) * basis.radial) for m in (0, 1))
    s, p = (np.sort(np.linalg.eigvals(matrix[block, block]).real) for block in blocks)
    return Levels(float(s[0]), float(p[0]), float(s[1]))


@functools.lru_cache(maxsize=2048)
def solve(anchor: Anchor, force: float) -> tuple[np.ndarray, np.ndarray]:
    """Complex energies and strengths psi(0)^2 of all states in a force.

    Returns:
        Each ``[3, size]``: the values, their slopes to the screening, those to the shift.
    """
    moved = (
        anchor._replace(screening=anchor.screening + _CHANGE),
        anchor._replace(p_shift=anchor.p_shift + _CHANGE),
    )
    (matrix, origin), *others = (
        (free + force * x, origin) for free, x, origin in map(_matrices, (anchor, *moved))
    )
    energies, vectors = map(np.asarray, scipy.linalg.eig(matrix))
    vectors /= np.sqrt(np.sum(vectors**2, axis=0))
    amplitudes = origin @ vectors[: len(origin)]
    gaps = energies[None, :] - energies[:, None]
    gaps[np.abs(gaps) < 1e-12] = np.inf
    rows = [(energies, amplitudes**2)]
    for other, other_origin in others:  # The functions of the basis follow the screening too.
        change = vectors.T @ (other - matrix) @ vectors
        growth = amplitudes @ (change / gaps) + (other_origin - origin) @ vectors[: len(origin)]
        rows.append((np.diagonal(change) / _CHANGE, 2 * amplitudes * growth / _CHANGE))
    energies, strengths = np.stack(rows, axis=1)
    return energies, strengths


@functools.lru_cache(maxsize=8)
def _matrices(anchor: Anchor) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The Hamiltonian without a force, the matrix of x, and psi(0) of the functions of m = 0."""
    with jax.enable_x64(True):
        return jax.device_get(_build(*anchor))


@functools.partial(jax.jit, static_argnums=0)
def _build(
    basis: Basis, screening: jax.Array, p_shift: jax.Array
) -> tuple[jax.Array, jax.Array, jax.Array]:
    whole = hamiltonian.build(screening, p_shift, basis)
    return whole.matrix(jax.numpy.zeros(())), whole.position(), whole.origin
