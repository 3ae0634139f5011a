"""Magnon bands of a crystal along the usual path, by linear spin-wave theory.

Around the classical ground state, small tilts u of spins of the length S = mu / 2 (g = 2) precess:

    hbar du_i / dt = S_i x sum_j H_ij u_j / S,

with the second derivatives H of the energy on the unit spheres, of all terms of the crystal.  The
energies are the positive eigenvalues for a wave exp(i q r - i omega t), found as by Colpa from the
root of H.  There is one band for each spin of the magnetic cell.

References:
    J. H. P. Colpa, "Diagonalization of the quadratic boson Hamiltonian", Physica A 93, 327, 1978.
    W. Setyawan, S. Curtarolo, "High-throughput electronic band structure calculations: Challenges
        and tools", Computational Materials Science 49, 299, 2010; for the names of points.
"""

import dataclasses
import functools
import itertools

import numpy as np

from ....core.guards import user_warnings
from ....core.kernels import blas
from ...tracing import require_concrete
from ..model.applicability import is_spin_half, log_spin_half
from ._derivatives import Expectation, differentiable, drop_zero_bonds
from ._magnon_derivatives import expect_energies
from ._spin_waves import expand_ground_state
from ._symmetry import isolate
from .crystal import Crystal
from .order import reduce_cell

_CLOSE = 2e-3  # relative lengths and cosines of lattice vectors that count as equal
_POINTS = 240  # of a path, about

_G = "\N{GREEK CAPITAL LETTER GAMMA}"
_Path = list[tuple[str, tuple[float, float, float]]]
_ZERO = (_G, (0.0, 0.0, 0.0))
_HEXAGON = [_ZERO, ("M", (1 / 2, 0, 0)), ("K", (1 / 3, 1 / 3, 0)), _ZERO]
_SQUARE = [_ZERO, ("X", (0, 1 / 2, 0)), ("M", (1 / 2, 1 / 2, 0)), _ZERO]
_RECTANGLE = [_ZERO, ("X", (1 / 2, 0, 0)), ("S", (1 / 2, 1 / 2, 0)), ("Y", (0, 1 / 2, 0)), _ZERO]
_Z, _CORNER = ("Z", (0, 0, 1 / 2)), (1 / 2, 1 / 2, 1 / 2)
# By the shape of the conventional cell and its number of lattice points, in its reciprocal vectors.
_PATHS: dict[tuple[str, int], _Path] = {
    ("cubic", 1): [*_SQUARE, ("R", _CORNER), _SQUARE[1]],
    ("cubic", 2): [_ZERO, ("H", (0, 1, 0)), ("N", (1 / 2, 1 / 2, 0)), _ZERO, ("P", _CORNER),
                   ("H", (0, 1, 0))],
    ("cubic", 4): [_ZERO, ("X", (0, 1, 0)), ("W", (1 / 2, 1, 0)), ("K", (3 / 4, 3 / 4, 0)), _ZERO,
                   ("L", _CORNER)],
    ("hexagonal", 1): [*_HEXAGON, ("A", (0, 0, 1 / 2)), ("L", (1 / 2, 0, 1 / 2)),
                       ("H", (1 / 3, 1 / 3, 1 / 2)), ("A", (0, 0, 1 / 2))],
    ("hexagonal", 3): [*_HEXAGON, ("Z", (0, 0, 3 / 2))],
    ("tetragonal", 1): [*_SQUARE, _Z, ("R", (0, 1 / 2, 1 / 2)), ("A", _CORNER), _Z],
    ("tetragonal", 2): [_ZERO, ("X", (1 / 2, 1 / 2, 0)), ("P", _CORNER), ("N", (1 / 2, 0, 1 / 2)),
                        _ZERO, ("Z", (0, 0, 1))],
    ("orthorhombic", 1): [*_RECTANGLE, _Z, ("U", (1 / 2, 0, 1 / 2)), ("R", _CORNER),
                          ("T", (0, 1 / 2, 1 / 2)), _Z],
}  # fmt: skip
_LAYER_PATHS = {"hexagonal": _HEXAGON, "tetragonal": _SQUARE, "orthorhombic": _RECTANGLE}


@dataclasses.dataclass(frozen=True)
class Bands:
    """Energies of magnons along a path.

    Args:
        vectors: ``[num, 3]``, q in the reciprocal vectors of the crystal's cell.
        distances: ``[num]``, along the path, 1 / nm.
        energies: ``[num, bands]``, meV, rising.
        labels: the names of special points by their place in the path.
    """

    vectors: np.ndarray
    distances: np.ndarray
    energies: np.ndarray
    labels: dict[int, str]


