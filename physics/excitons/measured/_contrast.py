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
from ._search import Resonance, Trial

FILMS = ("upper hBN", "lower hBN", "oxide")
_UNKNOWN = np.arange(5.0, 160.0, 10.0)  # nm of hBN to try: a period of the interference
_POLARIZABILITY = (10.0, 5.0)  # chi and its spread, nm: (eps - 1) d for eps = 16, d = 0.65 nm
_RADIATIVE = (0.4, 0.8, 1.6)  # half widths of 1s to try, meV
_SHARE = (1.0, 0.1)
_DRIFT = 0.05  # spread of each term of the background
_PUPIL = (0.3, 0.3)  # the squared aperture of an unknown objective, and its spread
_PUPILS = (0.05, 0.3, 0.6)  # to try
_TERMS = _search.BACKGROUND + 1
_HELD = 6 + _TERMS  # thicknesses, pupil, chi, c, background; then variance and lines


class _Model:
    """The contrast and its slopes, for parameters in the order of `_HELD`."""

    def __init__(self, energy: np.ndarray, stack: _stack.Stack):
        self.energy, self.smooth = energy, _search.polynomials(energy)
        self.substrate = _stack.refractive_index(stack.substrate, energy)
        self.beside = np.array([0, 0, 1]) if stack.bare_reference else np.ones(3)

    def build(self, optics: np.ndarray) -> tuple[_stack.Mirror, np.ndarray]:
        """The mirror and R0, of three thicknesses and the pupil."""
        films, pupil = optics[:3], optics[3]
        mirror = beside = _stack.build_mirror(self.energy, films, self.substrate, pupil)
        if not self.beside.all():
            beside = _stack.build_mirror(self.energy, films * self.beside, self.substrate, pupil)
        return mirror, beside.reflect(0.0)

    def linearize(self, values: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """The spectrum ``[num]``, its slopes ``[num, num_values]`` and its response to a line."""
        optics, (chi, share), terms = np.split(values[:_HELD], [4, 6])
        positions, widths, strengths = values[_HELD + 1 :].reshape(-1, 3).T
        kernel, first, second = _search.voigt(self.energy, values[_HELD], positions, widths)
        inert = -2j * np.pi * self.energy / _stack.PLANCK
        sheet = chi * inert + 2j * kernel @ strengths
        (mirror, reference), step = self.build(optics), 1e-6
        contrast = mirror.reflect(sheet) / reference - 1
        response = share * mirror.respond(sheet) / reference
        moved = [x.reflect(sheet) / r - 1 for x, r in map(self.build, optics + step * np.eye(4))]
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
        hints: see `add_lines`.

    Returns:
        A fit whose first values are the thicknesses of `FILMS` in nm and the squared aperture, and
        whose strengths are radiative half widths in meV.
    """
    model, (low, high) = _Model(energy, stack), _search.limits(energy)
    known, spread = _hold(stack)
    # Where noise is low, a misfit outweighs what is known; so far, but no further.
    lowest = np.r_[np.maximum(known - 3 * spread, 0.0)[:5], 0.2, [-np.inf] * _TERMS]
    highest = np.r_[(known + 3 * spread)[:6], [np.inf] * _TERMS]
    highest[3] = min(highest[3], _stack.WIDEST**2)
    linearize = remember_last(model.linearize)
    misfit = free.computed - measured
    noise = np.sqrt(np.mean(misfit**2) * _search.common(misfit))

    def refine(guess: np.ndarray, steps: int = 40) -> Trial:
        number = (len(guess) - _HELD) // 3
        least = np.r_[lowest, low[0], [*low[1:], 0.0] * number]
        most = np.r_[highest, high[0], [*high[1:], np.inf] * number]
        holds = np.eye(_HELD, len(guess)) / spread[:, None]
        found = least_squares(
            lambda x: np.append((linearize(x)[0] - measured) / noise, holds @ x - known / spread),
            np.clip(guess, least + 1e-9, most - 1e-9),
            jac=lambda x: np.vstack([linearize(x)[1] / noise, holds]),  # pyright: ignore[reportArgumentType]
            bounds=(least, most),
            x_scale=np.r_[np.minimum(spread, 5.0), 4 * low[0], [low[2], low[2], 0.1] * number],
            ftol=1e-5,
            max_nfev=steps,
        )
        return _describe(model, found.x, measured, holds)

    def add(fewer: Trial, position: float, width: float) -> Trial:
        shape = (fewer.responses[0] / (energy - position + 1j * width)).real
        strength = max(-fewer.residuals @ shape / (shape @ shape), 1e-3)
        return refine(np.append(fewer.values, [position, width, strength]))

    starts = _first_guesses(energy, measured, stack, free)
    first = min((refine(each, 20) for each in starts), key=_search.noise)
    return _search.add_lines(energy, refine(first.values), add, hints)


def is_strained(found: Trial, stack: _stack.Stack) -> bool:
    """Whether a fit has moved a thickness as far as it may."""
    known, spread = _hold(stack)
    return bool(np.any(np.abs(found.values[:3] - known[:3]) > 2.9 * spread[:3] + 0.01))


def _hold(stack: _stack.Stack) -> np.ndarray:
    """What is known of the parameters before the lines, and how well: ``[2, _HELD]``."""
    given = (stack.top_hbn, stack.bottom_hbn, stack.oxide)
    films = [
        (40.0, 100.0) if each is None else (each, 0.05 * each + (1.0 if each else 1e-3))
        for each in given
    ]
    # Light seldom fills a pupil evenly.
    pupil = _PUPIL if stack.aperture is None else (stack.aperture**2, stack.aperture**2 / 5 + 1e-5)
    return np.array([*films, pupil, _POLARIZABILITY, _SHARE, *[(0.0, _DRIFT)] * _TERMS]).T


def _first_guesses(
    energy: np.ndarray, measured: np.ndarray, stack: _stack.Stack, free: Trial
) -> list[np.ndarray]:
    """Parameters with the sharpest lines, for the thicknesses that suit each pupil best."""
    model, known = _Model(energy, stack), _hold(stack)[0]
    line, *rest = sorted(free.lines, key=lambda each: -each.height / each.breadth)
    # The phases of two lines tell stacks apart that explain one of them alike.
    others = [each for each in rest[:1] if each.breadth < 3 * line.breadth]
    variance, width = 4 * _search.limits(energy)[0][0], 0.7 * line.breadth
    inert = -2j * np.pi * energy / _stack.PLANCK * _POLARIZABILITY[0]
    sheets = inert + np.outer(_RADIATIVE, 2j / (energy - line.energy + 1j * width))

    def attempt(*optics: float) -> tuple[float, list[float]]:
        mirror, reference = model.build(np.array(optics))
        misfits = [float(np.var(mirror.reflect(sheet) / reference - measured)) for sheet in sheets]
        scale = _RADIATIVE[np.argmin(misfits)] / line.strength
        rows = [(x.energy, 0.7 * x.breadth, scale * x.strength) for x in (line, *others)]
        return min(misfits), [*optics, *known[4:], variance, *np.ravel(rows)]

    given = (stack.top_hbn, stack.bottom_hbn, stack.oxide)
    films = [*itertools.product(*(_UNKNOWN if each is None else [each] for each in given))]
    return [
        np.array(values)
        for pupil in (_PUPILS if stack.aperture is None else [known[3]])
        for _, values in sorted(attempt(*each, pupil) for each in films)[:4]
    ]


def _describe(model: _Model, values: np.ndarray, measured: np.ndarray, holds: np.ndarray) -> Trial:
    computed, slopes, response = model.linearize(values)
    residuals = computed - measured
    freedom = max(len(measured) - len(values), 1)
    noise = np.sqrt(np.sum(residuals**2) / freedom * _search.common(residuals))
    errors = _search.deviations(np.vstack([slopes / noise, holds]))[_HELD + 1 :: 3]
    positions, widths, strengths = values[_HELD + 1 :].reshape(-1, 3).T
    # Aperture, share and thicknesses stand in for each other, and leave the radiative shift open.
    errors = np.hypot(errors, _SHARE[1] * strengths)
    heights = np.max(np.abs(slopes[:, _HELD + 3 :: 3]), axis=0) * strengths
    emission = np.interp(positions, model.energy, model.build(values[:4])[0].emission)
    breadths = _search.half_width(widths + emission * strengths, values[_HELD])
    rows = zip(positions, errors, widths, heights, breadths, strengths, strict=True)
    lines = [Resonance(*map(float, row)) for row in rows]
    background = model.linearize(values[: _HELD + 1])[0]
    return Trial(values, lines, computed, background, residuals, response[None], model.smooth)
