"""From a measured spectrum to named lines: its window, what it is of, the fit and the names."""

import re
import warnings
from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple

import numpy as np
from scipy.ndimage import median_filter

from ..fitting import Line
from ..materials import Material
from ..solver import Basis, solve_exciton
from . import _contrast, _naming, _search, _stack
from ._free_shapes import check_spectrum, fit_shapes
from ._landmarks import find_landmarks
from ._search import Resonance, Trial
from ._stack import Stack

STILL = ("1s", "2s", "3s", "4s")  # states that are seen without a field
DRIVEN = ("1s", "2p", "2s")  # and in one
SYMMETRIC = re.compile(r"absor|current|optical density|\babs\b|\bod\b|\bpc\b", re.IGNORECASE)
Kind = Literal["absorption", "reflectance", "luminescence"]
_TITLES: dict[Kind, re.Pattern[str]] = {
    "absorption": re.compile(rf"{SYMMETRIC.pattern}|\bple\b|excitation", re.IGNORECASE),
    "reflectance": re.compile(r"refl|contrast|transm|r ?/ ?r|\brc\b", re.IGNORECASE),
    "luminescence": re.compile(r"lumin|fluoresc|emission|\b[pe]l\b", re.IGNORECASE),
}
_MARGINS = (280.0, 150.0)  # of the default window below 1s, and above the gap and B, meV
_MOST_POINTS = 2000  # the search for lines takes their square


class Spectrum(NamedTuple):
    """One measured spectrum."""

    field: float  # V/um
    photon_energy: np.ndarray  # [num], meV, ascending
    values: np.ndarray  # [num], in any unit
    name: str  # of what was measured; absorption and photocurrent have symmetric lines


class Setup(NamedTuple):
    """What is known of spectra beyond their numbers."""

    kind: Kind | None = None  # by default told by the name, or else by the shape
    window: tuple[float, float] | None = None  # meV; by default around the material's lines
    names: Mapping[str, float] | None = None  # meV of states, `trion`, `B` or `none`
    stack: Stack | None = None  # on which (R - R0) / R0 was measured


class Reading(NamedTuple):
    """The lines of one spectrum."""

    spectrum: Spectrum  # within its window
    trial: Trial
    namings: list[list[Line]]  # the states to fit: the most likely naming, then its rivals
    aside: list[Line]  # named lines that say nothing of the material
    notes: list[str]


def read_spectrum(spectrum: Spectrum, start: Material, setup: Setup) -> Reading:
    """Fits the lines of a spectrum, and names them by the states of a material."""
    check_spectrum(spectrum.photon_energy, spectrum.values)
    series, window = _expect(start, spectrum.field)
    names = _check_names(setup.names or {}, series)
    notes: list[str] = []
    if names:
        window = min(window[0], min(names.values()) - 50), max(window[1], max(names.values()) + 50)
    kind = _tell_kind(spectrum, setup)
    spectrum = _crop(spectrum, setup.window, window, notes)
    trial, kind = _fit(spectrum, kind, setup, [*names.values()], notes)
    ends = float(spectrum.photon_energy[0]), float(spectrum.photon_energy[-1])
    given = {name: _nearest(trial.lines, name, energy) for name, energy in names.items()}
    if len(set(given.values())) < len(given):
        raise ValueError("`--lines` gives one line two names; leave one of them out.")
    emitted = kind == "luminescence"
    namings = _naming.name_lines(trial.lines, series, ends, emitted=emitted, given=given)
    fitted = [name for name in series.states if name != STILL[-1] or name in given]

    def to_lines(naming: dict[str, int], wanted: bool) -> list[Line]:
        return [
            Line(name, trial.lines[at].energy, spectrum.field, trial.lines[at].error)
            for name, at in sorted(naming.items(), key=lambda each: each[1])
            if (name in fitted) == wanted and name != _naming.NONE
        ]

    rivals = {
        tuple(line[:2] for line in to_lines(x, True)): to_lines(x, True) for x in namings[::-1]
    }
    best = to_lines(namings[0], True)
    if not best:
        raise ValueError(
            f"None of its lines ({_list(trial.lines)}) is clear enough for a name; choose a "
            "`--window`, or name one by `--lines`."
        )
    others = [each for each in [*rivals.values()][::-1] if _differs(each, best)]
    if emitted:
        notes += _tell_of_luminescence(trial.lines, best)
    return Reading(spectrum, trial, [best, *others], to_lines(namings[0], False), notes)


