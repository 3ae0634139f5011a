"""Reflectance contrast, fitted through the stack that it was measured on.

    (R - R0) / R0 = c (R(s) / R(0) - 1) + background,
    s(E) = -2 pi i chi / lambda + sum_k 2 i Gamma_k K(E - E_k + i gamma_k).

Gamma_k is the radiative half width that a line has in vacuum, chi the polarizability that the sheet
owes to higher transitions, c the share of the light that falls on the flake.  The stack shifts and
broadens each line by about Gamma_k, and decides its shape; E_k is free of that.  Thicknesses, the
aperture, chi, c and the background are fitted too, held near what is known of them.
"""

import itertools
from collections.abc import Sequence

import numpy as np
from scipy.optimize import least_squares

from ..fitting import remember_last
from . import _search, _stack
from ._search import Components, Resonance, Trial

FILMS = ("upper hBN", "lower hBN", "oxide")
_UNKNOWN = np.arange(5.0, 160.0, 10.0)  # nm of hBN to try: a period of the interference
_POLARIZABILITY = (10.0, 5.0)  # chi and its spread, nm: (eps - 1) d for eps = 16, d = 0.65 nm
_RADIATIVE = (0.4, 0.8, 1.6)  # half widths of 1s to try, meV
_SHARE = (1.0, 0.1)  # c, the share of the light that falls on the flake, and its spread
_DRIFT = 0.05  # spread of each term of the background
_PUPIL = (0.3, 0.3)  # the squared aperture of an unknown objective, and its spread
_PUPILS = (0.05, 0.3, 0.6)  # squared apertures from which the fit starts
_TERMS = _search.BACKGROUND + 1
# The number of parameters that have a prior: three thicknesses, the pupil, chi, c and the terms of
# the background.  The Gaussian's variance follows, then position, width and Gamma of each line.
_HELD = 6 + _TERMS


