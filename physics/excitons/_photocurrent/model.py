"""Spectra of absorption and photocurrent for any parameters near an anchor, in milliseconds.

An anchor is a set of parameters at which the exciton is solved exactly (see `poles`).  The sums
over poles of `spectra` are taken at a ladder of fields, and interpolated between its rungs.
The ladder is scaled by the binding energy B of 2s, which makes it fit any material:
2s ionizes near the field B^2 / 3 in reduced units.
"""

import functools
from typing import NamedTuple

import numpy as np
from scipy import fft
from scipy.interpolate import CubicSpline
from scipy.special import expit

from ...units import BOHR, COULOMB, HARTREE, HBAR
from ..hamiltonian import Basis
from ..line_shapes import Profile
from ..materials import Material
from ..spectra import DARK, DEEP
from . import poles

RUNGS = 0.14 * np.sinh(0.035 * np.arange(140))  # forces over B^2: even at first, then geometric
_LATTICE = np.array([0.01, 1 / 150])  # of anchors: in log(1 + rho), and in the shift over B
_ROUNDED = 0.008  # B^2: in weaker forces the barrier is rounded off
_MARGIN = 0.8  # B: spectra are tabulated so far beyond the photon energies of a map


class Parameters(NamedTuple):
    """What a fit varies."""

    field_per_volt: float  # V/um per V
    splitting: float  # 2s above 2p without a field, meV
    zero_field_bias: float  # V
    band_gap: float  # meV
    dielectric: float
    broadening: float  # half width at half maximum, meV
    variance: float  # of the band gap, meV^2; unlike its root, it has an effect to first order
    log_lifetime: float  # of ps

    def fields(self, bias: np.ndarray) -> np.ndarray:
        """The sizes of the fields at biases in V, V/um."""
        return self.field_per_volt * np.abs(bias - self.zero_field_bias)


class Exciton(NamedTuple):
    """Units and levels of a material in surroundings of some dielectric constant."""

    energy: float  # E*, meV
    field: float  # E* / a*, V/um
    screening: float  # rho
    levels: poles.Levels  # meV

    @property
    def binding(self) -> float:
        """The binding energy B of 2s, meV."""
        return -self.levels.bright

    @property
    def ionizing_field(self) -> float:
        """The unit of `RUNGS`, V/um."""
        return (self.binding / self.energy) ** 2 * self.field

    @property
    def window(self) -> np.ndarray:
        """From half way between 1s and 2p to where the basis serves, meV from the gap."""
        return np.array([(self.levels.ground + self.levels.dark) / 2, 0.7 * self.binding])

    def p_shift(self, splitting: float) -> float:
        """The shift of the p states in meV that puts 2s by `splitting` meV above 2p."""
        return self.levels.bright - self.levels.dark - splitting


