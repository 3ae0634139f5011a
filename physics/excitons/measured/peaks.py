"""Positions and widths of the lines in a measured spectrum.

A spectrum is a smooth background and a few lines

    Re (b + i a) K(E - E_k + i gamma_k),    K(z) = 1 / z folded with a Gaussian of variance v,

with absorptive part a and dispersive part b: reflectance shows both, absorption the first.  The
Gaussian, of the instrument and of disorder, is that of all lines.  Only E_k, gamma_k and v are
searched for; a, b and the background follow from them by linear least squares (variable
projection).  Lines are added one by one, each where it explains most, while they explain more than
noise does.

References:
    G. H. Golub, V. Pereyra, "Separable nonlinear least squares: the variable projection method and
        its applications", Inverse Problems 19, R1, 2003.
"""

from typing import NamedTuple

import numpy as np
from scipy.optimize import least_squares
from scipy.special import wofz

from ..fitting import remember_last

BACKGROUND = 4  # degree of the polynomial
MOST = 8  # lines
STRETCH = 0.15  # by which distances of lines may differ from those of the model
START_WIDTHS = np.geomspace(1, 32, 6)  # of lines to try, over the distance of three points


class Peak(NamedTuple):
    """One line."""

    energy: float  # meV
    error: float  # its standard deviation, meV
    width: float  # homogeneous half width at half maximum, meV
    height: float  # what the line adds or takes away at most, in the unit of the spectrum


class PeakFit(NamedTuple):
    """Lines of a spectrum, in ascending order."""

    peaks: tuple[Peak, ...]
    computed: np.ndarray  # [num]
    background: np.ndarray  # [num]


class _Shapes(NamedTuple):
    """The linear part of the fit for given positions and widths."""

    residuals: np.ndarray  # [num]: computed less measured
    slopes: np.ndarray  # [num, num_nonlinear], with the linear part adapted
    lines: np.ndarray  # [num, num_lines]
    background: np.ndarray  # [num]


def fit_peaks(photon_energy: np.ndarray, values: np.ndarray, *, dispersive: bool) -> PeakFit:
    """Finds and fits the lines of a spectrum.

    Errors hold for noise that is alike everywhere; where neighbors have it in common, they are
    larger by the number of points that do.

    Args:
        photon_energy: meV, ``[num]``, ascending.
        values: the spectrum, ``[num]``, in any unit.
        dispersive: whether lines may be asymmetric or dips, as in reflectance.

    Raises:
        ValueError: if there are too few points, or no line.
    """
    num = len(values)
    if num < 20:
        raise ValueError(f"A spectrum needs at least 20 points, got {num}.")
    offset, scale = values.mean(), np.ptp(values)
    if not scale:
        raise ValueError("There is no line in a constant spectrum.")
    measured = (values - offset) / scale

    @remember_last
    def project(found: np.ndarray) -> _Shapes:
        return _project(found, photon_energy, measured, dispersive)

    span, spacing = np.ptp(photon_energy), np.median(np.diff(photon_energy))
    lowest = np.array([photon_energy[0], spacing / 2])
    highest = np.array([photon_energy[-1], span / 6])
    needed = 2 * (3 + dispersive) * np.log(num)
    found = np.array([(spacing / 2) ** 2])
    shapes = project(found)
    fits, gains = [(found, shapes)], [np.inf]
    for number in range(1, MOST + 1):
        guess = _strongest(photon_energy, shapes, spacing, span / 6, dispersive)
        low = np.append((spacing / 4) ** 2, np.tile(lowest, number))
        high = np.append((span / 20) ** 2, np.tile(highest, number))
        found = least_squares(
            lambda each: project(each).residuals,
            np.clip(np.append(found, guess), low * (1 + 1e-9), high * (1 - 1e-9)),
            jac=lambda each: project(each).slopes,  # pyright: ignore[reportArgumentType]
            bounds=(low, high),
            x_scale=np.append(spacing**2, np.tile([spacing, spacing], number)),
            max_nfev=40,
        ).x
        fewer, shapes = shapes, project(found)
        gains.append(num * np.log(np.sum(fewer.residuals**2) / np.sum(shapes.residuals**2)))
        fits.append((found, shapes))
        if gains[-1] < needed:
            break
    # The residual of the richest fit is noise, and gives the number of correlated points.
    while gains[-1] < needed * _common(shapes.residuals):
        gains.pop()
        fits.pop()
    if len(fits) == 1:
        raise ValueError("There is no line that stands out of the noise.")
    found, shapes = fits[-1]
    order = np.argsort(found[1::2])
    errors = _errors(shapes)[1::2]
    heights = np.max(np.abs(shapes.lines), axis=0) * scale
    peaks = zip(found[1::2], errors, found[2::2], heights, strict=True)
    peaks = [Peak(*map(float, peak)) for peak in peaks]
    background = shapes.background * scale + offset
    return PeakFit(
        tuple(peaks[place] for place in order),
        (shapes.residuals + measured) * scale + offset,
        background,
    )


