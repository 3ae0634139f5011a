"""Linear spin waves around a crystal's ground state, and whether that state is stable.

`magnons` has the equations. Wave vectors are in the reciprocal vectors of the crystal's cell.
"""

import math

import numpy as np
from scipy.ndimage import minimum_filter
from scipy.optimize import minimize

from . import _ground
from .crystal import Crystal
from .order import FINEST, ROUNDING, find_coarse_period, find_period, list_cells

# Shares of the largest curvature. The minimizer leaves errors of about 1e-8.
ZERO_MODE = 1e-7  # a mode with less curvature costs no energy
_UNSTABLE = 1e-6  # a mode with more negative curvature is an instability

_DESCENTS = 3  # local minima of the grid of wave vectors that are refined, besides q = 0


class SpinWaves:
    """The energy of a magnetic cell, to second order in the tilts from its lowest state."""

    def __init__(self, cell: _ground.MagneticCell):
        """Relaxes the spins of the cell."""
        self.cell = cell
        self.spins = spins = _ground.find_ground_states(cell)[0]  # [spins, 3]
        energy, gradient = cell.energy(spins)
        self.energy_per_spin = energy / len(spins)  # meV
        moments = cell.crystal.moments
        self.lengths = np.ones(len(spins)) if moments is None else cell.repeat(moments) / 2
        # Two directions in which each spin can tilt, from the axis that is least parallel to it.
        first = np.cross(spins, np.eye(3)[np.argmin(np.abs(spins), 1)])
        first /= np.linalg.norm(first, axis=1, keepdims=True)
        self.frames = np.stack([first, np.cross(spins, first)], 1)  # [spins, 2, 3]
        # A tilted spin of fixed length loses some of its component along its local field.
        self.local_fields = -np.sum(spins * gradient, 1)  # [spins], meV

    def curvature(self, vector: np.ndarray) -> np.ndarray:
        """Returns the Hessian H of the tilts at a wave vector, ``[2 spins, 2 spins]``, meV."""
        hessian = self.cell.hessian(self.spins, vector)
        blocks = self.frames[:, None] @ hessian @ self.frames.swapaxes(1, 2)[None]
        on_site = np.diag(np.repeat(self.local_fields, 2))
        return blocks.swapaxes(1, 2).reshape(on_site.shape) + on_site

    def energies(self, vector: np.ndarray) -> np.ndarray:
        """Returns the magnon energies ``[bands]`` at a wave vector, meV, rising."""
        root, turn = self._factorize(vector)
        return np.maximum(np.linalg.eigvalsh(root.conj().T @ turn @ root)[len(self.spins) :], 0)

    def modes(self, vector: np.ndarray) -> np.ndarray:
        """Returns each band's tilts u, ``[bands, spins, 3]``, scaled so that u^+ H u is its energy.

        Goldstone modes have no such scale, and are returned as zeros.
        """
        root, turn = self._factorize(vector)
        bands = slice(len(self.spins), None)
        energies, states = np.linalg.eigh(root.conj().T @ turn @ root)
        energies, tilts = np.maximum(energies[bands], 0), (turn @ root @ states[:, bands]).T
        # So far u^+ H u is the squared energy.
        least_cost = ZERO_MODE * self.local_fields.max() * np.sum(np.abs(tilts) ** 2, 1)
        is_gapped = (energies**2 > least_cost) & (energies > ROUNDING * self.local_fields.max())
        tilts /= np.sqrt(np.where(is_gapped, energies, np.inf))[:, None]
        return np.einsum("bnt,nta->bna", tilts.reshape(len(tilts), -1, 2), self.frames)

    def is_stable(self, vectors: np.ndarray) -> bool:
        """Tells whether no wave lowers the energy, at `vectors` or elsewhere in the zone."""
        period, is_periodic = self.cell.period, np.array(self.cell.crystal.dimensions)
        # An even number of points along each axis of the magnetic zone includes its boundary.
        counts = np.where(is_periodic, 2 * np.ceil(FINEST / (2 * period)), 1).astype(int)
        spacing = 1 / (counts * period)
        grid = list_cells(counts.tolist()) * spacing
        curvatures = np.array([np.linalg.eigvalsh(self.curvature(q)) for q in (*grid, *vectors)])
        tolerance = _UNSTABLE * max(curvatures.max(), self.local_fields.max())
        if curvatures.min() < -tolerance:
            return False
        if not is_periodic.any():
            return True

        # An instability can be far narrower than the grid. That of a spiral with a slightly wrong
        # pitch lies right beside q = 0.
        steps = np.diag(spacing)[is_periodic]
        simplex = np.vstack([np.zeros(len(steps)), np.eye(len(steps)) / 2])
        options = {"initial_simplex": simplex, "xatol": 1e-3, "fatol": tolerance}

        def lowest_curvature(offset: np.ndarray, start: np.ndarray) -> float:
            return np.linalg.eigvalsh(self.curvature(start + offset @ steps))[0]

        softest = curvatures[: len(grid), 0]
        nearby = minimum_filter(softest.reshape(tuple(counts)), size=3, mode="wrap").ravel()
        minima = sorted(np.flatnonzero(softest == nearby), key=lambda index: softest[index])
        descents = (
            minimize(lowest_curvature, simplex[0], (grid[index],), "Nelder-Mead", options=options)
            for index in {0, *minima[:_DESCENTS]}
        )
        return all(descent.fun >= -tolerance for descent in descents)

    def _factorize(self, vector: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Returns R with H = R R^+, and the matrix T of the precession.

        By Colpa's method the frequencies are the eigenvalues of the Hermitian R^+ T R, of which the
        upper half are positive.
        """
        values, states = np.linalg.eigh(self.curvature(vector))
        # The precession turns one tilt into the other, at a rate of 1 / S.
        turn = np.kron(np.diag(1 / self.lengths), [[0, -1j], [1j, 0]])
        return states * np.sqrt(np.maximum(values, 0)), turn


def expand_ground_state(crystal: Crystal) -> SpinWaves:
    """Finds the lowest state with a period of up to 12 cells, and expands the energy around it.

    Raises:
        ValueError: if the magnetic cell has too many spins.
    """
    # J(q) suggests the period, but an anisotropy or a field may lock the spins into a simpler one.
    periods = dict.fromkeys([find_coarse_period(crystal), find_period(crystal, within=ROUNDING)])
    candidates = [
        SpinWaves(_ground.MagneticCell(crystal, period))
        for period in periods
        if _ground.fits(crystal, period)
    ]
    if not candidates:
        raise ValueError(
            f"magnons need an order that repeats within {_ground.MOST_SPINS} spins; this one "
            f"does after {min(map(math.prod, periods)) * len(crystal.positions)}."
        )
    coarse, fine = candidates[0], candidates[-1]
    gain = coarse.energy_per_spin - fine.energy_per_spin
    return fine if gain > _ground.SAME * abs(coarse.energy_per_spin) else coarse
