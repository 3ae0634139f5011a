"""From a measured spectrum to named lines.

`read_spectrum` crops the spectrum to the range of the material's lines, decides whether it is
absorption, reflectance or luminescence, fits lines of the shape which that kind has, and has
`_naming` name them.  Whatever it assumes on the way goes into notes for the user.  The thresholds
below are rules of thumb, chosen by hand.
"""

import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ..fitting import Line
from ..materials import Material
from ..solver import Basis, solve_exciton
from . import _contrast, _counts, _kinds, _naming, _search, _stack
from ._free_shapes import FEWEST_POINTS, check_spectrum, fit_shapes
from ._kinds import Kind
from ._landmarks import find_landmarks
from ._search import Resonance, Trial
from ._stack import Stack

STILL = ("1s", "2s", "3s", "4s")  # states that are seen without an electric field
DRIVEN = ("1s", "2p", "2s")  # states that are seen in an electric field
_MARGIN_BELOW = 280.0  # meV that the default window reaches below 1s
_MARGIN_ABOVE = 150.0  # meV that it reaches above the band gap and the B exciton
_MARGIN_NAMED = 50.0  # meV that it reaches at least beyond each line that the user names
_MOST_POINTS = 2000  # more are averaged: the time of the search for lines grows as their square
_PEAKS_MISFIT = 2.0  # symmetric peaks may leave this multiple of the residuals of free shapes
_STACK_MISFIT = 1.5  # a stack may leave this multiple of the residuals of free shapes
_GAP = 1.5  # times the usual span of a group, beyond which two points are not averaged
LUMINESCENCE_NOTE = (
    "taken for luminescence, whose lines lie some meV below those of absorption; `--kind` says "
    "otherwise"
)


class Spectrum(NamedTuple):
    """One measured spectrum, as `read_spectra` gives it and `study_spectra` takes it.

    Example:
        >>> from gossamer.physics.excitons.measured import Spectrum
        >>> energy = np.arange(1700.0, 1750.0)  # meV
        >>> spectrum = Spectrum(0.0, energy, 1 / (9 + (energy - 1725) ** 2), "absorption")
    """

    field: float  # V/um
    photon_energy: np.ndarray  # [num], meV, ascending
    values: np.ndarray  # [num], in any unit
    name: str  # what was measured, such as "absorption", "reflectance" or "PL"


class WavelengthSpectrum(Spectrum):
    """A `Spectrum` that was recorded over wavelength, so that luminescence is for each nm."""

    __slots__ = ()


class Setup(NamedTuple):
    """What the user knows of measured spectra beyond their numbers; all of it is optional.

    Example:
        >>> from gossamer.physics.excitons.measured import Setup
        >>> setup = Setup(kind="luminescence", window=(1650.0, 1900.0), names={"1s": 1725.0})
    """

    kind: Kind | None = None  # by default guessed from the spectrum's name, or else its shape
    window: tuple[float, float] | None = None  # meV; by default around the material's lines
    names: Mapping[str, float] | None = None  # photon energies in meV by state, trion, B or none
    stack: Stack | None = None  # the films on which a contrast (R - R0) / R0 was measured


class Reading(NamedTuple):
    """The lines of one spectrum."""

    spectrum: Spectrum  # within its window
    trial: Trial  # the fit of all its lines
    namings: list[list[Line]]  # the states to fit: the most likely naming, then its rivals
    aside: list[Line]  # named lines that the material is not fitted to: trion, B exciton, 4s
    notes: list[str]  # for the user: what was assumed or left out
    kind: Kind


