"""The figures of a series: a map with the lines on it, and the spectra beside their lines."""

import itertools
from typing import TYPE_CHECKING, Any

import numpy as np
from scipy.ndimage import median_filter

from ...panels import COOL, GRAY, INK, WARM, make_panels, tidy
from ._track_names import UNNAMED
from .laws import LAWS
from .series import Series, SeriesFit

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_NAMED_COLORS = "#d62718", "#1667d1", "#0b8a3e", "#9b30b5", WARM, COOL
_OTHER_COLORS = "#e08a00", "#00a0a8", "#d1519b", "#7a9a01", "#6f5bd6", "#8c564b", "#b8a000"
_MOST_SPECTRA = 16  # that are drawn above each other
_MOST_IN_LEGEND = 8
_LABEL_PLACES = 0.5, 0.7, 0.3  # along a line, by turns, so that those of neighbors stay apart
_MARGIN = 2.5  # full widths that the figures reach beyond the outermost lines


def draw_map(fit: SeriesFit) -> "Figure":
    """Draws the spectra as rows of a map, and on it a curve for each line."""
    from matplotlib.patheffects import withStroke

    series, (figure, panel) = fit.series, make_panels((10.5, 7.0), 1, 1)
    edges = _find_edges(series)
    for value, step in zip(series.values, fit.steps, strict=True):
        if step is None:
            continue
        energy, values = step.spectrum.photon_energy, median_filter(step.spectrum.values, 3)
        # The fit gives the range, which a cosmic ray cannot stretch.
        low, high = step.trial.computed.min(), step.trial.computed.max()
        shade = np.clip((values - low) / (high - low), 0, 1)
        if step.kind == "luminescence":  # The root shows faint lines beside bright ones.
            shade = np.sqrt(shade)
        # The edges of the cells.
        columns = np.r_[energy[0], (energy[1:] + energy[:-1]) / 2, energy[-1]]
        panel.pcolormesh(columns, edges[value], shade[None], cmap="Greys", vmin=0, vmax=1.3)
    places = itertools.cycle(_LABEL_PLACES)
    halo = [withStroke(linewidth=2.5, foreground="white")]
    for name, color in _choose_colors(fit).items():
        shapes = fit.shapes(name)
        values = np.take(series.values, [*shapes])
        energies = [shape.maximum.value for shape in shapes.values()]
        panel.plot(energies, values, "o-", color=color, ms=_size_of_dots(series), lw=1)
        place = int(next(places) * len(values))
        panel.annotate(
            name.removeprefix(UNNAMED), (energies[place], values[place]), (4, 3),
            textcoords="offset points", color=color, path_effects=halo, parse_math=False,
            fontsize=8 if name.startswith(UNNAMED) else 12,
        )  # fmt: skip
    panel.set(xlabel="Photon energy (meV)", xlim=_find_range(fit))
    panel.set(ylabel=_title(series), yscale=_scale(series))
    tidy(panel)
    return figure


