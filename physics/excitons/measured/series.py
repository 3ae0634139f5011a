"""Lines followed through a series of spectra, against temperature, power or gate voltage.

One spectrum is fitted and named by itself: the one in which the neutral exciton is clearest. Each
further spectrum starts from the lines of its neighbor, shifted as the whole spectrum has shifted,
and they keep their names. So a line is followed until it is too faint to be found by itself.

References:
    Y. P. Varshni, "Temperature dependence of the energy gap in semiconductors", Physica 34, 149,
        1967.
"""

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from scipy.ndimage import gaussian_filter1d
from scipy.optimize import least_squares

from ..materials import Material
from . import _kinds, _naming, _reading, _search
from ._free_shapes import FEWEST_POINTS, check_spectrum
from ._kinds import Kind
from ._landmarks import doubt_material
from ._reading import Setup, Spectrum
from ._search import Resonance, Trial
from ._shapes import Estimate, Shape, describe_lines

_FARTHEST_SHIFT = 60.0  # meV between neighbors; 100 K move a line by up to 40
_POINTS = 8  # in the half width of the narrowest line; more are averaged, which saves time
_CLEAR = 6.0  # times the residuals around it: the root of a line's summed squares, if it is there
_BROADER = 3.0  # A line that broadens more from one spectrum to the next is a band beneath it.
_DEBYE = 200.0  # K, the first guess of Varshni's beta


class Series(NamedTuple):
    """Spectra in the ascending order of a quantity."""

    quantity: str  # "temperature", "power" or "voltage"
    unit: str
    values: list[float]
    spectra: list[Spectrum]
    labels: list[str]  # where each spectrum is from
    notes: list[str]


class Step(NamedTuple):
    """The fit of one spectrum."""

    spectrum: Spectrum  # as it was fitted
    trial: Trial
    shapes: tuple[Shape, ...]  # of `trial.lines`
    names: dict[str, int]  # indices into `trial.lines`
    expected: dict[str, Resonance]  # each name so far: its line, or where that would be


class Varshni(NamedTuple):
    """E(T) = energy - alpha T^2 / (T + beta)."""

    energy: Estimate  # meV
    alpha: Estimate  # meV / K
    beta: Estimate  # K

    def at(self, temperature: np.ndarray) -> np.ndarray:
        """The energies in meV at temperatures in K."""
        return _varshni(np.array([x.value for x in self]), temperature)


class SeriesFit(NamedTuple):
    """All fits of a series."""

    series: Series
    steps: list[Step | None]  # None for a spectrum without a line
    varshni: dict[str, Varshni]  # by state, of temperatures
    notes: list[str]

    def track(self, name: str) -> list[tuple[float, Shape]]:
        """The value and the line in each spectrum that has a state."""
        return [
            (value, step.shapes[step.names[name]])
            for value, step in zip(self.series.values, self.steps, strict=True)
            if step and name in step.names
        ]

    @property
    def states(self) -> list[str]:
        """The names of all lines, in the order in which the first spectra have them."""
        names = {name: None for step in self.steps if step for name in step.names}
        return sorted(names, key=lambda name: name != "1s")