def read_spectrum(spectrum: Spectrum, start: Material, setup: Setup) -> Reading:
    """Fits the lines of a spectrum, and names them by the states of a material."""
    check_spectrum(spectrum.photon_energy, spectrum.values)
    series, window = predict_series(start, spectrum.field)
    names = _check_names(setup.names or {}, series)
    notes: list[str] = []
    kind = guess_kind(spectrum, setup)
    spectrum = prepare(spectrum, kind, setup, widen(window, names.values()), notes)
    trial, kind = fit_lines(spectrum, kind, setup, [*names.values()], notes)
    ends = float(spectrum.photon_energy[0]), float(spectrum.photon_energy[-1])
    given = {name: _index_of_line(trial.lines, name, energy) for name, energy in names.items()}
    if len(set(given.values())) < len(given):
        raise ValueError("`--lines` gives one line two names; leave one of them out.")
    emitted = kind == "luminescence"
    namings = _naming.name_lines(trial.lines, series, ends, emitted=emitted, given=given)
    # The unresolved states above 4s move its line, so it is fitted only if the user names it.
    fitted = [name for name in series.states if name != STILL[-1] or name in given]

    def to_lines(naming: dict[str, int], is_fitted: bool = True) -> list[Line]:
        """Lists the named lines that the material is fitted to, or else those set aside."""
        return [
            Line(name, trial.lines[index].energy, spectrum.field, trial.lines[index].error)
            for name, index in sorted(naming.items(), key=lambda item: item[1])
            if (name in fitted) == is_fitted and name != _naming.NONE
        ]

    best = to_lines(namings[0])
    if not best:
        raise ValueError(
            f"None of its lines ({_format_energies(trial.lines)}) is clear enough for a name; "
            "choose a `--window`, or name one by `--lines`."
        )
    # Namings that differ only in lines that are set aside count once.
    distinct = {tuple(lines): lines for lines in map(to_lines, reversed(namings))}
    rivals = [lines for lines in reversed(distinct.values()) if lines and lines != best]
    if emitted:
        notes += _luminescence_notes(trial.lines, best)
    aside = to_lines(namings[0], is_fitted=False)
    return Reading(spectrum, trial, [best, *rivals], aside, notes, kind)