def _differs(lines: list[Line], others: list[Line]) -> bool:
    return bool(lines) and [line[:2] for line in lines] != [line[:2] for line in others]


def _expect(start: Material, field: float) -> tuple[_naming.Series, tuple[float, float]]:
    """The lines of a material, and the window that holds them."""
    names = DRIVEN if field else STILL
    basis = None if field else Basis(angular=2, rotation=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # The fit warns of the same states.
        solved = solve_exciton(start, field, states=names, basis=basis)
    energies = np.real(np.asarray(solved.energies))
    strengths = np.real(np.asarray(solved.amplitudes) ** 2)
    strengths = np.maximum(strengths / strengths[0], 1e-4)
    marks = find_landmarks(start)
    gap = float(start.band_gap) or (marks.ground - energies[0] if marks else 0.0)
    splitting = marks.splitting if marks else None
    states = {x: (gap + a, b) for x, a, b in zip(names, energies, strengths, strict=True)}
    ground = gap + energies[0]
    window = ground - _MARGINS[0], max(gap, ground + (splitting or 0.0)) + _MARGINS[1]
    return _naming.Series(states, splitting, bool(gap)), window if gap else (0.0, np.inf)


def _check_names(names: Mapping[str, float], series: _naming.Series) -> dict[str, float]:
    known = {x.lower(): x for x in (*series.states, _naming.TRION, _naming.B_EXCITON, _naming.NONE)}
    for name in names:
        if name.lower() not in known:
            raise ValueError(
                f"`--lines` takes the names {', '.join(known.values())}; got {name!r}."
            )
    return {known[name.lower()]: energy for name, energy in names.items()}


def _crop(
    spectrum: Spectrum,
    chosen: tuple[float, float] | None,
    default: tuple[float, float],
    notes: list[str],
) -> Spectrum:
    """The points within the window; means of neighbors if they are too many."""
    energy, values = spectrum.photon_energy, spectrum.values
    low, high = sorted(chosen or default)
    inside = (low <= energy) & (energy <= high)
    if inside.sum() >= 20:
        energy, values = energy[inside], values[inside]
        if not chosen and inside.mean() < 0.95:
            notes.append(
                f"fitted from {energy[0]:.0f} to {energy[-1]:.0f} meV, around the lines of the "
                "material; `--window` chooses another range"
            )
    elif chosen:
        raise ValueError(
            f"`--window` from {low:g} to {high:g} meV holds {inside.sum()} points of a spectrum "
            f"from {energy[0]:.0f} to {energy[-1]:.0f} meV; a fit needs 20."
        )
    if len(energy) > _MOST_POINTS:
        size = -(-len(energy) // _MOST_POINTS)
        notes.append(f"{size} neighbors at a time are averaged; a narrower `--window` keeps them")
        starts = np.arange(0, len(energy), size)
        counts = np.diff(starts, append=len(energy))
        energy, values = (np.add.reduceat(each, starts) / counts for each in (energy, values))
    return spectrum._replace(photon_energy=energy, values=values)


def _tell_kind(spectrum: Spectrum, setup: Setup) -> Kind | None:
    """What a spectrum is of, if that is said or if it is evidently luminescence."""
    if setup.stack and setup.kind not in (None, "reflectance"):
        raise ValueError(f"A stack is for reflectance contrast; leave it out for {setup.kind}.")
    if setup.kind or setup.stack:
        return setup.kind or "reflectance"
    title = spectrum.name.replace("_", " ")
    for kind, words in _TITLES.items():
        if words.search(title):
            return kind
    return "luminescence" if _shines(spectrum) else None


def _shines(spectrum: Spectrum) -> bool:
    """Whether it is a narrow band of counts with darkness above, where absorption would go on."""
    values = median_filter(spectrum.values, 5)
    level, top = (values - values.min()) / (np.ptp(values) or 1.0), spectrum.values.max()
    is_dark = np.median(level[-(len(level) // 10) :]) < 0.05 and values.min() > -0.05 * top
    is_narrow = np.ptp(spectrum.photon_energy[level >= level.max() / 2]) < 200
    return bool(is_dark and is_narrow and (top > 100 or np.isclose(top, [1, 100]).any()))


def _fit(
    spectrum: Spectrum, kind: Kind | None, setup: Setup, hints: list[float], notes: list[str]
) -> tuple[Trial, Kind]:
    """The lines in the shape that their kind of spectrum has; without one, in that which suits."""
    energy, values = spectrum.photon_energy, spectrum.values
    if kind == "luminescence":
        values = _remove_spikes(energy, values, notes)
        level = median_filter(values, 5) - values.min()
        weights = 1 / np.sqrt(level + 0.02 * np.ptp(values))  # shot noise and that of the camera
        found = fit_shapes(energy, values, dispersive=False, weights=weights, degree=1, hints=hints)
        return found, kind
    if kind == "absorption":
        sign = -1 if "current" in spectrum.name.lower() and -values.min() > values.max() else 1
        found = fit_shapes(energy, sign * values, dispersive=False, hints=hints)
        return found._replace(
            computed=sign * found.computed, background=sign * found.background
        ), kind
    free = fit_shapes(energy, values, dispersive=True, hints=hints)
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
    """The fit by symmetric peaks, if it is about as good as that by lines of free shape."""
    try:
        found = fit_shapes(energy, values, dispersive=False, hints=hints)
    except ValueError:
        return None
    is_short = len(found.lines) <= len(free.lines) + 1
    return found if is_short and _search.noise(found) < 2 * _search.noise(free) else None


def _fit_stack(
    energy: np.ndarray,
    values: np.ndarray,
    stack: Stack,
    free: Trial,
    hints: list[float],
    notes: list[str],
) -> Trial:
    """The fit through the stack, unless the spectrum is evidently not of that."""
    if not _stack.KNOWN[0] <= energy[0] < energy[-1] <= _stack.KNOWN[1]:
        raise ValueError(
            "The optical constants of the stack are known from {:.0f} to {:.0f} meV; choose a "
            "`--window` within that.".format(*_stack.KNOWN)
        )
    found = _contrast.fit_contrast(energy, values, stack, free, hints)
    worse = np.std(found.computed - values) / np.std(free.computed - values)
    if worse > 1.5 or _contrast.is_strained(found, stack):
        notes.append(
            "the stack does not explain the spectrum, and lines of free shape are used instead: "
            "check the thicknesses, and that the spectrum is (R - R0) / R0"
        )
        return free
    films = zip(
        _contrast.FILMS, (stack.top_hbn, stack.bottom_hbn, stack.oxide), found.values, strict=False
    )
    told = [f"{name} {value:.0f} nm" for name, given, value in films if given != 0]
    told += [stack.substrate, f"aperture {np.sqrt(found.values[3]):.2f}"]
    notes.append(f"fitted through the stack: {', '.join(told)}")
    return found


def _remove_spikes(energy: np.ndarray, values: np.ndarray, notes: list[str]) -> np.ndarray:
    """Replaces what cosmic rays leave: one or two points far above all their neighbors."""
    middle = median_filter(values, 5)
    scatter = np.maximum(median_filter(np.abs(np.gradient(values)), 21), np.ptp(middle) / 1000)
    is_spike = values - middle > 10 * scatter + 2 * np.abs(middle - median_filter(values, 21))
    if is_spike.any():
        places = ", ".join(f"{each:.0f}" for each in energy[is_spike][:5])
        notes.append(f"spikes of one or two points are left out, at {places} meV")
    return np.where(is_spike, middle, values)


def _nearest(lines: list[Resonance], name: str, energy: float) -> int:
    at = min(range(len(lines)), key=lambda each: abs(lines[each].energy - energy))
    if not lines[at].is_at(energy):
        raise ValueError(
            f"`--lines` puts {name} at {energy:g} meV, where no line is found; there are lines at "
            f"{_list(lines)}."
        )
    return at


def _tell_of_luminescence(lines: list[Resonance], named: list[Line]) -> Iterator[str]:
    yield (
        "taken for luminescence, whose lines lie some meV below those of absorption; `--kind` says "
        "otherwise"
    )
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


def _list(lines: list[Resonance]) -> str:
    return ", ".join(f"{line.energy:.0f}" for line in lines) + " meV"