def fit_series(
    start: Material, series: Series, setup: Setup, advance: Callable[[], object] = lambda: None
) -> SeriesFit:
    """Fits and names the lines of all spectra, and calls `advance` after each; float64 must be on.

    `setup.names` are those of the first spectrum.
    """
    first = 0 if setup.names else _find_clearest(series)
    try:
        reading = _reading.read_spectrum(series.spectra[first], start, setup)
    except ValueError as error:
        raise ValueError(f"{series.labels[first]}: {error}") from None
    advance()
    energies = [line.energy for line in reading.trial.lines]
    origin = Step(reading.spectrum, reading.trial, describe_lines(reading.trial), {}, {})
    for line in (*reading.namings[0], *reading.aside):
        index = energies.index(line.photon_energy)
        if not origin.names or setup.names or _is_seen(origin, index):
            origin.names[line.state], origin.expected[line.state] = index, origin.trial.lines[index]
    steps: list[Step | None] = [origin if i == first else None for i in range(len(series.spectra))]
    notes = [
        f"the lines are named in {series.labels[first]}, and followed from there",
        *reading.notes,
    ]
    if len(reading.namings) > 1:
        notes.append("their naming is ambiguous; `--lines` names those of the first spectrum")
    if "1s" in origin.names and (doubt := doubt_material(start, origin.expected["1s"].energy)):
        notes.insert(0, doubt)

    follow = functools.partial(_follow, *_reading.predict_series(start, 0.0), setup, reading.kind)
    for indices in range(first + 1, len(steps)), range(first - 1, -1, -1):
        neighbor = origin
        for index in indices:
            own_notes: list[str] = []
            try:
                steps[index] = neighbor = follow(series.spectra[index], neighbor, own_notes)
            except ValueError as error:
                own_notes.append(f"left out: {error}")
            notes += [f"{series.labels[index]}: {note}" for note in own_notes]
            advance()

    fit = SeriesFit(series, steps, {}, [*series.notes, *notes])
    for name in fit.states:
        values, shapes = zip(*fit.track(name), strict=True)
        if missing := len(steps) - len(values):
            fit.notes.append(f"{name} does not stand out of {missing} of the {len(steps)} spectra")
        if series.quantity == "temperature" and (
            varshni := fit_varshni(values, [x.maximum for x in shapes])
        ):
            fit.varshni[name] = varshni
    return fit


def fit_varshni(temperatures: Sequence[float], measured: Sequence[Estimate]) -> Varshni | None:
    """Varshni's law of a line; None unless the temperatures determine its slope."""
    if len(set(temperatures)) <= len(Varshni._fields):
        return None
    energies, errors = np.transpose(measured)
    # Thermometers scatter more than the best fits do, so no line counts more than a typical one.
    errors = np.maximum(errors, np.median(errors))
    solution = least_squares(
        lambda values: (_varshni(values, np.array(temperatures)) - energies) / errors,
        [energies.max(), 0.4, _DEBYE],
        bounds=([0, -np.inf, 1e-3], np.inf),
        x_scale="jac",
    )
    scatter = np.sqrt(2 * solution.cost / (len(energies) - len(solution.x)))
    deviations = max(scatter, 1.0) * _search.deviations(solution.jac)
    varshni = Varshni(*map(Estimate, solution.x.tolist(), deviations.tolist()))
    return varshni if 3 * varshni.alpha.error < varshni.alpha.value else None


def _varshni(values: np.ndarray, temperature: np.ndarray) -> np.ndarray:
    return values[0] - values[1] * temperature**2 / (temperature + values[2])


def _find_clearest(series: Series) -> int:
    """Heat and strong light empty the traps, and without a gate voltage there are fewest trions."""
    if series.quantity == "voltage":
        return int(np.argmin(np.abs(series.values)))
    return len(series.values) - 1


def _follow(
    model: _naming.Series,
    window: tuple[float, float],
    setup: Setup,
    kind: Kind,
    spectrum: Spectrum,
    neighbor: Step,
    notes: list[str],
) -> Step:
    """Fits a spectrum from the lines of its neighbor, and passes their names on."""
    check_spectrum(spectrum.photon_energy, spectrum.values)
    known = [neighbor.trial.lines[i] for i in _find_clear(neighbor)] or neighbor.trial.lines
    narrowest = min(line.breadth for line in known)
    reach = [line.energy for line in known]
    window = (
        min(window[0], min(reach) - _FARTHEST_SHIFT),
        max(window[1], max(reach) + _FARTHEST_SHIFT),
    )
    spectrum = _coarsen(_reading.crop(spectrum, setup.window, window, []), narrowest, kind, notes)
    ends = float(spectrum.photon_energy[0]), float(spectrum.photon_energy[-1])
    shift = _find_shift(neighbor, spectrum, narrowest)
    expected = {name: x._replace(energy=x.energy + shift) for name, x in neighbor.expected.items()}

    start = [(x.energy + shift, x.breadth) for x in known if ends[0] < x.energy + shift < ends[1]]
    hints = [
        x.energy for name, x in expected.items() if name == "1s" and ends[0] < x.energy < ends[1]
    ]
    trial, _ = _reading.fit_lines(spectrum, kind, setup, hints, notes, start)
    step = Step(spectrum, trial, describe_lines(trial), {}, expected)

    clear, names = _find_clear(step), {}
    for name, line in expected.items():
        alike = [i for i in clear if i not in names.values() and _is_alike(step, i, name, line)]
        if alike:
            names[name] = max(alike, key=lambda i: trial.lines[i].height)
    if "1s" in names:  # Lines that appear are named beside those that are known.
        emitted = kind == "luminescence"
        naming = _naming.name_lines(trial.lines, model, ends, emitted=emitted, given=names)[0]
        names |= {name: i for name, i in naming.items() if i in clear and _is_seen(step, i)}
    expected |= {name: trial.lines[index] for name, index in names.items()}
    return step._replace(names=names)


