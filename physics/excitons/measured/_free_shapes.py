"""Lines of free shape on a smooth background.

Each line is Re (b + i a) K(E - E_k + i gamma_k), with absorptive part a and dispersive part b:
reflectance shows both, absorption the first.  Only E_k, gamma_k and the Gaussian in K are searched
for; a, b and the background follow from them by linear least squares (variable projection).
Lest lines grow huge and cancel, a is positive where b is 0, and otherwise both have a cost.

References:
    G. H. Golub, V. Pereyra, "Separable nonlinear least squares: the variable projection method and
        its applications", Inverse Problems 19, R1, 2003.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy.optimize import least_squares, nnls

from ..fitting import remember_last
from . import _search
from ._search import Resonance, Trial

FEWEST_POINTS = 20  # that a spectrum must have to be fitted


class _Shapes(NamedTuple):
    """The linear part of the fit for given positions and widths."""

    residuals: np.ndarray  # computed less measured, weighted; then the cost of the heights
    slopes: np.ndarray  # [num_residuals, num_nonlinear], with the linear part adapted
    amplitudes: np.ndarray  # [num_lines]: b + i a
    lines: np.ndarray  # [num, num_lines]


def fit_shapes(
    energy: np.ndarray,
    values: np.ndarray,
    *,
    dispersive: bool,
    weights: np.ndarray | None = None,
    degree: int = _search.BACKGROUND,
    hints: Sequence[float] = (),
) -> Trial:
    """Finds and fits the lines of a spectrum.

    Args:
        energy: meV, ``[num]``, ascending.
        values: the spectrum, ``[num]``, in any unit.
        dispersive: whether lines may be asymmetric or dips.
        weights: ``[num]``, proportional to one over the noise; by default all equal.
        degree: of the polynomial that is the background.
        hints: photon energies in meV at which a line is fitted, however little it explains.
    """
    check_spectrum(energy, values)
    weights = np.ones(len(energy)) if weights is None else weights
    weights = np.asarray(weights / np.ptp(weights * values))
    responses = np.array([1j, 1])[: 1 + dispersive, None] * weights
    smooth = np.linalg.qr(_search.polynomials(energy, degree) * weights[:, None])[0]
    low, high = _search.limits(energy)
    spacing = np.median(np.diff(energy))
    # A line as high as the whole spectrum costs as much as the noise of some hundred points.
    damping = 10 * np.median(np.abs(np.diff(weights * values))) if dispersive else None

    @remember_last
    def project(nonlinear: np.ndarray) -> _Shapes:
        return _project(nonlinear, energy, values, weights, smooth, damping)

    def describe(nonlinear: np.ndarray) -> Trial:
        """The fit for given nonlinear parameters: the variance, then position and width by line."""
        shapes = project(nonlinear)
        residuals, amplitudes = shapes.residuals[: len(energy)], shapes.amplitudes
        freedom = max(len(energy) - 2 * len(nonlinear), 1)
        noise = np.sqrt(np.sum(residuals**2) / freedom * _search.correlation_length(residuals))
        columns = (
            nonlinear[1::2],
            noise * _search.deviations(shapes.slopes)[1::2],
            nonlinear[2::2],
            np.max(np.abs(shapes.lines), axis=0),
            _search.half_width(nonlinear[2::2], nonlinear[0]),
            np.abs(amplitudes),
        )
        lines = [Resonance(*map(float, row)) for row in zip(*columns, strict=True)]
        computed = values + residuals / weights
        background = computed - shapes.lines.sum(axis=1)
        return Trial(nonlinear, lines, computed, background, residuals, responses, smooth)

    def refine(guess: np.ndarray) -> Trial:
        """Fits the nonlinear parameters, starting from `guess`."""
        num_lines = len(guess) // 2
        least, most = (np.append(end[0], np.tile(end[1:], num_lines)) for end in (low, high))
        solution = least_squares(
            lambda nonlinear: project(nonlinear).residuals,
            np.clip(guess, least * (1 + 1e-9), most * (1 - 1e-9)),
            jac=lambda nonlinear: project(nonlinear).slopes,  # pyright: ignore[reportArgumentType]
            bounds=(least, most),
            x_scale=np.append(spacing**2, np.tile([spacing, spacing], num_lines)),
            max_nfev=40,
        )
        return describe(solution.x)

    def add(fewer: Trial, position: float, width: float) -> Trial:
        """Fits again with one more line, which starts at a position and a half width in meV."""
        guesses = [np.append(fewer.values, [position, width])]
        if fewer.values[0] > width**2:  # The Gaussian of broad lines leaves no room for this one.
            known = [(line.energy, line.breadth) for line in fewer.lines]
            guesses.append(np.append(width**2 / 4, [*known, (position, width)]))
        return min(map(refine, guesses), key=_search.noise)

    return _search.add_lines(energy, describe(np.array([(spacing / 2) ** 2])), add, hints)


def check_spectrum(energy: np.ndarray, values: np.ndarray) -> None:
    """Refuses a spectrum in which no line can be found."""
    if len(values) < FEWEST_POINTS:
        raise ValueError(f"A spectrum needs at least {FEWEST_POINTS} points, got {len(values)}.")
    if not np.ptp(values):
        raise ValueError("There is no line in a constant spectrum.")
    if not np.median(np.diff(energy)) > 0:
        raise ValueError("Most photon energies occur twice; give one spectrum, with all digits.")


def _project(
    nonlinear: np.ndarray,
    energy: np.ndarray,
    values: np.ndarray,
    weights: np.ndarray,
    smooth: np.ndarray,
    damping: float | None,
) -> _Shapes:
    """Solves for the heights of the lines and the background by linear least squares.

    Args:
        nonlinear: the Gaussian's variance, then position and half width of each line.
        energy: meV, ``[num]``.
        values: the spectrum, ``[num]``.
        weights: ``[num]``, proportional to one over the noise.
        smooth: an orthonormal basis of the weighted background, ``[num, num_terms]``.
        damping: the ridge penalty on heights of lines of any phase; None fits positive peaks.
    """
    kernel, first, second = _search.voigt(energy, nonlinear[0], nonlinear[1::2], nonlinear[2::2])
    size = 1 / np.max(np.abs(kernel) * weights[:, None], axis=0)  # gives columns the height 1
    phases = np.array([1j] if damping is None else [1j, 1])
    design = np.hstack([(phase * size * kernel).real for phase in phases]) * weights[:, None]
    design, target = (array - smooth @ (smooth.T @ array) for array in (design, weights * values))
    cost = (damping or 1e-9) * np.eye(design.shape[1])
    basis, triangle = np.linalg.qr(np.vstack([design, cost]))
    projected = basis[: len(energy)].T @ target
    if damping is None and len(projected):
        heights = nnls(triangle, projected, maxiter=1000)[0]
    else:
        heights = np.linalg.solve(triangle, projected)
    amplitudes = phases @ heights.reshape(len(phases), -1) * size
    slopes = np.empty((len(energy), len(nonlinear)))
    slopes[:, 0] = (amplitudes * second).real.sum(axis=1) / 2  # dK / dvariance = K'' / 2
    slopes[:, 1::2] = -(amplitudes * first).real
    slopes[:, 2::2] = (1j * amplitudes * first).real
    slopes *= weights[:, None]
    slopes = np.vstack(
        [slopes - smooth @ (smooth.T @ slopes), np.zeros((len(cost), len(nonlinear)))]
    )
    slopes -= basis @ (basis.T @ slopes)
    residuals = np.append(design @ heights - target, cost @ heights)
    return _Shapes(residuals, slopes, amplitudes, (amplitudes * kernel).real)