@blas.single_threaded()
def magnon_bands(crystal: Crystal, vectors: np.ndarray | None = None) -> Bands:
    """Magnon bands of a crystal, by linear spin-wave theory around its classical ground state.

    Spins have the length S = moment / 2, or S = 1 if the crystal has no `moments`.

    `jax.grad` and `jax.jacfwd` give first derivatives of the energies by all couplings, the moments
    and the field. Degenerate bands share their mean derivative, and that of a Goldstone mode is 0.
    `jax.jit` and `jax.vmap` are not supported, since the couplings decide the number of bands.

    Args:
        crystal: the spins and their couplings.
        vectors: ``[num, 3]``, q in reciprocal lattice vectors; by default the usual path of the
            lattice.

    Raises:
        ValueError: for Ising spins, and if the order repeats only after more than 128 spins.

    Warns:
        UserWarning: if the state is unstable anywhere in the Brillouin zone, as an incommensurate
            spiral is.

    Example:
        >>> from gossamer.physics.spins.crystals import Shell, magnon_bands, with_shells
        >>> bands = magnon_bands(with_shells("square", [Shell(10.0)], axis=0.5))
        >>> round(float(bands.energies.min()), 3)  # the gap, 2 K / S, meV
        1.0
    """
    remedy = "It can be differentiated by the couplings, but not by the wave `vectors`."
    require_concrete("magnon_bands", vectors, remedy=remedy)
    if crystal.ising:
        raise ValueError("Ising spins do not tilt, and have no magnons.")
    labels = {}
    if vectors is None:
        waves, labels = _walk(isolate(drop_zero_bonds(crystal)))
        vectors = waves @ crystal.cell.T
    vectors = np.asarray(vectors, np.float64)
    if vectors.ndim != 2 or vectors.shape[1] != 3 or not np.isfinite(vectors).all():
        raise ValueError(f"`vectors` must be finite, of the shape [num, 3], got {vectors.shape}.")
    waves = vectors @ np.linalg.inv(crystal.cell).T  # Cartesian, over 2 pi
    steps = 2 * np.pi * np.linalg.norm(np.diff(waves, axis=0, prepend=waves[:1]), axis=1)
    energies = differentiable("magnon_bands", functools.partial(_solve, waves), crystal)
    return Bands(vectors, np.cumsum(steps), energies, labels)


def _solve(waves: np.ndarray, crystal: Crystal) -> tuple[np.ndarray, Expectation]:
    """Returns magnon energies ``[num, bands]`` in meV, and the function with their derivatives.

    `waves` are the Cartesian q over 2 pi, ``[num, 3]``.
    """
    if crystal.moments is not None and not crystal.moments.all():
        raise ValueError(f"magnons need `moments` above zero, got {crystal.moments.tolist()}.")
    reduced, _ = reduce_cell(crystal)
    spin_waves = expand_ground_state(reduced)
    vectors = waves @ reduced.cell.T
    if not spin_waves.is_stable(vectors):
        period = " x ".join(map(str, spin_waves.cell.period))
        user_warnings.warn(
            f"the lowest state that repeats after {period} cells is not stable: the ground state "
            "has another period, so these magnons are approximate. Unstable modes appear at 0 meV."
        )
    if _has_anisotropic_spin_half(crystal):
        log_spin_half()
    energies = np.array([spin_waves.energies(vector) for vector in vectors])
    return energies, functools.partial(expect_energies, spin_waves, vectors, energies)


def _has_anisotropic_spin_half(crystal: Crystal) -> bool:
    """Tells whether a site of spin 1/2 has a single-ion anisotropy, uniaxial or cubic."""
    if crystal.moments is None:
        return False
    is_anisotropic = np.ptp(np.linalg.eigvalsh(crystal.anisotropy), axis=1) > 0
    if crystal.cubic is not None:
        is_anisotropic |= crystal.cubic != 0
    return bool(np.any(is_anisotropic & is_spin_half(crystal.moments)))


def _walk(crystal: Crystal) -> tuple[np.ndarray, dict[int, str]]:
    """The usual path: Cartesian q over 2 pi ``[num, 3]``, and its corners' names by index."""
    cell, path = _find_path(crystal)
    corners = np.array([point for _, point in path]) @ np.linalg.pinv(cell).T
    lengths = np.linalg.norm(np.diff(corners, axis=0), axis=1)
    # Each segment gets its share of the points by length, so that they are evenly spaced.
    counts = np.ceil(_POINTS * lengths / max(lengths.sum(), 1e-12) - 1e-6).astype(int)
    places = np.append([0], np.cumsum(counts))
    waves = [np.interp(np.arange(places[-1] + 1), places, column) for column in corners.T]
    return np.transpose(waves), {int(i): name for i, (name, _) in zip(places, path, strict=True)}


