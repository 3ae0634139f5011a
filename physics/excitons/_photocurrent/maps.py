"""A measured map with its noise, and the linear part of fitting it.

Contacts, gain and dark current change with the bias in ways that no model of the exciton knows.  So
each spectrum has its own amounts of absorption and of photocurrent, of either sign, and its own
straight background; they follow from the other parameters by linear least squares.

References:
    G. H. Golub, V. Pereyra, "The differentiation of pseudo-inverses and nonlinear least squares
        problems whose variables separate", SIAM Journal on Numerical Analysis 10, 413, 1973.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike
from scipy.ndimage import median_filter

from ..materials import check_energy

FEWEST = 4, 20  # biases and photon energies that a map must have
LINEAR = 4  # linear parameters of each spectrum: absorption, photocurrent, offset and slope
_RIDGE = 1e-6  # squared: shapes below a thousandth of the absorption of free pairs count as 0
_SPIKE = 6.0  # times the noise by which a point must stand out to be dropped


class Map(NamedTuple):
    """Spectra at ascending biases and photon energies."""

    photon_energy: np.ndarray  # [num], meV
    bias: np.ndarray  # [num_bias], V
    current: np.ndarray  # [num_bias, num], interpolated where it was not measured
    is_measured: np.ndarray  # [num_bias, num]
    noise: np.ndarray  # [num_bias]: standard deviation of a point

    def within(self, low: float, high: float) -> "Map":
        """The part between two photon energies."""
        kept = (self.photon_energy >= low) & (self.photon_energy <= high)
        return self._replace(
            photon_energy=self.photon_energy[kept],
            current=self.current[:, kept],
            is_measured=self.is_measured[:, kept],
        )

    def backgrounds(self) -> np.ndarray:
        """A constant and a slope, ``[num, 2]``."""
        energy = self.photon_energy
        return np.vander((energy - energy.mean()) / np.ptp(energy), 2)

    def project(self, spectra: np.ndarray) -> np.ndarray:
        """Fits each spectrum by `k` shapes ``[num_bias, num, k]`` and a straight background.

        Returns the fitted map, ``[num_bias, num]``.
        """
        line = np.broadcast_to(self.backgrounds(), (*self.current.shape, 2))
        columns = np.concatenate([spectra, line], axis=-1)
        rows = (columns * self.is_measured[..., None]).swapaxes(1, 2)
        # In strong fields all absorption becomes current, in weak ones none: the ridge decides.
        ridge = np.diag([_RIDGE * len(self.photon_energy)] * spectra.shape[-1] + [0, 0])
        ridge += 1e-12 * np.eye(len(ridge))  # for a spectrum that misses the window
        amounts = np.linalg.solve(rows @ columns + ridge, rows @ self.current[..., None])
        return (columns @ amounts)[..., 0]

    def residuals(self, fitted: np.ndarray) -> np.ndarray:
        """Measured less fitted over the noise, 0 where nothing was measured."""
        return (self.current - fitted) * self.is_measured / self.noise[:, None]

    def reweigh(self, fitted: np.ndarray) -> "Map":
        """The map with each spectrum's scatter about a fit as its noise, so misfits weigh less."""
        squares = np.sum((self.current - fitted) ** 2 * self.is_measured, axis=1)
        noise = np.sqrt(squares / np.maximum(self.is_measured.sum(axis=1) - LINEAR, 1))
        return self._replace(noise=np.maximum(noise, _least_noise(self.current)))

    def misfit(self, fitted: np.ndarray) -> float:
        """The scatter about a fit, divided by the scatter between neighboring points."""
        rows = zip(self.current - fitted, self.is_measured, strict=True)
        steps = [np.std(np.diff(left[known])) / np.sqrt(2) for left, known in rows]
        ratios = self.reweigh(fitted).noise / np.maximum(steps, _least_noise(self.current))
        return float(np.sqrt(np.mean(ratios**2)))

    def shows_field(self, fitted: np.ndarray) -> bool:
        """Whether a fit clearly beats one spectrum of any shape, scaled for each bias."""
        line = np.linalg.qr(self.backgrounds())[0]
        values = np.where(self.is_measured, self.current, fitted) / self.noise[:, None]
        shape = np.linalg.svd(values - values @ line @ line.T, full_matrices=False)[2][0]
        shape *= np.sqrt(len(shape))
        rigid = self.project(np.broadcast_to(shape[:, None], (*values.shape, 1)))
        chi_squared, rigid_chi_squared = (
            np.sum(self.residuals(model) ** 2) for model in (fitted, rigid)
        )
        num_bias, num = values.shape
        variance = chi_squared / (self.is_measured.sum() - LINEAR * num_bias)
        # Each parameter takes 1 from chi squared, give or take the root of 2.
        return (rigid_chi_squared - chi_squared) / variance + num - num_bias > 3 * np.sqrt(
            2 * (num + num_bias)
        )

    def despike(self, fitted: np.ndarray) -> "Map":
        """The map without single points that stand far out of both the fit and their neighbors."""
        residuals = self.residuals(fitted)
        rough = np.abs(residuals - median_filter(residuals, (1, 5), mode="mirror"))
        typical = np.maximum(_scatter(residuals), _least_noise(self.current) / self.noise)
        # Bright lines have more noise than the rest of their spectrum.
        local = 1.4826 * median_filter(np.abs(residuals), (1, 15), mode="mirror")
        is_spike = np.minimum(rough, np.abs(residuals)) > _SPIKE * np.maximum(
            typical[:, None], local
        )
        return self._replace(is_measured=self.is_measured & ~is_spike)


