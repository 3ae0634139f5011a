"""Fits the spectra of a series one after the other, each from the lines of its neighbor.

That saves time, and keeps a line in the fit where it has become too faint to be found by itself.
Which lines of two spectra are the same is left to `_tracks`.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from . import _kinds, _reading
from ._free_shapes import FEWEST_POINTS
from ._kinds import Kind
from ._reading import Setup, Spectrum
from ._search import Resonance, Trial
from ._shapes import Shape, describe_lines

_POINTS = 8  # in the half width of the narrowest line; more are averaged, which saves time
_CLEAR = 6.0  # times the residuals around it: the root of a line's summed squares, if it is there
_OWN_CURVATURE = 0.5  # share of a line's curvature at its top that the whole fit has there too


class Step(NamedTuple):
    """The fit of one spectrum."""

    spectrum: Spectrum  # as it was fitted
    kind: Kind
    trial: Trial
    shapes: tuple[Shape, ...]  # of `trial.lines`
    clear: list[int]  # the lines that stand out of the noise, as indices into `trial.lines`
    seen: list[int]  # those of them that are a peak or a shoulder


def fit_step(
    spectrum: Spectrum,
    kind: Kind | None,
    setup: Setup,
    neighbor: Step | None,
    shift: float,
    hints: Sequence[float],
    notes: list[str],
) -> Step:
    """Fits a prepared spectrum.

    Args:
        spectrum: as `_reading.prepare` gives it.
        kind: what it is of, if that is known.
        setup: its stack.
        neighbor: the fit from whose lines this one starts.
        shift: the meV by which those lines are expected to have moved.
        hints: photon energies in meV of lines that count as seen, however faint they are.
        notes: is added to.
    """
    low, high = spectrum.photon_energy[[0, -1]]
    start, apart = [], []
    if neighbor is not None:
        for index in neighbor.clear:
            line = neighbor.trial.lines[index]
            if low < (energy := line.energy + shift) < high:
                start.append((energy, line.breadth))
                # Two lines that were told apart stay so, or noise would blend them now and then.
                apart += [energy] * (index in neighbor.seen)
    if start:
        spectrum = _coarsen(spectrum, min(breadth for _, breadth in start), kind, notes)
    trial, kind = _reading.fit_lines(spectrum, kind, setup, [*hints, *apart], notes, start)
    shapes = describe_lines(trial)
    clear, seen = [], []
    for index, (line, shape) in enumerate(zip(trial.lines, shapes, strict=True)):
        is_hinted = any(map(line.is_at, hints))
        if is_hinted or _is_clear(line, shape, spectrum, trial):
            clear.append(index)
            if is_hinted or _is_seen(shape, spectrum, trial):
                seen.append(index)
    return Step(spectrum, kind, trial, shapes, clear, seen)


def _is_clear(line: Resonance, shape: Shape, spectrum: Spectrum, trial: Trial) -> bool:
    """Tells whether a line stands out of the residuals around it."""
    distances = np.abs(spectrum.photon_energy - line.energy)
    near = np.argsort(distances)[: max(np.sum(distances < 3 * line.breadth), FEWEST_POINTS)]
    residuals = (spectrum.values - trial.computed)[near]
    scatter = 1.48 * np.median(np.abs(residuals))  # a deviation, whatever spikes there are
    return bool(np.linalg.norm(shape.curve[near]) > _CLEAR * scatter)


def _is_seen(shape: Shape, spectrum: Spectrum, trial: Trial) -> bool:
    """Tells whether a line bends the spectrum its own way, and is not the tail of another.

    A line that an end of the spectrum cuts off above half its height only mends the background.
    """
    energy, half_width = spectrum.photon_energy, shape.width.value / 2
    if not energy[0] + half_width < shape.maximum.value < energy[-1] - half_width:
        return False
    top = np.abs(shape.curve).argmax()
    # Second derivatives at the line's top. Their ratio is tested without a division.
    own, whole = (np.gradient(np.gradient(curve))[top] for curve in (shape.curve, trial.computed))
    return bool(whole * own > _OWN_CURVATURE * own**2)


def _coarsen(
    spectrum: Spectrum, half_width: float, kind: Kind | None, notes: list[str]
) -> Spectrum:
    """Averages the points that lines of a half width in meV do not need."""
    energy, values = spectrum.photon_energy, spectrum.values
    spare = half_width / np.median(np.diff(energy)) / _POINTS  # points that can become one
    size = int(min(spare, len(energy) / FEWEST_POINTS / 4))
    if size < 2:
        return spectrum
    if kind == "luminescence":  # A mean would hide them.
        values = _kinds.remove_spikes(energy, values, notes)
    energy, values = _reading.average_neighbors(energy, values, size)
    return spectrum._replace(photon_energy=energy, values=values)
