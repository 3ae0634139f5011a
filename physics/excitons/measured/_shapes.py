"""The widths and the area of each line as it is seen, with their errors.

A fit takes several Voigt components for a line that has another shape.
So a line is described by the sum of its components: by the full width and the area of that
sum, and by the Lorentzian and the Gaussian part of the one Voigt profile that is nearest to it.
Errors are propagated linearly from the fit.
"""

from typing import NamedTuple

import numpy as np
from scipy.optimize import least_squares

from . import _search
from ._search import Components, Trial

_GAUSSIAN = np.sqrt(8 * np.log(2))  # full width of a Gaussian, in standard deviations
_RESTRAINT = 0.3  # of its own width or amplitude: how far a component's linear model holds
_GRID = np.linspace(-4, 4, 401)  # around a line, in its half widths


class Estimate(NamedTuple):
    """A number with its standard deviation."""

    value: float
    error: float


class Shape(NamedTuple):
    """One line; all widths are full widths at half maximum, in meV."""

    maximum: Estimate  # its photon energy, meV
    width: Estimate
    lorentzian: Estimate  # the homogeneous part
    gaussian: Estimate  # of disorder and of the instrument
    area: Estimate  # meV times the unit of the spectrum
    curve: np.ndarray  # [num]: what the line adds to the background


def describe_lines(trial: Trial) -> tuple[Shape, ...]:
    """Describes the shape of each of `trial.lines`."""
    return tuple(_describe(trial, parts) for parts in trial.blends)


def _describe(trial: Trial, parts: list[int]) -> Shape:
    """Describes the line that is made of some components."""
    table = trial.components.values[parts]
    spread = _restrain_others(trial.components, parts)
    values, (variances, positions, widths, amplitudes) = table.ravel(), table.T
    center = np.average(positions, weights=amplitudes)
    reach = np.max(_search.half_width(widths, variances) + np.abs(positions - center))
    energy = center + reach * _GRID
    profile, slopes = _sum_components(energy, values)

    nearest = values if len(parts) == 1 else _fit_voigt(energy, profile, center, reach)
    # How that profile's variance, position, half width and amplitude follow the noise.
    moves = np.linalg.lstsq(_sum_components(energy, nearest)[1], slopes, rcond=None)[0] @ spread
    (variance, _, width, _), step = nearest, 1e-6

    def voigt_width(more_width: float = 0.0, more_variance: float = 0.0) -> float:
        return float(2 * _search.half_width(width + more_width, variance + more_variance))

    moved = (voigt_width(step) - voigt_width()) * moves[2]
    moved += (voigt_width(0.0, step) - voigt_width()) * moves[0]
    seen = voigt_width() if len(parts) == 1 else _measure_width(energy, profile)
    gaussian, wider = _GAUSSIAN * np.sqrt(variance + np.array([0, np.linalg.norm(moves[0])]))
    return Shape(
        _find_maximum(energy, profile, slopes @ spread),
        Estimate(seen, float(np.hypot(np.linalg.norm(moved) / step, seen - voigt_width()))),
        Estimate(float(2 * width), float(2 * np.linalg.norm(moves[2]))),
        Estimate(float(gaussian), float(wider - gaussian)),  # which stays finite near zero
        Estimate(
            float(np.pi * amplitudes.sum()), float(np.pi * np.linalg.norm(spread[3::4].sum(0)))
        ),
        trial.components.curves[:, parts].sum(axis=1),
    )


def _restrain_others(components: Components, parts: list[int]) -> np.ndarray:
    """Returns the spread [4 parts, any] of components, if the others move only by `_RESTRAINT`.

    In a linear model, components that overlap make up for each other without limit, by amplitudes
    and widths that would long be negative.
    """
    variances, _, widths, amplitudes = components.values.T
    breadths = _search.half_width(widths, variances)
    reach = _RESTRAINT * np.stack([breadths**2, breadths, breadths, amplitudes], axis=1)
    is_own = np.repeat(np.isin(np.arange(len(reach)), parts), 4)
    is_held = ~is_own & (reach.ravel() > 0)
    rows = components.spread[is_held] / reach.ravel()[is_held, None]
    # A component without any effect has rows so long that their rounding would hold all others.
    rows /= np.maximum(np.linalg.norm(rows, axis=1, keepdims=True) / 1e8, 1)
    triangle = np.linalg.qr(np.vstack([np.eye(rows.shape[1]), rows]), mode="r")
    own = components.spread.reshape(len(reach), 4, -1)[parts].reshape(4 * len(parts), -1)
    return np.linalg.solve(np.transpose(triangle), own.T).T


def _sum_components(energy: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns absorptive Voigt lines [num] and their slopes, for flat values of `Components`."""
    variances, positions, widths, amplitudes = values.reshape(-1, 4).T
    kernels = _search.voigt(energy, variances, positions, widths)
    slopes = _search.component_slopes(kernels, amplitudes, np.full(len(amplitudes), 1j))
    return slopes[:, 3::4] @ amplitudes, slopes


def _fit_voigt(energy: np.ndarray, profile: np.ndarray, center: float, reach: float) -> np.ndarray:
    """Fits a Voigt line to a profile; returns its variance, position, half width and amplitude."""
    height, least = profile.max(), 1e-3 * reach
    solution = least_squares(
        lambda x: _sum_components(energy, x)[0] - profile / height,
        [(reach / 3) ** 2, center, reach / 3, reach],
        jac=lambda x: _sum_components(energy, x)[1],  # pyright: ignore[reportArgumentType]
        bounds=([least**2, -np.inf, least, 0], np.inf),
        x_scale=[reach**2, reach, reach, reach],
    )
    return solution.x * [1, 1, 1, height]


def _find_maximum(energy: np.ndarray, profile: np.ndarray, moves: np.ndarray) -> Estimate:
    """Finds the top of a parabola through three points, which noise moves by `moves` [num, any]."""
    top = int(np.clip(profile.argmax(), 1, len(energy) - 2))
    curvature = profile[top - 1 : top + 2] @ [1, -2, 1]
    shift = (energy[0] - energy[1]) / (2 * curvature)  # for a unit of difference of the outer two
    position = energy[top] + shift * (profile[top + 1] - profile[top - 1])
    return Estimate(
        float(position), float(np.linalg.norm(shift * (moves[top + 1] - moves[top - 1])))
    )


def _measure_width(energy: np.ndarray, profile: np.ndarray) -> float:
    """Measures the distance of the outermost points at half the maximum."""
    half = profile.max() / 2
    first, last = np.clip(np.flatnonzero(profile >= half)[[0, -1]], 1, len(energy) - 2)
    low, high = (
        np.interp(half, profile[pair], energy[pair])
        for pair in ([first - 1, first], [last + 1, last])
    )
    return float(high - low)