def prepare(photon_energy: ArrayLike, bias: ArrayLike, current: ArrayLike) -> Map:
    """Checks and sorts a map, without its empty or flat spectra; see `fit_photocurrent`."""
    energy, bias, current = (
        np.asarray(array, np.float64) for array in (photon_energy, bias, current)
    )
    if energy.ndim != 1 or bias.ndim != 1 or current.shape != (bias.size, energy.size):
        raise ValueError(
            f"`current` must have a row for each `bias` and a column for each `photon_energy`; got "
            f"the shapes {current.shape}, {bias.shape} and {energy.shape}."
        )
    if not (np.isfinite(energy).all() and np.isfinite(bias).all()):
        raise ValueError("`photon_energy` and `bias` must be finite; only `current` may hold NaN.")
    check_energy("photon_energy", energy.min(initial=np.inf))
    rows, columns = np.argsort(bias, kind="stable"), np.argsort(energy, kind="stable")
    energy, bias, current = energy[columns], bias[rows], current[np.ix_(rows, columns)]
    known = np.isfinite(current)
    useful = [
        index
        for index, row in enumerate(current)
        if known[index].sum() >= FEWEST[1] and np.ptp(row[known[index]])
    ]
    if len(set(bias[useful])) < FEWEST[0]:
        raise ValueError(
            f"The map must have spectra at {FEWEST[0]} biases or more, each of at least "
            f"{FEWEST[1]} points and not constant; got {len(set(bias[useful]))}."
        )
    filled = np.stack(
        [np.interp(energy, energy[known[index]], current[index, known[index]]) for index in useful]
    )
    # Second differences remove a smooth signal; those of white noise have 6 times its variance.
    noise = [_scatter(np.diff(current[index, known[index]], 2)) / np.sqrt(6) for index in useful]
    # No start explains a spectrum better than this, however smooth it is.
    noise = np.maximum(noise, 0.03 * _scatter(filled - np.median(filled, axis=1, keepdims=True)))
    return Map(energy, bias[useful], filled, known[useful], np.maximum(noise, _least_noise(filled)))


def _scatter(values: np.ndarray) -> np.ndarray:
    """A standard deviation about 0 along the last axis, from the median so as to ignore spikes."""
    return 1.4826 * np.median(np.abs(values), axis=-1)


def _least_noise(current: np.ndarray) -> np.ndarray:
    """A floor for the noise of each spectrum, ``[num_bias]``: the model's interpolation error."""
    heights = np.ptp(median_filter(current, (1, 3)), axis=1)
    return 2e-3 * np.maximum(heights, 1e-3 * np.ptp(current, axis=1).max())