def _project(
    values: np.ndarray, energy: np.ndarray, measured: np.ndarray, dispersive: bool
) -> _Shapes:
    """Solves for heights and background, given v and pairs of position and width."""
    smooth = _background(energy)
    root = np.sqrt(2 * values[0])
    z = (energy[:, None] - values[1::2] + 1j * values[2::2]) / root
    kernel = wofz(z) * (-1j * np.sqrt(np.pi) / root)  # tends to 1 / (E - E_k + i gamma)
    first = (2 / root - 2 * z * kernel) / root  # derivative by energy
    second = -(2 * kernel + 2 * z * root * first) / root**2
    size = values[2::2]  # makes heights of order one
    parts = [-kernel.imag * size, kernel.real * size][: 1 + dispersive]
    design = np.concatenate([smooth, *parts], axis=1)
    basis, triangle = np.linalg.qr(design)
    heights = np.linalg.lstsq(triangle, basis.T @ measured, rcond=None)[0]
    num_lines, start = len(size), smooth.shape[1]
    weights = 1j * heights[start : start + num_lines]
    if dispersive:
        weights = weights + heights[start + num_lines :]
    weights = weights * size
    slopes = np.empty((len(energy), len(values)))
    slopes[:, 0] = (weights * second).real.sum(axis=1) / 2  # the equation of heat
    slopes[:, 1::2] = -(weights * first).real
    slopes[:, 2::2] = (1j * weights * first).real
    slopes -= basis @ (basis.T @ slopes)
    computed = design @ heights
    lines = (weights * kernel).real
    return _Shapes(computed - measured, slopes, lines, smooth @ heights[:start])


def _background(energy: np.ndarray) -> np.ndarray:
    place = 2 * (energy - energy[0]) / (energy[-1] - energy[0]) - 1
    return np.polynomial.chebyshev.chebvander(place, BACKGROUND)


def _strongest(
    energy: np.ndarray, shapes: _Shapes, spacing: float, widest: float, dispersive: bool
) -> tuple[float, float]:
    """Position and width of the line that explains most of the residuals."""
    basis = np.linalg.qr(_background(energy))[0]
    best = (0.0, 0.0, 0.0)
    for width in START_WIDTHS * 1.5 * spacing:
        if width > widest:
            break
        centers = np.arange(energy[0], energy[-1], width / 2)
        shape = 1 / (energy[:, None] - centers + 1j * width)
        shape -= basis @ (basis.T @ shape)
        parts = [-shape.imag, shape.real][: 1 + dispersive]
        gains = [-shapes.residuals @ part / np.linalg.norm(part, axis=0) for part in parts]
        gain = np.hypot(*gains) if dispersive else gains[0]
        place = int(np.argmax(gain))
        best = max(best, (float(gain[place]), float(centers[place]), float(width)))
    return best[1], best[2]


def _errors(shapes: _Shapes) -> np.ndarray:
    """Standard deviations of v, positions and widths."""
    residuals, slopes = shapes.residuals, shapes.slopes
    sizes = np.linalg.norm(slopes, axis=0)
    inverse = np.linalg.pinv(slopes / sizes)
    freedom = len(residuals) - 2 * slopes.shape[1]
    noise = np.sqrt(np.sum(residuals**2) / freedom * _common(residuals))
    return noise * np.linalg.norm(inverse, axis=1) / sizes


def _common(residuals: np.ndarray) -> float:
    """How many neighbors have their noise in common, at least 1."""
    shared = np.sum(residuals[1:] * residuals[:-1]) / np.sum(residuals**2)
    return float(max(1.0, (1 + shared) / (1 - shared)))


def name_peaks(peaks: tuple[Peak, ...], states: dict[str, tuple[float, float]]) -> dict[str, Peak]:
    """Names lines by the states of a model that is nearly right.

    The highest line is the brightest state.  The distances of the others from it may be off by a
    common factor, which the second brightest state gives; then a line must be nearer to its state
    than to any other.

    Args:
        peaks: lines of a spectrum; those less certain than they are wide are left out.
        states: photon energy in meV and strength of each state that may be seen.

    Returns:
        Lines by state; both may be left over.
    """
    rest = [peak for peak in peaks if peak.error < peak.width]
    named: dict[str, Peak] = {}
    first, *others = sorted(states, key=lambda name: -states[name][1])
    origin, stretch = states[first][0], 1.0
    for name in (first, *others):
        if not rest:
            break
        energy = states[name][0]
        if name == first:
            near = rest
        else:
            expected = named[first].energy + stretch * (energy - origin)
            room = min(abs(energy - each[0]) for key, each in states.items() if key != name) / 2
            if len(named) == 1:
                room = max(room, STRETCH * abs(energy - origin))
            near = [peak for peak in rest if abs(peak.energy - expected) < room]
            if len(named) > 1:
                near = sorted(near, key=lambda peak: abs(peak.energy - expected))[:1]
        if not near:
            continue
        named[name] = max(near, key=lambda peak: peak.height)
        rest.remove(named[name])
        if len(named) == 2:
            stretch = (named[name].energy - named[first].energy) / (energy - origin)
    return named
