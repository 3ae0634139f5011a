"""The search for lines that all models of a spectrum share.

A line enters a spectrum as Re g(E) K(E - E_k + i gamma_k), where K(z) is 1 / z folded with a
Gaussian and the response g is that of the model.  The Gaussian is that of the instrument and of
disorder.  Lines are added one by one, each where it explains most, while they explain
more than noise does.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from scipy.special import wofz

BACKGROUND = 4  # degree of the polynomial that is the background
MOST = 8  # lines that are fitted to a spectrum, at most
START_WIDTHS = np.geomspace(1, 32, 6)  # half widths of a new line to try, in 1.5 spacings of points


class Resonance(NamedTuple):
    """One fitted line."""

    energy: float  # meV
    error: float  # its standard deviation, meV
    width: float  # homogeneous half width at half maximum, meV
    height: float  # what the line adds or takes away at most, in the unit of the spectrum
    breadth: float  # half width at half maximum as it is seen, meV
    strength: float  # proportional to its area

    def is_at(self, energy: float) -> bool:
        """Tells whether someone who points at `energy` may mean this line."""
        return abs(self.energy - energy) < max(self.breadth, 3.0)


class Components(NamedTuple):
    """The K Voigt profiles of a fit, whatever its model."""

    values: np.ndarray  # [K, 4]: the Gaussian's variance, position, half width, amplitude
    spread: np.ndarray  # [4 K, any]: times its transpose, the covariance of the flat values
    curves: np.ndarray  # [num, K]: what each adds to the background


class Trial(NamedTuple):
    """A model with some lines, fitted."""

    values: np.ndarray  # its parameters
    lines: list[Resonance]
    computed: np.ndarray  # [num]
    background: np.ndarray  # [num]
    residuals: np.ndarray  # [num]: computed less measured, weighted
    responses: np.ndarray  # [1, num]: g of a line of positive strength; [2, num]: of any phase
    smooth: np.ndarray  # [num, num_terms]: the terms of the background, weighted
    components: Components
    blends: Sequence[list[int]] = ()  # of a finished fit, the components of each line


def add_lines(
    energy: np.ndarray,
    empty: Trial,
    add: Callable[[Trial, float, float], Trial],
    hints: Sequence[float] = (),
) -> Trial:
    """Adds as many lines to a fit as stand out of the noise.

    Args:
        energy: meV, ``[num]``, ascending.
        empty: the fit without lines, or with those that are known.
        add: fits again, with one more line that starts at a position and a width.
        hints: positions in meV at which a line is fitted, however little it explains.
    """
    num = len(energy)
    # A line's gain is four times the log likelihood that it adds.  It must exceed twice the penalty
    # of the Bayesian information criterion for its position, width and one or two amplitudes.
    needed = 2 * (2 + len(empty.responses)) * np.log(num)
    trials, gains = [empty], [np.inf]
    while len(trials[-1].lines) < MOST and gains[-1] >= needed:
        trials.append(add(trials[-1], *_strongest(energy, trials[-1])))
        gains.append(2 * num * np.log(noise(trials[-2]) / noise(trials[-1])))
    # The residual of the richest fit is noise, and gives the number of correlated points.
    # In a smooth spectrum they are all correlated: there a line counts if it halves the squares.
    needed = max(needed, min(needed * correlation_length(trials[-1].residuals), num * np.log(2)))
    while gains.pop() < needed:
        trials.pop()
    trial = trials[-1]
    for hint in hints:
        if not any(line.is_at(hint) for line in trial.lines):
            trial = add(trial, *_strongest(energy, trial, hint))
    if not any(line.height for line in trial.lines):
        raise ValueError("There is no line that stands out of the noise.")
    lines, blends = zip(*_merge_blends(trial.lines, hints), strict=True)
    return trial._replace(lines=[*lines], blends=blends)


def _merge_blends(
    lines: Sequence[Resonance], hints: Sequence[float] = ()
) -> list[tuple[Resonance, list[int]]]:
    """Returns lines as they are seen, ascending, each with the indices of its unresolved parts.

    Real lines are no Voigt profiles, and take several.  Their center is weighted by height, and its
    error includes the distance from the highest.  Lines nearest to hints stay apart.
    """
    hinted = {min(lines, key=lambda line: abs(line.energy - hint)) for hint in hints}
    rest = sorted((line for line in lines if line.height), key=lambda line: -line.height)
    merged = []
    while rest:
        highest, *rest = rest
        blends = [line for line in rest if _blends(line, highest) and not {line, highest} <= hinted]
        parts = [highest, *blends]
        rest = [line for line in rest if line not in parts]
        if len(parts) > 1:
            energies, errors, _, heights, _, strengths = np.array(parts).T
            center = float(np.average(energies, weights=heights))
            error = np.hypot(min(errors.min(), highest.breadth / 2), center - highest.energy)
            highest = highest._replace(energy=center, error=float(error), strength=sum(strengths))
        merged.append((highest, [lines.index(part) for part in parts]))
    return sorted(merged)


def _blends(line: Resonance, higher: Resonance) -> bool:
    """Tells whether a line is unresolved from a higher one; a far narrower line stays distinct."""
    reach = higher.breadth + 0.8 * min(line.breadth, higher.breadth)
    return abs(line.energy - higher.energy) < reach and line.breadth > higher.breadth / 4


def voigt(
    energy: np.ndarray, variance: float | np.ndarray, positions: np.ndarray, widths: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the complex Voigt kernel K and two derivatives by energy, each ``[num, lines]``.

    `variance` is that of the Gaussian in meV^2, `widths` are Lorentzian half widths in meV.
    """
    root = np.sqrt(2 * variance)
    z = (energy[:, None] - positions + 1j * widths) / root
    kernel = wofz(z) * (-1j * np.sqrt(np.pi) / root)  # tends to 1 / (E - E_k + i gamma)
    first = (2 / root - 2 * z * kernel) / root
    return kernel, first, -(2 * kernel + 2 * z * root * first) / root**2