class _Model:
    """The contrast of a stack and its derivatives, for parameters in the order of `_HELD`."""

    def __init__(self, energy: np.ndarray, stack: _stack.Stack):
        self.energy, self.smooth = energy, _search.polynomials(energy)
        self.substrate = _stack.refractive_index(stack.substrate, energy)
        self.beside = np.array([0, 0, 1]) if stack.bare_reference else np.ones(3)

    def build(self, optics: np.ndarray) -> tuple[_stack.Mirror, np.ndarray]:
        """Builds the stack's mirror and the reference R0 for three thicknesses and the pupil."""
        films, pupil = optics[:3], optics[3]
        mirror = beside = _stack.build_mirror(self.energy, films, self.substrate, pupil)
        if not self.beside.all():
            beside = _stack.build_mirror(self.energy, films * self.beside, self.substrate, pupil)
        return mirror, beside.reflect(0.0)

    def linearize(self, values: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Returns the contrast ``[num]``, its Jacobian ``[num, num_values]``, and its response.

        `values` holds three thicknesses and the squared aperture, the polarizability chi, the share
        of light on the flake, the background's terms, the Gaussian's variance, and then position,
        half width and strength of each line. A weak line of kernel K adds Re(response K).
        """
        optics, (chi, share), terms = np.split(values[:_HELD], [4, 6])
        positions, widths, strengths = values[_HELD + 1 :].reshape(-1, 3).T
        kernel, first, second = _search.voigt(self.energy, values[_HELD], positions, widths)
        # The sheet's conductance: that of higher transitions, proportional to chi, plus the lines.
        inert = -2j * np.pi * self.energy / _stack.PLANCK
        sheet = chi * inert + 2j * kernel @ strengths
        (mirror, reference), step = self.build(optics), 1e-6
        contrast = mirror.reflect(sheet) / reference - 1
        response = share * mirror.respond(sheet) / reference
        # Thicknesses and aperture are differentiated by finite differences, all else exactly.
        moved = [
            stack.reflect(sheet) / r0 - 1
            for stack, r0 in map(self.build, optics + step * np.eye(4))
        ]
        # Derivatives of the lines by position, width and strength. That by the variance of a
        # Gaussian is half the second derivative by energy.
        lines = np.stack([-first * strengths, 1j * first * strengths, kernel], axis=-1)
        lines = np.column_stack([second @ strengths / 2, lines.reshape(len(sheet), -1)])
        slopes = np.column_stack(
            [
                share * (np.array(moved) - contrast).T / step,
                (response * inert).real,
                contrast,
                self.smooth,
                (2j * response[:, None] * lines).real,
            ]
        )
        return share * contrast + self.smooth @ terms, slopes, 2j * response


def fit_contrast(
    energy: np.ndarray,
    measured: np.ndarray,
    stack: _stack.Stack,
    free: Trial,
    hints: Sequence[float] = (),
) -> Trial:
    """Finds and fits the lines of a spectrum of (R - R0) / R0.

    Args:
        energy: meV, ``[num]``, ascending.
        measured: the contrast, ``[num]``.
        stack: what it was measured on.
        free: its fit by lines of free shape, which gives the noise and the first lines.
        hints: photon energies in meV at which a line is fitted, however little it explains.

    Returns:
        A fit whose first values are the thicknesses of `FILMS` in nm and the squared aperture, and
        whose strengths are radiative half widths in meV.
    """
    model, (low, high) = _Model(energy, stack), _search.limits(energy)
    known, spread = _priors(stack)
    # Where noise is low, a misfit outweighs the priors: bounds keep it within three spreads.
    lowest = np.r_[np.maximum(known - 3 * spread, 0.0)[:5], 0.2, [-np.inf] * _TERMS]
    highest = np.r_[(known + 3 * spread)[:6], [np.inf] * _TERMS]
    highest[3] = min(highest[3], _stack.WIDEST**2)
    linearize = remember_last(model.linearize)
    misfit = free.computed - measured
    noise = np.sqrt(np.mean(misfit**2) * _search.correlation_length(misfit))

    def refine(guess: np.ndarray, steps: int = 40) -> Trial:
        num_lines = (len(guess) - _HELD) // 3
        least = np.r_[lowest, low[0], [*low[1:], 0.0] * num_lines]
        most = np.r_[highest, high[0], [*high[1:], np.inf] * num_lines]
        prior_rows = np.eye(_HELD, len(guess)) / spread[:, None]
        solution = least_squares(
            lambda x: np.append(
                (linearize(x)[0] - measured) / noise, prior_rows @ x - known / spread
            ),
            np.clip(guess, least + 1e-9, most - 1e-9),
            jac=lambda x: np.vstack([linearize(x)[1] / noise, prior_rows]),  # pyright: ignore[reportArgumentType]
            bounds=(least, most),
            x_scale=np.r_[np.minimum(spread, 5.0), 4 * low[0], [low[2], low[2], 0.1] * num_lines],
            ftol=1e-5,
            max_nfev=steps,
        )
        return _describe(model, solution.x, measured, prior_rows)

    def add(fewer: Trial, position: float, width: float) -> Trial:
        shape = (fewer.responses[0] / (energy - position + 1j * width)).real
        strength = max(-fewer.residuals @ shape / (shape @ shape), 1e-3)
        return refine(np.append(fewer.values, [position, width, strength]))

    starts = _first_guesses(energy, measured, stack, free)
    first = min((refine(start, 20) for start in starts), key=_search.noise)
    return _search.add_lines(energy, refine(first.values), add, hints)


def is_strained(trial: Trial, stack: _stack.Stack) -> bool:
    """Tells whether a fit has pushed a thickness to its bound, three spreads from the given one."""
    known, spread = _priors(stack)
    return bool(np.any(np.abs(trial.values[:3] - known[:3]) > 2.9 * spread[:3] + 0.01))


def _priors(stack: _stack.Stack) -> np.ndarray:
    """Returns means and spreads of the parameters that precede the lines, ``[2, _HELD]``."""
    given = (stack.top_hbn, stack.bottom_hbn, stack.oxide)
    # In nm: an unknown film is nearly free, a given one known to 5% + 1 nm, an absent one stays 0.
    films = [
        (40.0, 100.0)
        if thickness is None
        else (thickness, 0.05 * thickness + (1.0 if thickness else 1e-3))
        for thickness in given
    ]
    # Light seldom fills a pupil evenly.
    pupil = _PUPIL if stack.aperture is None else (stack.aperture**2, stack.aperture**2 / 5 + 1e-5)
    return np.array([*films, pupil, _POLARIZABILITY, _SHARE, *[(0.0, _DRIFT)] * _TERMS]).T


def _first_guesses(
    energy: np.ndarray, measured: np.ndarray, stack: _stack.Stack, free: Trial
) -> list[np.ndarray]:
    """Makes starts for the fit: the sharpest lines, with each pupil's four best thicknesses."""
    model, known = _Model(energy, stack), _priors(stack)[0]
    line, *rest = sorted(free.lines, key=lambda line: -line.height / line.breadth)
    # The phases of two lines tell stacks apart that explain a single line equally well.
    others = [second for second in rest[:1] if second.breadth < 3 * line.breadth]
    variance, width = 4 * _search.limits(energy)[0][0], 0.7 * line.breadth
    inert = -2j * np.pi * energy / _stack.PLANCK * _POLARIZABILITY[0]
    sheets = inert + np.outer(_RADIATIVE, 2j / (energy - line.energy + 1j * width))

    def attempt(*optics: float) -> tuple[float, list[float]]:
        """Returns the misfit of three thicknesses and a pupil, and the parameters for them."""
        mirror, reference = model.build(np.array(optics))
        misfits = [float(np.var(mirror.reflect(sheet) / reference - measured)) for sheet in sheets]
        scale = _RADIATIVE[np.argmin(misfits)] / line.strength
        rows = [
            (seen.energy, 0.7 * seen.breadth, scale * seen.strength) for seen in (line, *others)
        ]
        return min(misfits), [*optics, *known[4:], variance, *np.ravel(rows)]

    given = (stack.top_hbn, stack.bottom_hbn, stack.oxide)
    films = [*itertools.product(*(_UNKNOWN if film is None else [film] for film in given))]
    return [
        np.array(values)
        for pupil in (_PUPILS if stack.aperture is None else [known[3]])
        for _, values in sorted(attempt(*thicknesses, pupil) for thicknesses in films)[:4]
    ]


def _describe(
    model: _Model, values: np.ndarray, measured: np.ndarray, prior_rows: np.ndarray
) -> Trial:
    """Returns the fit for given parameters, with the errors, heights and widths of its lines."""
    computed, slopes, response = model.linearize(values)
    residuals = computed - measured
    freedom = max(len(measured) - len(values), 1)
    noise = np.sqrt(np.sum(residuals**2) / freedom * _search.correlation_length(residuals))
    spread = _search.find_spread(np.vstack([slopes / noise, prior_rows]))[_HELD:]
    errors = np.linalg.norm(spread[1::3], axis=1)
    positions, widths, strengths = values[_HELD + 1 :].reshape(-1, 3).T
    # Aperture, share and thicknesses stand in for each other, and leave the radiative shift open.
    errors = np.hypot(errors, _SHARE[1] * strengths)
    heights = np.max(np.abs(slopes[:, _HELD + 3 :: 3]), axis=0) * strengths
    emission = np.interp(positions, model.energy, model.build(values[:4])[0].emission)
    breadths = _search.half_width(widths + emission * strengths, values[_HELD])
    rows = zip(positions, errors, widths, heights, breadths, strengths, strict=True)
    lines = [Resonance(*map(float, row)) for row in rows]
    background = model.linearize(values[: _HELD + 1])[0]

    # As it is seen, a line has its radiative width too, and an amplitude in units of the contrast.
    places = np.c_[np.zeros(len(lines), int), 1 + np.arange(3 * len(lines)).reshape(-1, 3)]
    seen, moves = values[_HELD:][places], spread[places]
    gains = np.interp(positions, model.energy, np.abs(response))
    for array in seen[..., None], moves:
        array[:, 2] += emission[:, None] * array[:, 3]
        array[:, 3] *= gains[:, None]
    components = Components(
        seen, moves.reshape(seen.size, -1), slopes[:, _HELD + 3 :: 3] * strengths
    )
    return Trial(
        values, lines, computed, background, residuals, response[None], model.smooth, components
    )
