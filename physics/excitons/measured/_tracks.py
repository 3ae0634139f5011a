"""Links the lines of neighboring spectra into tracks, by their own positions and widths.

Brightness plays no part: a gate moves the light from one line to another while both stay in place.
Each track expects its line where it was last, or as far beyond as it has been moving. The pairs of
tracks and lines are those of the least summed cost, and a line that is left over begins a track.
Only heat moves all lines together, and by more than their distances; that shift is searched for
around what a typical monolayer has. The tolerances were chosen with the measured series of
docs/experiments/physics.md in view.
"""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy.optimize import linear_sum_assignment

from ._shapes import Shape

_JITTER = 2.0  # meV by which a line may miss its place, besides the narrower of its full widths
# Of a broad band only so many meV or this share of its width count, lest it reach a line beside it.
_WIDEST, _WIDTH_SHARE = 5.0, 0.25
_BROADER = 6.0  # A line whose width changes by a larger factor is a band beneath it.
_BAND = 4.0  # the same, against the median width of a whole track
_GAP_SHARE, _SHORTEST_GAP = 0.1, 3  # of the spectra, and their number, that a track may skip
_GAP_COST = 0.15  # for each skipped spectrum, where 1 forbids a pair; so an unbroken track wins
_MOST_GAP_COST = 0.4
_MEMORY = 5  # last points of a track, from which its place, slope and width are taken
_ZEEMAN_RATE = 0.5  # meV / T: a line of g = 16, as of an interlayer exciton, moves by 0.46
_ALPHA, _BETA = 0.45, 200.0  # meV / K and K: Varshni's law, near that measured for WSe2
_THERMAL_SPREAD = 0.35  # share of that law's shift, by which a sample may differ from it

Track = dict[int, int]  # by the index of a spectrum, that of the line in it; in ascending order


class Drift(NamedTuple):
    """How lines move from one value of a series to another, in meV."""

    shift: float = 0.0  # of all lines
    spread: float = 0.0  # the standard deviation of that shift
    own: float = 0.0  # how far each line may move besides


def expect_drift(quantity: str, start: float, end: float) -> Drift:
    """Estimates how lines move between two values of a quantity, before either is fitted."""
    if quantity == "temperature":
        before, after = (_ALPHA * kelvin**2 / (kelvin + _BETA) for kelvin in (start, end))
        return Drift(before - after, _THERMAL_SPREAD * abs(before - after))
    if quantity == "magnetic field":
        return Drift(own=_ZEEMAN_RATE * abs(end - start))
    return Drift()


class _Point(NamedTuple):
    """A line of a track."""

    spectrum: int
    line: int
    energy: float  # meV, less the shift that all lines have had since the first spectrum
    width: float  # full width, meV


def link_lines(
    quantity: str, values: Sequence[float], lines: Sequence[dict[int, Shape]]
) -> list[Track]:
    """Links lines into tracks.

    Args:
        quantity: what varies in the series.
        values: of that quantity for each spectrum, ascending.
        lines: of each spectrum, by their indices in it.
    """
    # Powers are stepped by factors, and the first of them may be zero.
    places = np.arange(len(values)) if quantity == "power" else np.asarray(values)
    tracks: list[list[_Point]] = []
    total_shift, previous = 0.0, None
    for spectrum, shapes in enumerate(lines):
        if not shapes:
            continue
        drift = Drift() if previous is None else expect_drift(quantity, previous, values[spectrum])
        previous = values[spectrum]
        alive = [track for track in tracks if _may_resume(track, spectrum, len(values))]

        # Try common shifts within three deviations of the expected one, and keep the cheapest.
        best = np.inf, 0.0, {}, []  # cost, shift, pairs, points
        for deviation in np.linspace(-3, 3, 61) if drift.spread else [0.0]:
            shift = total_shift + drift.shift + deviation * drift.spread
            points = [
                _Point(spectrum, line, shape.maximum.value - shift, shape.width.value)
                for line, shape in shapes.items()
            ]
            costs = [[_cost(track, x, places, drift.own) for track in alive] for x in points]
            gain, pairs = _pair(np.reshape(costs, (len(points), len(alive))))
            # Three deviations of the shift cost as much as one perfect pair gains.
            if (cost := (deviation / 3) ** 2 - gain) < best[0]:
                best = cost, shift, pairs, points
        _, total_shift, pairs, points = best

        for index, point in enumerate(points):
            if index in pairs:
                alive[pairs[index]].append(point)
            else:
                tracks.append([point])
    if quantity != "temperature":  # Heat itself broadens a line manifold.
        tracks = [part for track in tracks for part in _split_off_band(track)]
    return [{point.spectrum: point.line for point in track} for track in tracks]