def _find_path(crystal: Crystal) -> tuple[np.ndarray, _Path]:
    """The conventional cell, with zeros for the vectors that a layer lacks, and its path."""
    basis = _shorten(crystal.cell[np.array(crystal.dimensions)])
    rank = len(basis)
    padding = np.zeros((3 - rank, 3))
    if rank >= 2:
        known = _PATHS if rank == 3 else {(name, 1): path for name, path in _LAYER_PATHS.items()}
        cells = _list_conventional(basis)
        for kind, path in known.items():
            if kind in cells:
                return np.vstack([cells[kind], padding]), path
    # Lattices of lower symmetry have their points named by the cell of the crystal.
    cell = np.vstack([basis, padding])
    points = [point for _, point in (*_RECTANGLE, _Z)][: (1, 2, 5, 6)[rank]]
    given = np.round(np.array(points) @ np.linalg.pinv(cell).T @ crystal.cell.T, 2) + 0.0
    names = [f"({' '.join(f'{x:g}' for x in q)})" if q.any() else _G for q in given]
    return cell, list(zip(names, points, strict=True))


def _shorten(basis: np.ndarray) -> np.ndarray:
    """A basis of the same lattice in which no vector gets shorter by subtracting another."""
    for here, there in itertools.permutations(range(len(basis)), 2):
        ratio = basis[here] @ basis[there] / (basis[there] @ basis[there])
        if abs(ratio) > 0.5 + _CLOSE:
            shorter = basis.copy()
            shorter[here] -= np.round(ratio) * basis[there]
            return _shorten(shorter)
    return basis


def _list_conventional(basis: np.ndarray) -> dict[tuple[str, int], np.ndarray]:
    """Finds the conventional cells of the lattice with the primitive `basis` ``[2 or 3, 3]``.

    Such a cell has right angles, or two equal edges at 120 degrees and a third across both. Returns
    the edges of one cell for each (shape, lattice points in the cell) that the lattice allows, such
    as ("cubic", 4) for fcc; these are the keys of `_PATHS`.
    """
    rank = len(basis)
    # The candidates for edges: whole multiples of the basis vectors, up to three of each.
    steps = np.array(
        [step for step in itertools.product((0, 1, -1, 2, -2, 3, -3), repeat=rank) if any(step)]
    )
    # Fewest steps first, then along the earlier basis vectors: the first cell of a kind is kept.
    steps = steps[np.lexsort((-np.abs(steps) @ 4 ** np.arange(rank)[::-1], np.abs(steps).sum(1)))]
    vectors = steps @ basis
    lengths = np.linalg.norm(vectors, axis=1)
    cosines = vectors @ vectors.T / np.outer(lengths, lengths)
    is_right, is_equal = np.abs(cosines) < _CLOSE, np.abs(lengths / lengths[:, None] - 1) < _CLOSE
    cells = {}
    # Edges a and b span the base; in three dimensions, c is perpendicular to both.
    for a, b in np.argwhere(is_right | (is_equal & (np.abs(cosines + 0.5) < _CLOSE))):
        for edges in (
            [[a, b]]
            if rank == 2
            else [[a, b, c] for c in np.flatnonzero(is_right[a] & is_right[b])]
        ):
            shape = "hexagonal"
            if is_right[a, b]:
                # By how many other edges are as long as a; none count unless b does.
                shape = ("orthorhombic", "tetragonal", "cubic")[
                    is_equal[a, b] * is_equal[a, edges[1:]].sum()
                ]
            # The cell's volume in primitive cells is its number of lattice points.
            points = round(abs(np.linalg.det(steps[edges])))
            if points == 1 or _is_centered(steps[edges], points):
                cells.setdefault((shape, points), vectors[edges])
    return cells


def _is_centered(rows: np.ndarray, points: int) -> bool:
    """Whether a cell is centered in its body (2), its faces (4), or as a rhombohedron (3)."""
    center = {2: [(1, 1, 1)], 3: [(2, 1, 1)], 4: [(2, 2, 0), (0, 2, 2)]}.get(points)
    return center is not None and len(rows) == 3 and not (np.array(center) @ rows % points).any()