def draw_series(fit: SeriesFit) -> "Figure":
    """Draws spectra above each other, and beside them energy, width and area of each line."""
    from matplotlib.figure import Figure

    figure, series = Figure(figsize=(10.5, 8.0), layout="constrained"), fit.series
    panels, colors = figure.subplot_mosaic("se\nsw\nsa"), _choose_colors(fit)
    _draw_spectra(fit, colors, panels["s"])
    for name, color in colors.items():
        shapes = fit.shapes(name)
        values = np.take(series.values, [*shapes])
        estimates = {
            "e": [shape.maximum for shape in shapes.values()],
            "w": [shape.width for shape in shapes.values()],
            "a": [shape.area for shape in shapes.values()],
        }
        for key, pairs in estimates.items():
            measured, errors = np.transpose(pairs)
            panels[key].plot(values, measured, "o", color=color, ms=_size_of_dots(series))
            # The bars of a few uncertain lines must not set the range of the panel.
            bars = panels[key].vlines(values, measured, measured, color=color, lw=0.7)
            ends = [np.c_[values, measured + error] for error in (-errors, errors)]
            bars.set_segments([*np.stack(ends, axis=1)])
        if name in fit.laws:
            law, grid = LAWS[series.quantity], np.linspace(values[0], values[-1], 100)
            grid = grid[grid > 0] if law.is_of_area else grid
            curve = law.compute(np.array([x.value for x in fit.laws[name]]), grid)
            panels["a" if law.is_of_area else "e"].plot(grid, curve, color=color, linewidth=1)
    for key, label in ("e", "Energy (meV)"), ("w", "Full width (meV)"), ("a", "Area"):
        panels[key].set(ylabel=label, xscale=_scale(series))
    panels["w"].set_ylim(bottom=0)
    panels["a"].set(yscale="log", xlabel=_title(series))
    is_few = len(colors) <= _MOST_IN_LEGEND
    listed = [name for name in colors if is_few or not name.startswith(UNNAMED)]
    dots = [panels["e"].plot([], [], "o", color=colors[name], ms=4)[0] for name in listed]
    legend = figure.legend(dots, listed, loc="outside upper center", ncols=8, frameon=False)
    for text in legend.get_texts():
        text.set_parse_math(False)
    tidy(*panels.values())
    return figure


def _draw_spectra(fit: SeriesFit, colors: dict[str, str], panel: Any) -> None:
    """Draws evenly chosen spectra with their fits, each above the one before."""
    shown = range(0, len(fit.steps), -(-len(fit.steps) // _MOST_SPECTRA))
    bases = max(0.6, 6 / len(shown)) * np.arange(len(shown))
    for index, base in zip(shown, bases, strict=True):
        if (step := fit.steps[index]) is None:
            continue
        energy, trial = step.spectrum.photon_energy, step.trial
        measured, computed = (x - trial.background for x in (step.spectrum.values, trial.computed))
        height = np.ptp(measured)
        panel.plot(energy, base + measured / height, ".", color=GRAY, markersize=1.5)
        panel.plot(energy, base + computed / height, color=INK, linewidth=0.6)
        for name, track in fit.tracks.items():
            if index in track:
                top = base + step.shapes[track[index]].curve / height
                panel.fill_between(energy, base, top, color=colors[name], alpha=0.3, lw=0)
    panel.set_yticks(bases, [f"{fit.series.values[i]:g} {fit.series.unit}" for i in shown])
    panel.set(xlabel="Photon energy (meV)", xlim=_find_range(fit))


def _choose_colors(fit: SeriesFit) -> dict[str, str]:
    named, other = itertools.cycle(_NAMED_COLORS), itertools.cycle(_OTHER_COLORS)
    return {name: next(other if name.startswith(UNNAMED) else named) for name in fit.tracks}


def _find_range(fit: SeriesFit) -> tuple[float, float]:
    """Finds the photon energies in meV between which there are both lines and measurements."""
    shapes = [shape for name in fit.tracks for shape in fit.shapes(name).values()]
    reach = [x.maximum.value + side * x.width.value for x in shapes for side in (-_MARGIN, _MARGIN)]
    ends = [end for step in fit.steps if step for end in step.spectrum.photon_energy[[0, -1]]]
    return max(min(reach), min(ends)), min(max(reach), max(ends))


def _find_edges(series: Series) -> dict[float, np.ndarray]:
    """Finds the lower and upper edge of each value's row in the map: halfway to its neighbors."""
    values, is_log = np.unique(series.values), _scale(series) == "log"
    places = np.log(values) if is_log else values
    # The outermost rows reach as far outward as inward.
    padded = np.pad(places, 1, "reflect", reflect_type="odd")
    edges = (padded[1:] + padded[:-1]) / 2
    edges = np.exp(edges) if is_log else edges
    return {value: edges[index : index + 2] for index, value in enumerate(values.tolist())}


def _scale(series: Series) -> str:
    return "log" if series.quantity == "power" and series.values[0] > 0 else "linear"


def _size_of_dots(series: Series) -> float:
    return float(np.clip(200 / len(series.values), 1.5, 4))


def _title(series: Series) -> str:
    return f"{series.quantity.capitalize()} ({series.unit})"
