"""Spins at zero temperature in a magnetic cell, and the derivatives of their energy.

A magnetic cell is `period` cells of the crystal; its spins are ``[cells * sites, 3]``, with cells
as `order.list_cells` has them.  Minima are sought from random starts, so that those of one energy
show which symmetry the order breaks: it is what differs among them.
"""

import itertools
from collections.abc import Sequence

import numpy as np
from scipy.optimize import minimize

from ...units import BOHR_MAGNETON
from ._fourier import transform
from .crystal import Crystal
from .order import list_cells

MOST_SPINS = 128  # of a magnetic cell whose ground states are sought
STARTS = 32  # random configurations from which the energy is minimized
SAME = 1e-8  # relative difference of energies of ground states
MINOR = 0.25  # of the largest amplitude, below which a mode only follows the order


class MagneticCell:
    """The energy of the spins of `period` cells that repeat."""

    def __init__(self, crystal: Crystal, period: Sequence[int]):
        """Tabulates each term of the energy for the spins of the magnetic cell."""
        self.crystal, self.period = crystal, np.array(period)
        self.cells, sites = list_cells(period), len(crystal.positions)
        self.quadratic = np.real(self._fold(np.zeros(3)))
        self.cubic = self.repeat(np.zeros(sites) if crystal.cubic is None else crystal.cubic)
        axes = crystal.cubic_axes
        self.axes = self.repeat(np.tile(np.eye(3), (sites, 1, 1)) if axes is None else axes)
        self.zeeman = self.repeat(zeeman(crystal))
        # Each biquadratic bond of each cell, with its target folded back into the magnetic cell.
        pairs = list(itertools.product(enumerate(self.cells), crystal.biquadratic))
        self.sources = np.array([place * sites + bond.source for (place, _), bond in pairs], int)
        self.targets = np.array(
            [self.locate(cell + bond.cell) * sites + bond.target for (_, cell), bond in pairs], int
        )
        self.steps = np.array([bond.cell for _, bond in pairs]).reshape(-1, 3)
        self.biquadratic = np.array([bond.exchange for _, bond in pairs], float)

    def repeat(self, values: np.ndarray) -> np.ndarray:
        """Repeats values of the sites of one cell, ``[sites, ...]``, for all its spins."""
        return np.concatenate([values] * len(self.cells))

    def locate(self, cells: np.ndarray) -> np.ndarray:
        """For cells ``[..., 3]`` anywhere in the crystal, the index of their copy in this cell."""
        inside = np.moveaxis(cells % self.period, -1, 0)
        return np.asarray(np.ravel_multi_index(tuple(inside), tuple(self.period)))

    def energy(self, spins: np.ndarray) -> tuple[float, np.ndarray]:
        """The energy in meV of spins ``[spins, 3]``, and its gradient in their shape."""
        field = (self.quadratic @ spins.ravel()).reshape(-1, 3)
        # The components of each spin along the edges of its cube, for the cubic anisotropy.
        edges = np.einsum("nab,nb->na", self.axes, spins)
        cosines = np.sum(spins[self.sources] * spins[self.targets], 1)
        energy = np.sum(spins * (field / 2 + self.zeeman)) + self.cubic @ np.sum(edges**4, 1)
        # Bonds are listed from both ends, so each pair appears twice.
        energy += self.biquadratic @ cosines**2 / 2
        field += self.zeeman + 4 * np.einsum("n,na,nab->nb", self.cubic, edges**3, self.axes)
        pulls = (2 * self.biquadratic * cosines)[:, None] * spins[self.targets]
        np.add.at(field, self.sources, pulls)
        return -float(energy), -field

    def hessian(self, spins: np.ndarray, vector: np.ndarray) -> np.ndarray:
        """The energy's Hessian, ``[spins, spins, 3, 3]``, meV, for a wave around `spins`.

        `vector` is its q in reciprocal lattice vectors. The spins count as free vectors: that their
        length is fixed is left to the caller.
        """
        num_spins = len(spins)
        total = self._fold(vector).reshape(num_spins, 3, num_spins, 3).transpose(0, 2, 1, 3).copy()
        # The cubic anisotropy C (S . e)^4 gives 12 C (S . e)^2 e e for each edge e.
        edges = np.einsum("nab,nb->na", self.axes, spins)
        on_site = np.einsum("n,nk,nka,nkb->nab", 12 * self.cubic, edges**2, self.axes, self.axes)
        total[np.arange(num_spins), np.arange(num_spins)] += on_site
        # B (S . S')^2 gives 2 B S' S' on a site, and 2 B (S . S' + S' S) between the two.
        here, there = spins[self.sources], spins[self.targets]
        strength = 2 * self.biquadratic[:, None, None]
        phases = np.exp(2j * np.pi * self.steps @ vector)[:, None, None]
        mixed = (
            np.sum(here * there, 1)[:, None, None] * np.eye(3) + there[..., None] * here[:, None]
        )
        np.add.at(total, (self.sources, self.sources), strength * there[..., None] * there[:, None])
        np.add.at(total, (self.sources, self.targets), strength * phases * mixed)
        return -total

    def _fold(self, vector: np.ndarray) -> np.ndarray:
        """The matrix J(q) + 2 A among the spins of the magnetic cell, ``[3 spins, 3 spins]``.

        It sums the crystal's matrices at all wave vectors that fold onto q in the smaller zone.
        """
        waves = self.cells / self.period
        couplings = transform(self.crystal, vector + waves)
        phases = np.exp(-2j * np.pi * self.cells @ waves.T) / len(waves)
        blocks = np.tensordot(phases, couplings, 1)[self.locate(self.cells - self.cells[:, None])]
        return blocks.transpose(0, 2, 1, 3).reshape(len(waves) * couplings.shape[1], -1)


