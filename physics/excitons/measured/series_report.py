"""What is shown of a series: its tables, its figure, and the page that holds them."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ....core.files import page, whole_file
from ...panels import COOL, GRAY, INK, WARM, tidy
from .fit_figure import SHAPE_COLUMNS, join_errors, tabulate_shape, with_error
from .series import SeriesFit

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_COLORS = WARM, COOL, INK, "#6b8e23", "#7b4b94", GRAY
_MOST_LABELS = 16  # of spectra in the figure
_VARSHNI = ("E0", "meV"), ("alpha", "meV/K"), ("beta", "K")
_FIGURE = """On the left each spectrum with its fit, scaled to the same height; the named lines are
shaded. Areas are in the unit of the files times meV, without regard to times of exposure."""


def tabulate_series(fit: SeriesFit) -> list[list[str]]:
    """A header, and a row for each named line of each spectrum."""
    series = fit.series
    header = [f"{series.quantity} ({series.unit})", "state", "energy (meV)", "error (meV)"]
    rows = [[*header, *SHAPE_COLUMNS, "spectrum"]]
    for name in fit.states:
        for value, label, step in zip(series.values, series.labels, fit.steps, strict=True):
            if step and name in step.names:
                shape = step.shapes[step.names[name]]
                energies = f"{shape.maximum.value:.3f}", f"{shape.maximum.error:.3g}"
                rows.append([f"{value:g}", name, *energies, *tabulate_shape(shape), label])
    return rows


def tabulate_varshni(fit: SeriesFit) -> list[list[str]]:
    """A header, and a row for each parameter of each state."""
    rows = [["state", "parameter", "value", "error", "unit"]]
    for state, law in fit.varshni.items():
        for (name, unit), estimate in zip(_VARSHNI, law, strict=True):
            rows.append([state, name, *with_error(*estimate).split(" ± "), unit])
    return rows


def write_series(fit: SeriesFit, folder: Path, command: str) -> list[Path]:
    """Writes the tables, the figure and the page; returns their paths."""
    paths = [folder / f"series.{suffix}" for suffix in ("csv", "png", "html")]
    whole_file.write_table(paths[0], tabulate_series(fit))
    if fit.series.quantity == "temperature":
        whole_file.write_table(folder / "varshni.csv", tabulate_varshni(fit))
    whole_file.write_bytes(paths[1], image := page.to_png(draw_series(fit)))
    whole_file.write_text(paths[2], _render_page(fit, image, command))
    return paths


def _render_page(fit: SeriesFit, image: bytes, command: str) -> str:
    series, state = fit.series, fit.states[0]
    track, (header, *rows) = fit.track(state), tabulate_series(fit)
    ends = [
        page.markup(
            "<strong>{:.1f} meV</strong>, {:.1f} meV wide, at {:g} {}",
            *(shape.maximum.value, shape.width.value, value, series.unit),
        )
        for value, shape in (track[0], track[-1])
    ]
    laws = {
        f"{name}: {parameter}": f"{with_error(*estimate)} {unit}"
        for name, law in fit.varshni.items()
        for (parameter, unit), estimate in zip(_VARSHNI, law, strict=True)
    }
    varshni = page.lead("E(T) = E0 - alpha T² / (T + beta), as in varshni.csv.")
    title = f"{len(series.values)} spectra against {series.quantity}"
    return page.render(
        page.section(
            "Spectra and lines",
            page.lead(_FIGURE),
            page.image(image, "The spectra, and energy, width and area of their lines"),
        ),
        page.section("Varshni's law", varshni, page.facts(laws)) if laws else "",
        page.section("Notes", page.bullets(fit.notes)),
        page.section(
            "Lines",
            page.lead(page.with_code("As in `series.csv`.")),
            page.table(*join_errors(header, rows)),
        ),
        title=title,
        topic="series of spectra",
        heading=title,
        verdict=page.markup("{} goes from {} to {}.", state, *ends),
        overview="",
        footer=page.command_line(command),
    )


def draw_series(fit: SeriesFit) -> "Figure":
    """The spectra above each other, and beside them energy, width and area of each line."""
    from matplotlib.figure import Figure

    figure, series = Figure(figsize=(10.5, 8.0), layout="constrained"), fit.series
    panels = figure.subplot_mosaic("se\nsw\nsa")
    colors = {name: _COLORS[i % len(_COLORS)] for i, name in enumerate(fit.states)}
    _draw_spectra(fit, colors, panels["s"])
    for name, color in colors.items():
        values, shapes = zip(*fit.track(name), strict=True)
        estimates = {
            "e": [shape.maximum for shape in shapes],
            "w": [shape.width for shape in shapes],
            "a": [shape.area for shape in shapes],
        }
        for key, pairs in estimates.items():
            panels[key].errorbar(
                values, *np.transpose(pairs), fmt="o", color=color, ms=4, lw=1, label=name
            )
        if name in fit.varshni:
            grid = np.linspace(0, values[-1], 100)
            panels["e"].plot(grid, fit.varshni[name].at(grid), color=color, linewidth=1)
    for key, label in ("e", "Energy (meV)"), ("w", "Full width (meV)"), ("a", "Area"):
        is_power = series.quantity == "power" and series.values[0] > 0
        panels[key].set(ylabel=label, xscale="log" if is_power else "linear")
    panels["w"].set_ylim(bottom=0)
    panels["a"].set(yscale="log", xlabel=f"{series.quantity.capitalize()} ({series.unit})")
    panels["e"].legend(frameon=False)
    tidy(*panels.values())
    return figure


def _draw_spectra(fit: SeriesFit, colors: dict[str, str], panel: Any) -> None:
    offset, every = max(0.35, 6 / len(fit.steps)), -(-len(fit.steps) // _MOST_LABELS)
    for number, step in enumerate(fit.steps):
        if step is None:
            continue
        energy, trial = step.spectrum.photon_energy, step.trial
        height, base = np.ptp(trial.computed - trial.background), offset * number
        measured, computed = (x - trial.background for x in (step.spectrum.values, trial.computed))
        panel.plot(energy, base + measured / height, ".", color=GRAY, markersize=1.5)
        panel.plot(energy, base + computed / height, color=INK, linewidth=0.6)
        for name, index in step.names.items():
            top = base + step.shapes[index].curve / height
            panel.fill_between(energy, base, top, color=colors[name], alpha=0.25, lw=0)
    labels = [f"{value:g} {fit.series.unit}" for value in fit.series.values]
    panel.set_yticks(offset * np.arange(len(labels))[::every], labels[::every])
    panel.set_xlabel("Photon energy (meV)")