def _split_off_band(track: list[_Point]) -> list[list[_Point]]:
    """Parts a line from the band beneath it, into which its fit creeps as the line fades."""
    widest = _BAND * np.median([point.width for point in track])
    runs = itertools.groupby(track, lambda point: point.width > widest)
    bands = [[*run] for is_band, run in runs if is_band]
    return [[point for point in track if point.width <= widest], *bands]


def fill_gaps(tracks: list[Track], lines: Sequence[dict[int, Shape]]) -> list[Track]:
    """Gives a track, in spectra that it has skipped, a free line that lies on its way.

    `lines` are those of each spectrum by their indices, with the ones that are too hidden under
    others to begin a track or to extend one.
    """
    taken = {point for track in tracks for point in track.items()}
    filled = []
    for track in tracks:
        shapes = [lines[spectrum][line] for spectrum, line in track.items()]
        energies, widths = np.transpose([(x.maximum.value, x.width.value) for x in shapes])
        found = {}
        for spectrum in set(range(min(track), max(track))) - track.keys():
            energy, width = (np.interp(spectrum, [*track], x) for x in (energies, widths))
            costs = {
                line: _mismatch(abs(shape.maximum.value - energy), width, shape.width.value)
                for line, shape in lines[spectrum].items()
                if (spectrum, line) not in taken
            }
            if costs and min(costs.values()) + _MOST_GAP_COST < 1:
                found[spectrum] = min(costs, key=costs.__getitem__)
        taken.update(found.items())
        filled.append(dict(sorted((track | found).items())))
    return filled


def _may_resume(track: list[_Point], spectrum: int, num_spectra: int) -> bool:
    """Tells whether a track may go on at a spectrum; a short one must not string noise together."""
    skipped = spectrum - track[-1].spectrum - 1
    return skipped <= max(_SHORTEST_GAP, min(_GAP_SHARE * num_spectra, len(track)))


def _pair(costs: np.ndarray) -> tuple[float, dict[int, int]]:
    """Pairs rows and columns of costs below 1; returns the sum of 1 - cost, and columns by row."""
    gains = np.maximum(1 - costs, 0)
    rows, columns = linear_sum_assignment(gains, maximize=True)
    pairs = {int(row): int(x) for row, x in zip(rows, columns, strict=True) if gains[row, x] > 0}
    return float(gains[rows, columns].sum()), pairs


def _cost(track: list[_Point], point: _Point, places: np.ndarray, own_drift: float) -> float:
    """Rates how badly a line continues a track: 0 is perfect, and from 1 on it does not."""
    recent, last = track[-_MEMORY:], track[-1]
    # The recent slope is carried on, but at most twice as far as it was measured.
    span = places[last.spectrum] - places[recent[0].spectrum]
    ahead = min(places[point.spectrum] - places[last.spectrum], 2 * span)
    motion = (last.energy - recent[0].energy) * ahead / span if span else 0.0
    # A line may go on as it did, or stop.
    low, high = sorted([last.energy, last.energy + motion])
    distance = max(low - point.energy, point.energy - high, 0.0)

    width = float(np.median([x.width for x in recent[-2:]]))
    skipped = point.spectrum - last.spectrum - 1
    gap_cost = min(_GAP_COST * skipped, _MOST_GAP_COST)
    return _mismatch(distance, width, point.width, own_drift) + gap_cost


def _mismatch(distance: float, expected_width: float, width: float, drift: float = 0.0) -> float:
    """Rates a line by its distance from the expected one and by their full widths, all in meV."""
    narrower = min(expected_width, width)
    reach = _JITTER + min(narrower, max(_WIDEST, _WIDTH_SHARE * narrower)) + drift
    # Either term alone reaches 1: at the distance `reach`, or at a ratio of widths of `_BROADER`.
    broadening = np.log(width / expected_width) / np.log(_BROADER)
    return float(distance / reach + broadening**2)
