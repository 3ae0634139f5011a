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
import itertools
import warnings

import numpy as np

from . import _ground
from ._symmetry import isolate
from .crystal import Crystal
from .order import find_period, reduce_cell

_CLOSE = 2e-3  # relative lengths and cosines of lattice vectors that count as equal
_UNSTABLE = 1e-4  # of the largest curvature of the energy, by which another may be negative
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


def magnon_bands(crystal: Crystal, vectors: np.ndarray | None = None) -> Bands:
    """Magnon bands of a crystal, by linear spin-wave theory around its classical ground state.

    Spins have the length S = moment / 2, or S = 1 if the crystal has no `moments`.

    Args:
        crystal: the spins and their couplings.
        vectors: ``[num, 3]``, q in reciprocal lattice vectors; by default the usual path of the
            lattice.

    Raises:
        ValueError: for Ising spins, and if the order repeats only after more than 128 spins.

    Warns:
        UserWarning: if the state is unstable, as a spiral whose period is not a whole number.

    Example:
        >>> from gossamer.physics.spins.crystals import Shell, magnon_bands, with_shells
        >>> bands = magnon_bands(with_shells("square", [Shell(10.0)], axis=0.5))
        >>> round(float(bands.energies.min()), 3)  # the gap, 2 K / S, meV
        1.0
    """
    if crystal.ising:
        raise ValueError("Ising spins do not tilt, and have no magnons.")
    if crystal.moments is not None and not crystal.moments.all():
        raise ValueError(f"magnons need `moments` above zero, got {crystal.moments.tolist()}.")
    labels = {}
    if vectors is None:
        waves, labels = _walk(isolate(crystal))
        vectors = waves @ crystal.cell.T
    vectors = np.asarray(vectors, np.float64)
    if vectors.ndim != 2 or vectors.shape[1] != 3 or not np.isfinite(vectors).all():
        raise ValueError(f"`vectors` must be finite, of the shape [num, 3], got {vectors.shape}.")
    waves = vectors @ np.linalg.inv(crystal.cell).T  # Cartesian, over 2 pi
    reduced, _ = reduce_cell(crystal)
    steps = 2 * np.pi * np.linalg.norm(np.diff(waves, axis=0, prepend=waves[:1]), axis=1)
    return Bands(vectors, np.cumsum(steps), _solve(reduced, waves @ reduced.cell.T), labels)


def _solve(crystal: Crystal, vectors: np.ndarray) -> np.ndarray:
    """Magnon energies ``[num, bands]``, meV, rising, at q ``[num, 3]`` in reciprocal vectors.

    The energy is expanded to second order in the tilts of the spins from their ground state.
    """
    period = find_period(crystal)
    if not _ground.fits(crystal, period):
        raise ValueError(
            f"magnons need an order that repeats within {_ground.MOST_SPINS} spins; this one "
            f"does after {np.prod(period) * len(crystal.positions)}."
        )
    cell = _ground.MagneticCell(crystal, period)
    spins = _ground.find_ground_states(cell)[0]
    num_spins = len(spins)
    lengths = np.ones(num_spins) if crystal.moments is None else cell.repeat(crystal.moments) / 2
    # Two directions in which each spin can tilt, from the axis that is least parallel to it.
    first = np.cross(spins, np.eye(3)[np.argmin(np.abs(spins), 1)])
    first /= np.linalg.norm(first, axis=1, keepdims=True)
    frames = np.stack([first, np.cross(spins, first)], 1)  # [spins, 2, 3]
    # A tilted spin of fixed length loses some of its component along its local field.
    pressure = np.diag(np.repeat(-np.sum(spins * cell.energy(spins)[1], 1), 2))  # of the spheres
    # The precession turns one tilt into the other, at a rate of 1 / S.
    turn = np.kron(np.diag(1 / lengths), [[0, -1j], [1j, 0]])
    energies, curvatures = [], []
    for vector in vectors:
        blocks = frames[:, None] @ cell.hessian(spins, vector) @ frames.swapaxes(1, 2)[None]
        values, states = np.linalg.eigh(blocks.swapaxes(1, 2).reshape(2 * num_spins, -1) + pressure)
        # Colpa's method: with H = R R^+, the eigenvalues of the Hermitian R^+ turn R are the
        # frequencies, of which the upper half are positive.
        root = states * np.sqrt(np.maximum(values, 0))
        energies.append(np.linalg.eigvalsh(root.conj().T @ turn @ root)[num_spins:])
        curvatures.append(values)
    if np.min(curvatures) < -_UNSTABLE * np.max(curvatures):
        warnings.warn(
            f"the lowest state that repeats after {' x '.join(map(str, period))} cells is not "
            "stable: the ground state has another period, and magnons at 0 meV point to it.",
            stacklevel=3,
        )
    return np.maximum(energies, 0)


def _walk(crystal: Crystal) -> tuple[np.ndarray, dict[int, str]]:
    """The usual path: Cartesian q over 2 pi ``[num, 3]``, and its corners' names by index."""
    cell, path = _find_path(crystal)
    corners = np.array([point for _, point in path]) @ np.linalg.pinv(cell).T
    lengths = np.linalg.norm(np.diff(corners, axis=0), axis=1)
    # Each segment gets its share of the points by length, so that they are evenly spaced.
    counts = np.ceil(_POINTS * lengths / max(lengths.sum(), 1e-12) - 1e-6).astype(int)
    places = np.append(0, np.cumsum(counts))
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
