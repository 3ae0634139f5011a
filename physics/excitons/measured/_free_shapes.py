"""Lines of free shape on a smooth background.

Each line is Re (b + i a) K(E - E_k + i gamma_k), with absorptive part a and dispersive part b:
reflectance shows both, absorption the first.  Only E_k, gamma_k and the Gaussian in K are searched
for; a, b and the background follow from them by linear least squares (variable projection).
Lest lines grow huge and cancel, a is positive where b is 0, and otherwise both have a cost.

Symmetric peaks each have a Gaussian of their own, as a band of traps and the exciton beside it do.
Lines of any phase share one: they have so much freedom already.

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
from ._search import Components, Resonance, Trial

FEWEST_POINTS = 20  # that a spectrum must have to be fitted


class _Shapes(NamedTuple):
    """The linear part of the fit for given positions and widths."""

    residuals: np.ndarray  # computed less measured, weighted; then the cost of the heights
    slopes: np.ndarray  # [num_residuals, 3 num_lines], with the linear part adapted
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
    known: Sequence[tuple[float, float]] = (),
) -> Trial:
    """Finds and fits the lines of a spectrum.

    Args:
        energy: meV, ``[num]``, ascending.
        values: the spectrum, ``[num]``, in any unit.
        dispersive: whether lines may be asymmetric or dips.
        weights: ``[num]``, proportional to one over the noise; by default all equal.
        degree: of the polynomial that is the background.
        hints: photon energies in meV at which a line is fitted, however little it explains.
        known: the position and the half width in meV of each line that the search starts with.

    Returns:
        A fit whose `values` are [num_lines, 3]: the Gaussian's variance, position, half width.
    """
    check_spectrum(energy, values)
    weights = np.ones(len(energy)) if weights is None else weights
    weights = np.asarray(weights / np.ptp(weights * values))
    responses = np.array([1j, 1])[: 1 + dispersive, None] * weights
    smooth = np.linalg.qr(_search.polynomials(energy, degree) * weights[:, None])[0]
    low, high = _search.limits(energy)
    if not dispersive:  # A Gaussian of its own may be as broad as a Lorentzian.
        high[0] = high[2] ** 2 / (2 * np.log(2))
    spacing = np.median(np.diff(energy))
    # A line as high as the whole spectrum costs as much as the noise of some hundred points.
    damping = 10 * np.median(np.abs(np.diff(weights * values))) if dispersive else None

    @remember_last
    def project(table: np.ndarray) -> _Shapes:
        return _project(table.reshape(-1, 3), energy, values, weights, smooth, damping)

    def describe(table: np.ndarray) -> Trial:
        shapes, ties = project(table.ravel()), _tie(len(table), shares_gaussian=dispersive)
        residuals, amplitudes = shapes.residuals[: len(energy)], shapes.amplitudes
        freedom = max(len(energy) - ties.shape[1] - len(responses) * len(table) - degree, 1)
        noise = np.sqrt(np.sum(residuals**2) / freedom * _search.correlation_length(residuals))
        variances, positions, widths = table.T
        columns = (
            positions,
            noise * (ties @ _search.deviations(shapes.slopes @ ties))[1::3],
            widths,
            np.max(np.abs(shapes.lines), axis=0),
            _search.half_width(widths, variances),
            np.abs(amplitudes),
        )
        lines = [Resonance(*map(float, row)) for row in zip(*columns, strict=True)]
        computed = values + residuals / weights
        background = computed - shapes.lines.sum(axis=1)
        components = _find_components(energy, table, shapes, weights / noise, smooth, dispersive)
        return Trial(table, lines, computed, background, residuals, responses, smooth, components)

    def refine(guess: np.ndarray) -> Trial:
        """Fits the nonlinear parameters, starting from a table of them."""
        ties = _tie(len(guess), shares_gaussian=dispersive)
        free = ties.argmax(axis=0)  # the first place of each in the table
        least, most, scale = (
            np.tile(x, len(guess))[free] for x in (low, high, spacing ** np.r_[2, 1, 1])
        )
        solution = least_squares(
            lambda x: project(ties @ x).residuals,
            np.clip(guess.ravel()[free], least * (1 + 1e-9), most * (1 - 1e-9)),
            jac=lambda x: project(ties @ x).slopes @ ties,  # pyright: ignore[reportArgumentType]
            bounds=(least, most),
            x_scale=scale if dispersive else "jac",
            max_nfev=40,
        )
        return describe((ties @ solution.x).reshape(-1, 3))

    def add(fewer: Trial, position: float, width: float) -> Trial:
        """Fits again with one more line, which starts at a position and a half width in meV."""
        if not dispersive:
            return refine(np.vstack([fewer.values, _guess([(position, width)])]))
        variance = fewer.values[0, 0] if fewer.lines else (spacing / 2) ** 2
        guesses = [np.vstack([fewer.values, [variance, position, width]])]
        if variance > width**2:  # The Gaussian of broad lines leaves no room for this one.
            rows = [(line.energy, line.breadth) for line in fewer.lines] + [(position, width)]
            guesses.append(np.array([(width**2 / 4, *row) for row in rows]))
        return min(map(refine, guesses), key=_search.noise)

    narrowest_first = sorted(known, key=lambda line: line[1])  # whose Gaussian all may share
    first = refine(_guess(narrowest_first)) if known else describe(np.zeros((0, 3)))
    return _search.add_lines(energy, first, add, hints)


def _guess(lines: Sequence[tuple[float, float]]) -> np.ndarray:
    """Makes a table for lines of given positions and half widths; either part has about half."""
    return np.array([((width / 2) ** 2, position, 0.6 * width) for position, width in lines])


def _tie(num_lines: int, *, shares_gaussian: bool, width: int = 3) -> np.ndarray:
    """Returns the matrix that makes a flat table of its free numbers.

    Each row of the table begins with a variance.
    """
    sources = np.arange(num_lines * width)
    if shares_gaussian:
        sources[::width] = 0
    return (sources[:, None] == np.unique(sources)).astype(float)


def check_spectrum(energy: np.ndarray, values: np.ndarray) -> None:
    """Refuses a spectrum in which no line can be found."""
    if len(values) < FEWEST_POINTS:
        raise ValueError(f"A spectrum needs at least {FEWEST_POINTS} points, got {len(values)}.")
    if not np.ptp(values):
        raise ValueError("There is no line in a constant spectrum.")
    if not np.median(np.diff(energy)) > 0:
        raise ValueError("Most photon energies occur twice; give one spectrum, with all digits.")


def _find_components(
    energy: np.ndarray,
    table: np.ndarray,
    shapes: _Shapes,
    weights: np.ndarray,
    smooth: np.ndarray,
    dispersive: bool,
) -> Components:
    """Returns the lines with the covariance of all their parameters; `weights` are 1 / noise."""
    kernels, amplitudes = _search.voigt(energy, *table.T), np.abs(shapes.amplitudes)
    phases = np.exp(1j * np.angle(shapes.amplitudes)) * (amplitudes > 0)  # Others are left out.
    ties = _tie(len(table), shares_gaussian=dispersive, width=4)
    slopes = [_search.component_slopes(kernels, amplitudes, phases) @ ties]
    slopes += [(1j * phases * kernels[0]).real] * dispersive  # by the phases
    spread = _search.find_spread(np.hstack([np.hstack(slopes) * weights[:, None], smooth]))
    return Components(np.c_[table, amplitudes], ties @ spread[: ties.shape[1]], shapes.lines)


def _project(
    table: np.ndarray,
    energy: np.ndarray,
    values: np.ndarray,
    weights: np.ndarray,
    smooth: np.ndarray,
    damping: float | None,
) -> _Shapes:
    """Solves for the heights of the lines and the background by linear least squares.

    Args:
        table: the Gaussian's variance, the position and the half width of each line.
        energy: meV, ``[num]``.
        values: the spectrum, ``[num]``.
        weights: ``[num]``, proportional to one over the noise.
        smooth: an orthonormal basis of the weighted background, ``[num, num_terms]``.
        damping: the ridge penalty on heights of lines of any phase; None fits positive peaks.
    """
    kernel, first, second = _search.voigt(energy, *table.T)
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
    by_table = amplitudes * second / 2, -amplitudes * first, 1j * amplitudes * first
    slopes = np.real(np.stack(by_table, axis=-1)).reshape(len(energy), -1) * weights[:, None]
    slopes = np.vstack([slopes - smooth @ (smooth.T @ slopes), np.zeros((len(cost), table.size))])
    slopes -= basis @ (basis.T @ slopes)
    residuals = np.append(design @ heights - target, cost @ heights)
    return _Shapes(residuals, slopes, amplitudes, (amplitudes * kernel).real)