def predict_series(start: Material, field: float) -> tuple[_naming.Series, tuple[float, float]]:
    """Predicts a material's lines in a field (V/um), and the window in meV that holds them."""
    names = DRIVEN if field else STILL
    basis = None if field else Basis(angular=2, rotation=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # The fit warns of the same states.
        solved = solve_exciton(start, field, states=names, basis=basis)
    energies = np.real(np.asarray(solved.energies))
    strengths = np.real(np.asarray(solved.amplitudes) ** 2)
    strengths = np.maximum(strengths / strengths[0], 1e-4)  # positive, for their logarithms
    landmarks = find_landmarks(start)
    # A set without a band gap is placed by the known 1s of its formula, if there is one.
    gap = float(start.band_gap) or (landmarks.ground - energies[0] if landmarks else 0.0)
    splitting = landmarks.splitting if landmarks else None
    lines = zip(gap + energies, strengths, strict=True)
    series = _naming.Series(dict(zip(names, lines, strict=True)), splitting, is_placed=bool(gap))
    ground = gap + energies[0]
    window = ground - _MARGIN_BELOW, max(gap, ground + (splitting or 0.0)) + _MARGIN_ABOVE
    return series, window if gap else (0.0, np.inf)


def widen(window: tuple[float, float], named: Collection[float]) -> tuple[float, float]:
    """Widens a window in meV so that it holds the lines that the user names."""
    low = min([window[0], *(energy - _MARGIN_NAMED for energy in named)])
    return low, max([window[1], *(energy + _MARGIN_NAMED for energy in named)])


def list_names(series: _naming.Series) -> tuple[str, ...]:
    """Lists the names that have a meaning for the fit."""
    return (*series.states, _naming.TRION, _naming.B_EXCITON, _naming.NONE)


def _check_names(names: Mapping[str, float], series: _naming.Series) -> dict[str, float]:
    """Refuses unknown names of lines, and returns the others in their proper letter case."""
    known = {name.lower(): name for name in list_names(series)}
    for name in names:
        if name.lower() not in known:
            raise ValueError(
                f"`--lines` takes the names {', '.join(known.values())}; got {name!r}."
            )
    return {known[name.lower()]: energy for name, energy in names.items()}


def prepare(
    spectrum: Spectrum,
    kind: Kind | None,
    setup: Setup,
    window: tuple[float, float],
    notes: list[str],
) -> Spectrum:
    """Leaves out saturated points, converts luminescence to energy, and crops; adds to `notes`.

    `window` is in meV, and holds unless the setup has one.
    """
    energy, values = spectrum.photon_energy, spectrum.values
    check_spectrum(energy, values)
    is_saturated = _counts.find_saturated(values)
    if is_saturated.any():
        notes.append(_counts.describe_saturation(energy, values, is_saturated))
        energy, values = energy[~is_saturated], values[~is_saturated]
    if kind == "luminescence" and isinstance(spectrum, WavelengthSpectrum):
        notes.append(_counts.JACOBIAN_NOTE)
        values = _counts.apply_jacobian(energy, values)
    # A plain `Spectrum` is not converted again if it is fitted again.
    return _crop(
        Spectrum(spectrum.field, energy, values, spectrum.name), setup.window, window, notes
    )


def _crop(
    spectrum: Spectrum,
    chosen: tuple[float, float] | None,
    default: tuple[float, float],
    notes: list[str],
) -> Spectrum:
    """Keeps the points within the `chosen` window, or else the `default` one, both in meV.

    A default window that holds too few points is ignored.  Too many points are averaged in groups.
    """
    energy, values = spectrum.photon_energy, spectrum.values
    low, high = sorted(chosen or default)
    inside = (low <= energy) & (energy <= high)
    if inside.sum() >= FEWEST_POINTS:
        energy, values = energy[inside], values[inside]
        if not chosen and inside.mean() < 0.95:  # A smaller cut is not worth a note.
            notes.append(
                f"fitted from {energy[0]:.0f} to {energy[-1]:.0f} meV, around the lines of the "
                "material; `--window` chooses another range"
            )
    elif chosen:
        raise ValueError(
            f"`--window` from {low:g} to {high:g} meV holds {inside.sum()} points of a spectrum "
            f"from {energy[0]:.0f} to {energy[-1]:.0f} meV; a fit needs {FEWEST_POINTS}."
        )
    if len(energy) > _MOST_POINTS:
        size = -(-len(energy) // _MOST_POINTS)
        notes.append(f"{size} neighbors at a time are averaged; a narrower `--window` keeps them")
        energy, values = average_neighbors(energy, values, size)
    return spectrum._replace(photon_energy=energy, values=values)


def average_neighbors(
    energy: np.ndarray, values: np.ndarray, size: int
) -> tuple[np.ndarray, np.ndarray]:
    """Averages each `size` points, but none across a gap such as saturation leaves."""
    distances = np.diff(energy)
    after_gaps = 1 + np.flatnonzero(distances > _GAP * size * np.median(distances))
    starts = np.union1d(np.arange(0, len(energy), size), after_gaps)
    sizes = np.diff(starts, append=len(energy))
    return np.add.reduceat(energy, starts) / sizes, np.add.reduceat(values, starts) / sizes


def guess_kind(spectrum: Spectrum, setup: Setup) -> Kind | None:
    """Guesses a spectrum's kind, if its setup or name says it, or it is evidently luminescence."""
    if setup.stack and setup.kind not in (None, "reflectance"):
        raise ValueError(f"A stack is for reflectance contrast; leave it out for {setup.kind}.")
    if setup.kind or setup.stack:
        return setup.kind or "reflectance"
    return _kinds.guess_kind(spectrum.name, spectrum.photon_energy, spectrum.values)


def fit_lines(
    spectrum: Spectrum,
    kind: Kind | None,
    setup: Setup,
    hints: list[float],
    notes: list[str],
    known: Sequence[tuple[float, float]] = (),
) -> tuple[Trial, Kind]:
    """Fits lines of the shape that a kind of spectrum has; returns the fit and the kind.

    A spectrum of unknown kind is absorption if symmetric peaks fit it, and else reflectance.
    `hints` are photon energies in meV at which lines are expected; for `known` see `fit_shapes`.
    """
    energy, values = spectrum.photon_energy, spectrum.values
    if kind == "luminescence":
        values = _kinds.remove_spikes(energy, values, notes)
        weights, hints = (
            _kinds.weigh_by_shot_noise(values),
            hints + _kinds.find_faint_maxima(energy, values),
        )
        trial = fit_shapes(
            energy, values, dispersive=False, weights=weights, degree=1, hints=hints, known=known
        )
        return trial, kind
    if kind == "absorption":
        # The sign of a photocurrent is only that of the wiring: its lines may point down.
        sign = -1 if "current" in spectrum.name.lower() and -values.min() > values.max() else 1
        trial = fit_shapes(energy, sign * values, dispersive=False, hints=hints, known=known)
        components = trial.components._replace(curves=sign * trial.components.curves)
        computed, background = sign * trial.computed, sign * trial.background
        return trial._replace(computed=computed, background=background, components=components), kind
    free = fit_shapes(energy, values, dispersive=True, hints=hints, known=known)
    if setup.stack:
        return _fit_stack(energy, values, setup.stack, free, hints, notes), "reflectance"
    if kind is None:
        peaks = _fit_peaks_alone(energy, values, free, hints)
        kind = "absorption" if peaks else "reflectance"
        shape = "symmetric peaks" if peaks else "asymmetric"
        notes.append(f"taken for {kind}, since its lines are {shape}; `--kind` says otherwise")
        free = peaks or free
    return free, kind


def _fit_peaks_alone(
    energy: np.ndarray, values: np.ndarray, free: Trial, hints: list[float]
) -> Trial | None:
    """Fits symmetric peaks; None unless that is about as good as `free`, of any line shapes."""
    try:
        peaks = fit_shapes(energy, values, dispersive=False, hints=hints)
    except ValueError:
        return None
    # Enough peaks mimic any asymmetric line, so they may be only one more.
    has_few_lines = len(peaks.lines) <= len(free.lines) + 1
    fits_as_well = _search.noise(peaks) < _PEAKS_MISFIT * _search.noise(free)
    return peaks if has_few_lines and fits_as_well else None


def _fit_stack(
    energy: np.ndarray,
    values: np.ndarray,
    stack: Stack,
    free: Trial,
    hints: list[float],
    notes: list[str],
) -> Trial:
    """Fits a reflectance contrast through the stack's optics; returns `free` if that fails.

    `free` is the fit by lines of any shape. The stack fails if it leaves much larger residuals, or
    pushes a thickness to its bound. Either outcome is added to `notes`.
    """
    if not _stack.KNOWN[0] <= energy[0] < energy[-1] <= _stack.KNOWN[1]:
        raise ValueError(
            "The optical constants of the stack are known from {:.0f} to {:.0f} meV; choose a "
            "`--window` within that.".format(*_stack.KNOWN)
        )
    trial = _contrast.fit_contrast(energy, values, stack, free, hints)
    misfit_ratio = np.std(trial.computed - values) / np.std(free.computed - values)
    if misfit_ratio > _STACK_MISFIT or _contrast.is_strained(trial, stack):
        notes.append(
            "the stack does not explain the spectrum, and lines of free shape are used instead: "
            "check the thicknesses, and that the spectrum is (R - R0) / R0"
        )
        return free
    # The fit's first parameters are the three thicknesses, then the squared aperture.
    films = zip(
        _contrast.FILMS, (stack.top_hbn, stack.bottom_hbn, stack.oxide), trial.values, strict=False
    )
    parts = [f"{name} {value:.0f} nm" for name, given, value in films if given != 0]
    parts += [stack.substrate, f"aperture {np.sqrt(trial.values[3]):.2f}"]
    notes.append(f"fitted through the stack: {', '.join(parts)}")
    return trial


def _index_of_line(lines: list[Resonance], name: str, energy: float) -> int:
    """Finds the index of the line that the user means by `name` at `energy` in meV."""
    nearest = min(range(len(lines)), key=lambda index: abs(lines[index].energy - energy))
    if not lines[nearest].is_at(energy):
        raise ValueError(
            f"`--lines` puts {name} at {energy:g} meV, where no line is found; there are lines at "
            f"{_format_energies(lines)}."
        )
    return nearest


def _luminescence_notes(lines: list[Resonance], named: list[Line]) -> Iterator[str]:
    """Yields cautions for the user about the names of lines in luminescence."""
    yield LUMINESCENCE_NOTE
    brightest, first = max(lines, key=lambda line: line.height), named[0]
    if brightest.energy < first.photon_energy - brightest.breadth:
        yield (
            f"the line at {first.photon_energy:.0f} meV is named {first.state}, and the brightest, "
            f"at {brightest.energy:.0f} meV, is taken for trions or localized excitons; `--lines` "
            "names them otherwise"
        )
    elif len(named) == 1:
        yield (
            f"the brightest line is named {first.state}; in a cold or doped sample it may be of "
            "trions or localized excitons, tens of meV lower, which absorption would tell"
        )


def _format_energies(lines: list[Resonance]) -> str:
    return ", ".join(f"{line.energy:.0f}" for line in lines) + " meV"
