"""Classical spins on any periodic crystal, with any couplings between pairs.

    H = - sum_<ij> S_i J_ij S_j - sum_i S_i A_i S_i
        - sum_<ij> B_ij (S_i . S_j)^2                                  biquadratic exchange
        - sum_i C_i (Sx^4 + Sy^4 + Sz^4)                               cubic anisotropy
        - sum_i mu_i field . S_i
        + mu0 / 4 pi sum_<ij> mu_i mu_j (S_i . S_j - 3 (S_i . e)(S_j . e)) / r^3    dipoles

Every pair counts once and spins are unit vectors, as in `SpinModel`; J_ij is a matrix of exchange
J, of its anisotropy, and of the Dzyaloshinskii-Moriya vector D, whose energy is D . (S_i x S_j).
Energies are in meV, lengths in nm, moments in Bohr magnetons, the field in T.
"""

import dataclasses
import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...tracing import array_module, as_floats, is_traced, reject_if, require_concrete
from ..model.lattice import BASIS, Kind

SHELL = 1e-3  # relative width of a shell of neighbors
ROUNDING = 2e-3  # meV, and part of the largest coupling, by which two ends of a pair may differ


class Bond(NamedTuple):
    """A coupling - S J S' from a site in cell 0 of a crystal to a site in any cell.

    Example:
        >>> from gossamer.physics.spins.crystals import Bond
        >>> bond = Bond(source=0, target=0, cell=(1, 0, 0), exchange=5.0 * np.eye(3))  # meV
    """

    source: int
    target: int
    cell: tuple[int, int, int]  # of the target, in lattice vectors
    exchange: np.ndarray  # [3, 3], J, meV; of biquadratic exchange one number, B


class Shell(NamedTuple):
    """The coupling to all neighbors at one distance, as `with_shells` takes it.

    Example:
        >>> from gossamer.physics.spins.crystals import Shell, with_shells
        >>> first, second = Shell(4.5, dmi=0.2), Shell(-0.4)  # meV
        >>> layer = with_shells("triangular", [first, second])
    """

    exchange: float  # J, meV
    axis: float = 0.0  # added for the z components, meV
    dmi: float = 0.0  # D, meV, along z x r, as an interface gives it