def _is_alike(step: Step, index: int, name: str, expected: Resonance) -> bool:
    """Whether a line is the expected one; but for 1s, it must be seen and be nearer still."""
    line = step.trial.lines[index]
    if name != "1s":  # A broad trion would drift into the band of traps beneath it.
        narrowest = min(x.breadth for x in step.expected.values())
        expected = expected._replace(breadth=min(expected.breadth, 2 * narrowest))
    is_near = expected.is_at(step.shapes[index].maximum.value)
    is_named = name == "1s" or _is_seen(step, index)
    return is_near and is_named and line.breadth < _BROADER * expected.breadth


def _find_clear(step: Step) -> list[int]:
    """The lines that stand out of the residuals around them."""
    energy, residuals = step.spectrum.photon_energy, step.spectrum.values - step.trial.computed

    def is_clear(line: Resonance, shape: Shape) -> bool:
        near = np.argsort(np.abs(energy - line.energy))
        near = near[: max(np.sum(np.abs(energy - line.energy) < 3 * line.breadth), FEWEST_POINTS)]
        scatter = 1.48 * np.median(
            np.abs(residuals[near])
        )  # a deviation, whatever spikes there are
        return bool(np.linalg.norm(shape.curve[near]) > _CLEAR * scatter)

    return [i for i, line in enumerate(step.trial.lines) if is_clear(line, step.shapes[i])]


def _is_seen(step: Step, index: int) -> bool:
    """Whether a line bends the spectrum its own way, and is not merely the tail of another."""
    place = np.abs(step.shapes[index].curve).argmax()
    own, whole = (
        np.gradient(np.gradient(x))[place] for x in (step.shapes[index].curve, step.trial.computed)
    )
    return bool(whole / own > 0.5)


def _coarsen(spectrum: Spectrum, half_width: float, kind: Kind, notes: list[str]) -> Spectrum:
    """Averages the points that lines of a half width in meV do not need."""
    energy, values = spectrum.photon_energy, spectrum.values
    size = int(
        min(half_width / np.median(np.diff(energy)) / _POINTS, len(energy) / FEWEST_POINTS / 4)
    )
    if size < 2:
        return spectrum
    if kind == "luminescence":  # A mean would hide them.
        values = _kinds.remove_spikes(energy, values, notes)
    energy, values = (_reading.average_neighbors(array, size) for array in (energy, values))
    return spectrum._replace(photon_energy=energy, values=values)


def _find_shift(neighbor: Step, spectrum: Spectrum, half_width: float) -> float:
    """The meV by which the neighbor's fit must move, so that its slopes match a spectrum's best."""
    step = half_width / 8
    grid = np.arange(spectrum.photon_energy[0], spectrum.photon_energy[-1], step)
    smoothing = max(half_width / 2 / np.median(np.diff(spectrum.photon_energy)), 1e-3)
    smoothed = gaussian_filter1d(spectrum.values, smoothing, mode="nearest")
    slopes = np.gradient(np.interp(grid, spectrum.photon_energy, smoothed))
    known = neighbor.spectrum.photon_energy, neighbor.trial.computed - neighbor.trial.background
    shifts = step * np.arange(-int(_FARTHEST_SHIFT / step), int(_FARTHEST_SHIFT / step) + 1)
    matches = np.array([slopes @ np.gradient(np.interp(grid - x, *known)) for x in shifts])
    # Of two matches that are about as good, the nearer one is the line itself and not its trion.
    return float(shifts[np.argmax(matches / (1 + (shifts / _FARTHEST_SHIFT) ** 2))])