def component_slopes(
    kernels: tuple[np.ndarray, np.ndarray, np.ndarray], amplitudes: np.ndarray, phases: np.ndarray
) -> np.ndarray:
    """Returns the slopes ``[num, 4 K]`` of sum Re(phase amplitude K), ordered as `Components`."""
    kernel, first, second = (phases * array for array in kernels)
    # The derivative by the variance of a Gaussian is half the second derivative by energy.
    slopes = second * amplitudes / 2, -first * amplitudes, 1j * first * amplitudes, kernel
    return np.stack(slopes, axis=-1).real.reshape(len(kernel), -1)


def half_width(widths: np.ndarray, variance: float | np.ndarray) -> np.ndarray:
    """Computes the half width at half maximum of Voigt lines, by Olivero and Longbothum (1977)."""
    return 0.5346 * widths + np.sqrt(0.2166 * widths**2 + 2 * np.log(2) * variance)


def limits(energy: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns lower and upper bounds ``[3]`` of a Gaussian's variance, a position, a half width."""
    span, spacing = np.ptp(energy), np.median(np.diff(energy))
    low = np.array([(spacing / 4) ** 2, energy[0], spacing / 2])
    return low, np.array([(span / 20) ** 2, energy[-1], span / 6])


def polynomials(energy: np.ndarray, degree: int = BACKGROUND) -> np.ndarray:
    """Returns the terms of a smooth background, ``[num, degree + 1]``."""
    place = 2 * (energy - energy[0]) / (energy[-1] - energy[0]) - 1
    return np.polynomial.chebyshev.chebvander(place, degree)


def noise(trial: Trial) -> float:
    """Returns the root mean square of the residuals."""
    return float(np.sqrt(np.mean(trial.residuals**2)))


def correlation_length(residuals: np.ndarray) -> float:
    """Returns the number of neighboring points that share their noise, at least 1.

    It is the integrated autocorrelation (1 + r) / (1 - r) of noise whose neighbors correlate by r.
    """
    r = np.sum(residuals[1:] * residuals[:-1]) / np.sum(residuals**2)
    return float(max(1.0, (1 + r) / (1 - r)))


def deviations(slopes: np.ndarray) -> np.ndarray:
    """Returns parameters' standard deviations, for slopes ``[num, parameters]`` in unit noise."""
    return np.linalg.norm(find_spread(slopes), axis=1)


def find_spread(slopes: np.ndarray) -> np.ndarray:
    """Finds how the parameters follow unit noise: times its transpose, their covariance."""
    sizes = np.maximum(np.linalg.norm(slopes, axis=0), 1e-100)
    return np.linalg.pinv(np.linalg.qr(slopes / sizes, mode="r")) / sizes[:, None]


def _strongest(energy: np.ndarray, trial: Trial, at: float | None = None) -> tuple[float, float]:
    """Finds the position and half width in meV of the new line that best explains the residuals.

    Lorentzians of several widths are tried all over the spectrum, or only `at` one energy.
    """
    background_basis = np.linalg.qr(trial.smooth)[0]
    (*_, narrowest), (*_, widest) = limits(energy)
    best = (-np.inf, 0.0, 0.0)
    for width in np.unique(np.minimum(START_WIDTHS * 3 * narrowest, widest)):
        centers = np.arange(energy[0], energy[-1], width / 2) if at is None else np.array([at])
        shape = 1 / (energy[:, None] - centers + 1j * width)
        gains = []
        for response in trial.responses:
            profiles = (response[:, None] * shape).real
            # What the background could fit as well does not count for the line.
            profiles -= background_basis @ (background_basis.T @ profiles)
            gains.append(-trial.residuals @ profiles / np.linalg.norm(profiles, axis=0))
        # Two responses mean a line of any phase, whose two parts add in quadrature.
        gain = np.hypot(*gains) if len(gains) > 1 else gains[0]
        place = int(np.argmax(gain))
        best = max(best, (float(gain[place]), float(centers[place]), float(width)))
    return best[1], best[2]