@dataclasses.dataclass(frozen=True)
class Crystal:
    """A periodic magnet of unit spins with any couplings between pairs, each counted once.

    `read` makes one from the file of another program, and `with_shells` one of a simple layer.

    Args:
        cell: ``[3, 3]``, lattice vectors as rows, nm.
        positions: ``[sites, 3]``, in lattice vectors.
        bonds: from both ends, see `join_ends`.
        anisotropy: ``[sites, 3, 3]``, A, meV; diag(0, 0, K) is an easy axis for K > 0.
        biquadratic: pairs from both ends, see `join_ends`, whose `exchange` is one number, B in
            meV; B > 0 favors collinear spins. They need not be among `bonds`.
        cubic: ``[sites]``, C, meV; the edges of the cube are easy for C > 0, its diagonals for
            C < 0. The usual K1 (Sx^2 Sy^2 + Sy^2 Sz^2 + Sz^2 Sx^2) is C = K1 / 2.
        cubic_axes: ``[sites, 3, 3]``, the edges of that cube as orthonormal rows; x, y and z
            without it.
        moments: ``[sites]``, mu >= 0, Bohr magnetons, along the spins. They have no energy but in
            a `field` and as `dipoles`.
        field: ``[3]``, T.
        dipoles: whether all moments interact as dipoles. The crystal goes on along its
            `dimensions`, so a layer stays alone; a bulk crystal has no demagnetizing field.
        ising: whether spins are (0, 0, +-1), so that only the z components of all terms count.

    Example:
        >>> from gossamer.physics.spins.crystals import Bond, Crystal, join_ends
        >>> steps = [(1, 0, 0), (0, 1, 0), (0, 0, 1)]  # simple cubic
        >>> bonds = join_ends([Bond(0, 0, step, 10.0 * np.eye(3)) for step in steps])
        >>> Crystal(0.3 * np.eye(3), np.zeros((1, 3)), bonds, np.zeros((1, 3, 3))).shells()
        [(0.3, 3, 10.0)]
    """

    cell: np.ndarray
    positions: np.ndarray
    bonds: tuple[Bond, ...]
    anisotropy: np.ndarray
    _: dataclasses.KW_ONLY
    biquadratic: tuple[Bond, ...] = ()
    cubic: np.ndarray | None = None
    cubic_axes: np.ndarray | None = None
    moments: np.ndarray | None = None
    field: np.ndarray | None = None
    dipoles: bool = False
    ising: bool = False

    def __post_init__(self):
        """Checks the cell, the bonds and all shapes, and stores the terms as float64 arrays."""
        remedy = "The couplings can be traced, but not `cell` and `positions`."
        require_concrete("Crystal", self.cell, self.positions, remedy=remedy)
        if is_traced(vars(self)):  # `_derivatives.differentiable` checks the values, once known.
            return
        sites = len(self.positions)
        if not self.bonds:
            raise ValueError("a crystal needs at least one pair of sites that are coupled.")
        if abs(np.linalg.det(self.cell)) < 1e-12:
            raise ValueError(f"the lattice vectors {self.cell.tolist()} span no volume.")
        shapes = {
            "anisotropy": (sites, 3, 3), "cubic": (sites,), "cubic_axes": (sites, 3, 3),
            "moments": (sites,), "field": (3,),
        }  # fmt: skip
        for name, shape in shapes.items():
            value = getattr(self, name)
            if value is None:
                continue
            value = np.asarray(value, np.float64)
            if value.shape != shape or not np.isfinite(value).all():
                raise ValueError(
                    f"`{name}` must be finite numbers of the shape {shape}, got {value.tolist()}."
                )
            object.__setattr__(self, name, value)
        for bond in (*self.bonds, *self.biquadratic):
            if not (0 <= bond.source < sites and 0 <= bond.target < sites):
                raise ValueError(f"a bond from site {bond.source} to {bond.target} of {sites}.")
            if not np.isfinite(bond.exchange).all():
                raise ValueError(
                    f"the exchange {np.asarray(bond.exchange).tolist()} is not finite."
                )
        self._check_terms()

    def _check_terms(self) -> None:
        """Refuses terms of the energy that are malformed, or that lack what they depend on."""
        if any(np.ndim(bond.exchange) for bond in self.biquadratic):
            raise ValueError("the `exchange` of a pair in `biquadratic` must be one number.")
        if self.ising and not any(bond.exchange[2, 2] for bond in self.bonds):
            raise ValueError("`ising` spins need an exchange of their z components, got none.")
        axes = self.cubic_axes
        if axes is not None and np.abs(axes @ axes.swapaxes(1, 2) - np.eye(3)).max() > SHELL:
            raise ValueError(f"the rows of `cubic_axes` must be orthonormal, got {axes.tolist()}.")
        if self.moments is not None and self.moments.min() < 0:
            raise ValueError(f"`moments` must not be negative, got {self.moments.tolist()}.")
        if self.moments is None and (self.dipoles or (self.field is not None and self.field.any())):
            raise ValueError("a `field` and `dipoles` need `moments`; give them in Bohr magnetons.")

    @property
    def dimensions(self) -> tuple[bool, bool, bool]:
        """Along which lattice vectors couplings go on."""
        cells = np.abs([bond.cell for bond in (*self.bonds, *self.biquadratic)]).max(0) > 0
        return bool(cells[0]), bool(cells[1]), bool(cells[2])

    def shells(self) -> list[tuple[float, int, float]]:
        """Distance in nm, number of bonds of the cell, and mean J in meV, by distance."""
        by_distance: dict[float, list[float]] = {}
        for bond in self.bonds:
            across = self.positions[bond.target] + bond.cell - self.positions[bond.source]
            distance = round(float(np.linalg.norm(across @ self.cell)), 4)
            by_distance.setdefault(distance, []).append(float(np.trace(bond.exchange)) / 3)
        return [
            (r, len(couplings) // 2, float(np.mean(couplings)))
            for r, couplings in sorted(by_distance.items())
        ]


def join_ends(bonds: Sequence[Bond]) -> tuple[Bond, ...]:
    """Lists every pair from both its ends, as `Crystal` needs it; `bonds` may name one or both.

    Bonds between the same ends in the same cell are added.

    Raises:
        ValueError: if both ends of a pair are there and differ.

    Example:
        >>> from gossamer.physics.spins.crystals import Bond, join_ends
        >>> [bond[:3] for bond in join_ends([Bond(0, 1, (1, 0, 0), np.eye(3))])]
        [(0, 1, (1, 0, 0)), (1, 0, (-1, 0, 0))]
    """
    summed: dict[tuple, np.ndarray] = {}
    for source, target, cell, exchange in bonds:
        if source == target and not any(cell):
            raise ValueError(f"site {source} is coupled to itself; give it as an anisotropy.")
        key = (source, target, tuple(int(step) for step in cell))
        summed[key] = summed.get(key, 0.0) + as_floats(exchange)
    magnitudes = [abs(matrix).max() for matrix in summed.values()]
    largest = as_floats(magnitudes).max(initial=0.0)
    joined = {}
    for (source, target, cell), exchange in summed.items():
        back = (target, source, tuple(-step for step in cell))
        there = summed.get(back, exchange.T).T
        ends_differ = abs(there - exchange).max() > ROUNDING * (1 + largest)
        values = "" if is_traced(exchange, there) else f": {exchange.tolist()} and {there.tolist()}"
        message = (
            f"the coupling of sites {source} and {target} in cell {cell} is not that of the way "
            f"back{values}."
        )
        joined[source, target, cell] = reject_if(ends_differ, message, (exchange + there) / 2)
        joined[back] = joined[source, target, cell].T
    return tuple(
        Bond(source, target, cell, exchange)
        for (source, target, cell), exchange in joined.items()
        if is_traced(exchange) or exchange.any()  # a coupling of zero still has a derivative
    )


def with_shells(
    kind: Kind,
    shells: Sequence[Shell],
    *,
    axis: float = 0.0,
    constant: float = 0.33,
) -> Crystal:
    """A layer whose couplings depend on the distance: first, second, third neighbors.

    Args:
        kind: triangular, honeycomb or square.
        shells: the couplings of first neighbors, of second ones, and so on.
        axis: K, meV, an easy axis out of the plane for K > 0.
        constant: length of the lattice vectors, nm.

    Example:
        >>> from gossamer.physics.spins.crystals import Shell, with_shells
        >>> layer = with_shells("square", [Shell(6.0), Shell(-1.0)], axis=0.5, constant=0.3)
        >>> layer.shells()  # distance in nm, bonds of a cell, J in meV
        [(0.3, 2, 6.0), (0.4243, 2, -1.0)]
    """
    remedy = "The couplings can be traced, but not the lattice `constant`."
    require_concrete("with_shells", constant, remedy=remedy)
    if kind not in BASIS:
        raise ValueError(f"`kind` must be one of {', '.join(BASIS)}; got {kind!r}.")
    cell = np.diag([0.0, 0.0, 1.0])
    cell[:2, :2] = constant * BASIS[kind]
    positions = np.zeros((2 if kind == "honeycomb" else 1, 3))
    positions[1:, :2] = 1 / 3
    xp = array_module(shells, axis)
    bonds = []
    for source, target, steps, across, rank in _neighbors(cell, positions, len(shells)):
        shell = shells[rank]
        direction = np.cross([0.0, 0.0, 1.0], across / np.linalg.norm(across))
        diagonal = as_floats([shell.exchange] * 3) + as_floats([0.0, 0.0, shell.axis])
        exchange = xp.diag(diagonal) - cross_matrix(shell.dmi * direction)
        bonds.append(Bond(source, target, steps, exchange))
    diagonals = as_floats([[0.0, 0.0, value] for value in xp.broadcast_to(axis, len(positions))])
    anisotropy = xp.stack([xp.diag(diagonal) for diagonal in diagonals])
    return Crystal(cell, positions, join_ends(bonds), anisotropy)


def cross_matrix(vector: np.ndarray) -> np.ndarray:
    """The matrix M of a vector D with S M S' = D . (S x S')."""
    x, y, z = vector
    return as_floats([[0.0, z, -y], [-z, 0.0, x], [y, -x, 0.0]])


def _neighbors(cell: np.ndarray, positions: np.ndarray, number: int):
    """Yields the pairs of the `number` nearest shells in the plane.

    Each is its two sites, the cell of the second, their vector in nm, and the index of the shell.
    """
    reach = range(-number - 1, number + 2)
    pairs = []
    for source, target in itertools.product(range(len(positions)), repeat=2):
        for i, j in itertools.product(reach, repeat=2):
            across = (positions[target] - positions[source] + (i, j, 0)) @ cell
            if (distance := float(np.linalg.norm(across))) > 0:
                pairs.append((distance, source, target, (i, j, 0), across))
    distances: list[float] = []
    for distance, source, target, steps, across in sorted(pairs, key=lambda pair: pair[0]):
        if not distances or distance > distances[-1] * (1 + SHELL):
            distances.append(distance)
        if len(distances) > number:
            return
        yield source, target, steps, across, len(distances) - 1