def zeeman(crystal: Crystal) -> np.ndarray:
    """The field times the moments, ``[sites, 3]``, meV."""
    if crystal.field is None or crystal.moments is None:
        return np.zeros((len(crystal.positions), 3))
    return BOHR_MAGNETON * np.outer(crystal.moments, crystal.field)


def fits(crystal: Crystal, period: Sequence[int]) -> bool:
    """Whether a magnetic cell is small enough to be solved."""
    return int(np.prod(period)) * len(crystal.positions) <= MOST_SPINS


def find_ground_states(cell: MagneticCell) -> np.ndarray:
    """The states of the lowest energy that was found, ``[states, spins, 3]``."""
    starts = np.random.default_rng(0).normal(size=(STARTS, len(cell.cubic), 3))
    relax = _flip if cell.crystal.ising else _turn
    states = np.array([relax(cell, _normalize(start)) for start in starts])
    energies = np.array([cell.energy(state)[0] for state in states])
    ranks = np.argsort(energies, kind="stable")
    return states[ranks[energies[ranks] <= energies.min() + SAME * np.abs(energies).max()]]


def find_differences(cell: MagneticCell, states: np.ndarray) -> np.ndarray:
    """Orthonormal modes ``[modes, spins, 3]`` in which ground states differ; none if all agree."""
    sources = [bond.source for bond in cell.crystal.bonds]
    is_coupled = cell.repeat(np.isin(np.arange(len(cell.crystal.positions)), sources))
    spread = ((states - states.mean(0)) * is_coupled[:, None]).reshape(len(states), -1)
    _, amplitudes, modes = np.linalg.svd(spread / np.sqrt(spread.size), full_matrices=False)
    return modes[amplitudes > max(MINOR * amplitudes[0], 1e-2)].reshape(-1, *states.shape[1:])


def _normalize(vectors: np.ndarray) -> np.ndarray:
    return vectors / np.linalg.norm(vectors, axis=-1, keepdims=True)


def _turn(cell: MagneticCell, start: np.ndarray) -> np.ndarray:
    """Relaxes vector spins ``[spins, 3]`` into the nearest minimum of the energy."""
    scale = np.abs(cell.quadratic).max() or 1.0

    def energy(flat: np.ndarray) -> tuple[float, np.ndarray]:
        # The optimizer moves free vectors. They are normalized, so only the gradient across each
        # spin counts.
        lengths = np.linalg.norm(flat.reshape(-1, 3), axis=1, keepdims=True)
        spins = flat.reshape(-1, 3) / lengths
        value, gradient = cell.energy(spins)
        gradient = (gradient - spins * np.sum(gradient * spins, 1, keepdims=True)) / lengths
        return value / scale, gradient.ravel() / scale

    options = {"ftol": 0.0, "gtol": 1e-9, "maxiter": 1000}
    minimum = minimize(energy, start.ravel(), jac=True, method="L-BFGS-B", options=options)
    return _normalize(minimum.x.reshape(-1, 3))


def _flip(cell: MagneticCell, start: np.ndarray) -> np.ndarray:
    """Flips Ising spins, the most strained first, until no flip lowers the energy."""
    signs, couplings = np.sign(start[:, 2]), cell.quadratic[2::3, 2::3]
    couplings = couplings - np.diag(np.diag(couplings))  # a spin flips with its images
    while (held := signs * (couplings @ signs + cell.zeeman[:, 2])).min() < -1e-12:
        signs[np.argmin(held)] *= -1
    return signs[:, None] * np.array([0.0, 0.0, 1.0])