class Model(NamedTuple):
    """What stays fixed in a fit, and how finely it is resolved."""

    material: Material
    profile: Profile  # shares of the peak field that the light sees
    basis: Basis
    stride: int  # the exciton is solved at every `stride`-th of the `RUNGS`
    coarseness: int  # multiplies the distances between anchors

    def exciton(self, dielectric: float) -> Exciton:
        """The material in other surroundings."""
        mass = float(self.material.reduced_mass)
        energy, length = HARTREE * mass / dielectric**2, BOHR * dielectric / mass
        screening = float(self.material.screening_length) / (dielectric * length)
        levels = poles.Levels(*(energy * level for level in poles.levels(self.basis, screening)))
        return Exciton(energy, energy / length, screening, levels)

    def anchor(self, parameters: Parameters, last: poles.Anchor | None = None) -> poles.Anchor:
        """The point of a lattice in screening and p shift at which the exciton is solved.

        It is the one nearest to the parameters, or the `last` one while that is within one spacing
        of them, which saves solving again.
        """
        exciton, spacing = self.exciton(parameters.dielectric), self.coarseness * _LATTICE
        shift = exciton.p_shift(parameters.splitting) / exciton.energy
        if last is not None:
            screening_distance = np.log1p(exciton.screening) - np.log1p(last.screening)
            shift_distance = (shift - last.p_shift) * exciton.energy / exciton.binding
            if np.all(np.abs([screening_distance, shift_distance]) < spacing):
                return last
        screening = float(np.expm1(spacing[0] * round(np.log1p(exciton.screening) / spacing[0])))
        # Shifts are spaced by a share of the binding energy of 2s, which is minus its level.
        step = -spacing[1] * poles.levels(self.basis, screening).bright
        return poles.Anchor(self.basis, screening, float(step * round(shift / step)))

    def span(self, parameters: Parameters, photon_energy: np.ndarray) -> tuple[float, float]:
        """The range to tabulate for ascending photon energies, E* from the gap."""
        exciton = self.exciton(parameters.dielectric)
        ends = photon_energy[[0, -1]] + _MARGIN * exciton.binding * np.array([-1, 1])
        low, high = (ends - parameters.band_gap) / exciton.energy
        return float(low), float(high)

    def spectra(
        self,
        parameters: Parameters,
        anchor: poles.Anchor,
        span: tuple[float, float],
        fields: np.ndarray,
        photon_energy: np.ndarray,
    ) -> np.ndarray:
        """Absorption and photocurrent over the step of free pairs, ``[num_fields, num, 2]``.

        Args:
            parameters: of the exciton and its lines.
            anchor: the nearby parameters at which the exciton is solved.
            span: the range of energies to tabulate, as the method `span` gives it.
            fields: their peaks if there is a profile, V/um, ``[num_fields]``.
            photon_energy: meV, ``[num]``.
        """
        exciton = self.exciton(parameters.dielectric)
        unit, energy = exciton.energy, photon_energy - parameters.band_gap
        rungs = RUNGS[:: self.stride] * poles.levels(self.basis, anchor.screening).bright ** 2
        seen = np.outer(fields, self.profile.fields)
        rungs = rungs[: np.searchsorted(rungs, seen.max() / exciton.field) + 2]
        loss = HBAR * np.exp(-parameters.log_lifetime)
        grid, table = _tabulate(
            anchor, tuple(rungs.tolist()), span, parameters.broadening / unit, loss / unit
        )
        shift = exciton.p_shift(parameters.splitting) / unit
        table = table @ [1.0, exciton.screening - anchor.screening, shift - anchor.p_shift]
        table = _blur(table, parameters.variance / (unit * (grid[1] - grid[0])) ** 2)
        table = CubicSpline(grid, table, axis=1)(np.clip(energy / unit, *span))
        # Spectra are even in the field.
        ends = (1, np.zeros(table.shape[1:])), "not-a-knot"
        spline = CubicSpline(rungs, table, bc_type=ends)  # pyright: ignore[reportArgumentType]
        at_fields = spline(np.minimum(seen / exciton.field, rungs[-1]))
        # The root has a cusp at zero field, which would catch a fit whose zero is at a bias.
        seen = seen * -np.expm1(-((seen / (_ROUNDED * exciton.ionizing_field)) ** 2))
        barrier = 2 * np.sqrt(COULOMB / parameters.dielectric * seen)[..., None]
        at_fields[..., 1] *= expit(2 * ((energy + DEEP * barrier) / parameters.broadening + 1))
        return np.tensordot(self.profile.weights, at_fields, (0, 1))


@functools.lru_cache(maxsize=4)
def _tabulate(
    anchor: poles.Anchor,
    forces: tuple[float, ...],
    span: tuple[float, float],
    broadening: float,
    loss: float,
) -> tuple[np.ndarray, np.ndarray]:
    """An even grid of energies, and spectra on it with their slopes, ``[num_forces, num, 2, 3]``.

    All is in reduced units; `loss` is hbar over the lifetime.
    """
    grid = np.arange(span[0], span[1] + broadening / 3, broadening / 3)
    ground = poles.levels(anchor.basis, anchor.screening).ground
    table = np.empty((len(forces), len(grid), 6))
    for row, force in zip(table, forces, strict=True):
        energies, strengths = poles.solve(anchor, force)
        energies = np.where(energies[0].imag < 0, energies, np.real(energies))
        width, widening = -2 * energies[0].imag, -2 * np.imag(energies[1:])
        converted = strengths * width / (width + loss)
        converted[1:] += strengths[0] * widening * loss / (width + loss) ** 2
        residues = np.stack([strengths, converted])
        moves = residues[:, :1] * energies * np.array([0, 1, 1])[:, None]
        dark = np.array(DARK) * (3 * ground - 8 * np.cbrt(force**2 / 2))
        inverse = 1 / (np.append(dark, grid + 1j * broadening)[:, None] - energies[0])
        sums = inverse @ residues.reshape(6, -1).T + inverse**2 @ moves.reshape(6, -1).T
        sums = -2 * sums.imag  # The step of free pairs is 1 / (2 pi).
        row[:] = sums[3:] - np.vander(grid, 3) @ np.linalg.solve(np.vander(dark), sums[:3])
    return grid, table.reshape(len(forces), -1, 2, 3)


def _blur(table: np.ndarray, variance: float) -> np.ndarray:
    """Folds axis 1 of ``[num_forces, num, 2]`` with a Gaussian of a variance in steps squared."""
    waves = np.pi * np.arange(table.shape[1]) / table.shape[1]
    damped = np.asarray(fft.dct(table, axis=1)) * np.exp(-variance * waves**2 / 2)[:, None]
    return np.asarray(fft.idct(damped, axis=1))
