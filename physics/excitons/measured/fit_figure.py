"""What is shown of a fit: its figure, the table of its lines, and the page that holds both."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ....core.files import page, whole_file
from ...panels import COOL, GRAY, INK, WARM, make_panels, tidy
from ..fitting import Line
from ._naming import STRETCH
from ._result import Study
from ._shapes import Shape
from .peaks import Peak, PeakFit

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_PARAMETERS = {
    "band_gap": ("Band gap", " meV"),
    "dielectric": ("Dielectric constant", ""),
    "screening_length": ("Screening length r0", " nm"),
    "reduced_mass": ("Reduced mass", " electron masses"),
    "p_shift": ("Shift of p states", " meV"),
}
_NOTES = "What was assumed, and what is in doubt. Errors take the kept parameters as exact."
_FIGURE = """The material is fitted to the lines marked in orange. In a spectrum, lines named in
black are set aside, and those with a question mark have no name. Each line is shaded."""
_LINES = """As in `lines.csv`, which can be edited and fitted again. Widths are at half the maximum;
the full width is about 0.53 L + sqrt(0.22 L^2 + G^2) of its Lorentzian and Gaussian parts."""
SHAPE_COLUMNS = [
    f"{name}{error}{unit}"
    for name, unit in zip(
        ("full width", "Lorentzian width", "Gaussian width", "area"),
        [" (meV)"] * 3 + [""],
        strict=True,
    )
    for error in ("", " error")
]


def tabulate_lines(study: Study, aside: Sequence[Line]) -> list[list[str]]:
    """Lists all lines under a header; those that the material was not fitted to have no state."""
    peaks = _index_peaks(study)
    remarks = {(line.field, line.photon_energy): line.state for line in aside}
    rows = [["state", "energy (meV)", "error (meV)", "field (V/um)", "computed (meV)"]]
    rows[0] += ["half width (meV)", "remark", *SHAPE_COLUMNS] * bool(peaks)
    for line, residual in zip(study.lines, study.fit.residuals, strict=True):
        energies = f"{line.photon_energy:.3f}", f"{line.error:.3g}"
        computed = f"{line.photon_energy + residual:.3f}"
        # Fitted lines are taken out, so that the loop below lists the other peaks.
        peak = peaks.pop((line.field, line.photon_energy), None)
        more = _tabulate_peak(*peak, "") if peak else []
        rows.append([line.state, *energies, f"{line.field:g}", computed, *more])
    for (field, energy), (peak, shape) in peaks.items():
        remark = f"{remarks[field, energy]}, set aside" if (field, energy) in remarks else "no name"
        energies = f"{energy:.3f}", f"{peak.error:.3g}"
        rows.append(["-", *energies, f"{field:g}", "", *_tabulate_peak(peak, shape, remark)])
    return rows


def tabulate_shape(shape: Shape | None) -> list[str]:
    """Returns the cells of `SHAPE_COLUMNS`."""
    if shape is None:
        return [""] * len(SHAPE_COLUMNS)
    estimates = shape.width, shape.lorentzian, shape.gaussian, shape.area
    return [cell for value, error in estimates for cell in (f"{value:.4g}", f"{error:.2g}")]


def with_error(value: float, error: float) -> str:
    """Formats a number to the second digit of its error."""
    digits = int(np.clip(1 - np.floor(np.log10(np.clip(error, 1e-9, 1e9))), 0, 9))
    return f"{value:.{digits}f} ± {error:.{digits}f}"


def join_errors(header: list[str], rows: list[list[str]]) -> tuple[list[str], list[list[str]]]:
    """Makes a table for reading, in which each error stands in the cell of its value."""
    is_error = [" error" in f" {title}" for title in header]
    has_error = [*is_error[1:], False]  # a column of errors follows that of its values
    kept = [column for column in range(len(header)) if not is_error[column]]

    def join(row: list[str], column: int) -> str:
        if has_error[column] and row[column]:
            return with_error(float(row[column]), float(row[column + 1]))
        return row[column]

    joined = [[join(row, column) for column in kept] for row in rows]
    return [header[column] for column in kept], joined


def _tabulate_peak(peak: Peak, shape: Shape | None, remark: str) -> list[str]:
    half_width = peak.width if shape is None else shape.width.value / 2
    return [f"{half_width:.3g}", remark, *tabulate_shape(shape)]


def _with_shapes(fit: PeakFit) -> list[tuple[Peak, Shape | None]]:
    """Pairs each peak with its shape; None in a fit that a user has put together."""
    return list(zip(fit.peaks, getattr(fit, "shapes", [None] * len(fit.peaks)), strict=True))


def _index_peaks(study: Study) -> dict[tuple[float, float], tuple[Peak, Shape | None]]:
    """Lists all peaks by field and energy."""
    return {
        (spectrum.field, peak.energy): (peak, shape)
        for spectrum, fit in study.spectra
        for peak, shape in _with_shapes(fit)
    }


def _summarize(study: Study, gap: str) -> page.Markup:
    """Says what was measured, at the lowest field, and then what follows from it."""
    peaks, field, parts = _index_peaks(study), min(abs(x.field) for x in study.lines), []
    for line in (line for line in study.lines if abs(line.field) == field):
        _, shape = peaks.get((line.field, line.photon_energy), (None, None))
        width = "" if shape is None else f", {with_error(*shape.width)} meV wide"
        energy = with_error(line.photon_energy, line.error)
        parts.append(page.markup("{} at <strong>{} meV</strong>{}. ", line.state, energy, width))
    material, first = study.start.name or "the initial material", study.lines[0]
    parts += [f"{note[0].upper()}{note[1:]}. " for note in study.notes if "does not fit:" in note]
    if [*study.fit.errors] != ["band_gap"]:
        return page.markup("{}Starting at {}, that gives a band gap of {}.", parts, material, gap)
    binding = float(study.fit.material.band_gap) - first.photon_energy
    return page.markup(
        "{}The band gap is not measured: {} plus the binding energy of {:.0f} ± {:.0f} meV that is "
        "computed for {} would give {}.",
        *(parts, first.state, binding, STRETCH * binding, material, gap),
    )


def write_page(
    study: Study,
    aside: Sequence[Line],
    figure: Path,
    source: str | os.PathLike[str],
    command: str,
) -> Path:
    """Writes ``fit.html`` beside the figure of a study of the file `source`; returns its path."""
    values = {}
    for name, (title, unit) in _PARAMETERS.items():
        value, error = study.describe(name)
        if not value:
            values[title] = error  # which says in words why there is no value
        elif name in study.fit.errors:
            values[title] = f"{value} ± {error}{unit}"
        else:
            values[title] = f"{value}{unit}, {error}"
    # The page has no room for a column that repeats another, or that is zero throughout.
    hidden = ["half width (meV)"]
    if not any(line.field for line in study.lines):
        hidden.append("field (V/um)")
    columns = [x for x in zip(*tabulate_lines(study, aside), strict=True) if x[0] not in hidden]
    header, *rows = map(list, zip(*columns, strict=True))
    header = [title.replace("n width", "n") for title in header]  # "Lorentzian" and "Gaussian"
    description = "The measurement with the fit over it, and their difference"
    text = page.render(
        page.section(
            "Measurement and fit", page.lead(_FIGURE), page.image(figure.read_bytes(), description)
        ),
        page.section(
            "Lines", page.lead(page.with_code(_LINES)), page.table(*join_errors(header, rows))
        ),
        page.section("Notes", page.lead(_NOTES), page.bullets(study.notes or ["None."])),
        page.section("Parameters", page.facts(values)),
        title=f"Fit of {Path(source).name}",
        topic="exciton fitted to a measurement",
        heading=Path(source).name,
        verdict=_summarize(study, values["Band gap"]),
        overview="",
        footer=page.command_line(command),
    )
    whole_file.write_text(figure.with_suffix(".html"), text)
    return figure.with_suffix(".html")


def draw_spectra(study: Study, aside: Sequence[Line]) -> "Figure":
    """Draws spectra above each other with their lines, and the excited states enlarged."""
    excited = [line.photon_energy for line in study.lines if line.state != "1s"]
    ground = [line.photon_energy for line in study.lines if line.state == "1s"]
    windows = [(-np.inf, np.inf)]
    if excited and ground:
        # The second panel holds the excited states, and stops well short of 1s.
        margin = 0.35 * abs(min(excited) - max(ground))
        windows.append((min(excited) - margin, max(excited) + margin))
    figure, panels = make_panels(
        (10.5, 6.2), 2, len(windows), height_ratios=(3, 1), width_ratios=(2, 1)[: len(windows)],
        sharex="col", squeeze=False,
    )  # fmt: skip
    for (top, bottom), window in zip(panels.T, windows, strict=True):
        _draw_window(study, aside, window, top, bottom)
        bottom.axhline(0, color=GRAY, linewidth=0.8)
        bottom.set_xlabel("Photon energy (meV)")
        tidy(top, bottom)
    name = "Spectra, shifted" if len(study.spectra) > 1 else study.spectra[0][0].name
    panels[0, 0].set_ylabel(name if name.isprintable() else "Spectrum", parse_math=False)
    panels[1, 0].set_ylabel("Measured - fitted")
    figure.legend(
        *panels[0, 0].get_legend_handles_labels(),
        loc="outside upper center",
        ncols=5,
        frameon=False,
    )
    return figure


def _draw_window(
    study: Study, aside: Sequence[Line], window: tuple[float, float], top: Any, bottom: Any
) -> None:
    """Draws spectra and fits between two energies on `top`, and their residuals on `bottom`."""
    shift = 0.0
    for number, (spectrum, peak_fit) in enumerate(study.spectra):
        inside = (window[0] < spectrum.photon_energy) & (spectrum.photon_energy < window[1])
        if not inside.any():
            continue
        energy, values = spectrum.photon_energy[inside], spectrum.values[inside]
        computed = peak_fit.computed[inside]
        hidden = "_" if number else ""  # the legend leaves out labels with an underscore in front
        top.plot(energy, values + shift, ".", color=GRAY, markersize=3, label=f"{hidden}measured")
        top.plot(energy, computed + shift, color=COOL, label=f"{hidden}fitted")
        bottom.plot(energy, values - computed, color=COOL, linewidth=0.8)
        if len(study.spectra) > 1:
            top.annotate(f"{spectrum.field:g} V/$\\mu$m", (energy[0], computed[0] + shift))
        names = {line.photon_energy: line for line in (*study.lines, *aside)}
        base = peak_fit.background[inside] + shift
        for peak, shape in _with_shapes(peak_fit):
            line = names.get(peak.energy)
            color = GRAY if line is None else WARM if line in study.lines else INK
            if shape is not None:
                top.fill_between(
                    energy, base, base + shape.curve[inside], color=color, alpha=0.2, lw=0
                )
            if energy[0] <= peak.energy <= energy[-1]:
                distances = np.abs(energy - peak.energy)
                near = distances <= max(np.ptp(energy) / 80, distances.min())
                top.annotate(
                    line.state if line else "?", (peak.energy, values[near].max() + shift), (0, 18),
                    textcoords="offset points", ha="center", color=color,
                    arrowprops={"arrowstyle": "-", "color": color},
                )  # fmt: skip
        shift += 1.2 * np.ptp(values)
    top.margins(y=0.12)


def draw_lines(study: Study) -> "Figure":
    """Draws measured and fitted energies and their residuals, over the field or else by state."""
    figure, (top, bottom) = make_panels((9.5, 6.2), 2, 1, height_ratios=(3, 1), sharex=True)
    lines, residuals = study.lines, study.fit.residuals
    fields = {line.field for line in lines}
    states = [*dict.fromkeys(line.state for line in lines)]
    for state in states:
        chosen = [i for i, line in enumerate(lines) if line.state == state]
        chosen.sort(key=lambda i: lines[i].field)
        place = [lines[i].field if len(fields) > 1 else states.index(state) for i in chosen]
        energy = np.array([lines[i].photon_energy for i in chosen])
        error = [lines[i].error for i in chosen]
        top.errorbar(place, energy, error, fmt="o", color=INK, markersize=4)
        top.plot(place, energy + residuals[chosen], "_-", color=WARM, markersize=16)
        top.annotate(state, (place[-1], energy[-1]), (12, 0), textcoords="offset points")
        bottom.errorbar(place, -residuals[chosen], error, fmt="o", color=INK, markersize=4)
    if len(fields) == 1:
        bottom.set_xticks(range(len(states)), states)
    top.set_ylabel("Photon energy (meV)")
    bottom.set(
        xlabel=r"Field (V/$\mu$m)" if len(fields) > 1 else "State", ylabel="Measured - model (meV)"
    )
    bottom.axhline(0, color=GRAY, linewidth=0.8)
    tidy(top, bottom)
    return figure
