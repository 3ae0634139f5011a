"""What is shown of a fit: its figure, the table of its lines, and the page that holds both."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ....core.files import page, whole_file
from ...panels import COOL, GRAY, INK, WARM, make_panels, tidy
from ..fitting import Line
from ._result import Study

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
black are set aside, and those with a question mark have no name."""
_LINES = "As in `lines.csv`, which can be edited and fitted again."


def tabulate_lines(study: Study, aside: Sequence[Line]) -> list[list[str]]:
    """All lines under a header; those that the material was not fitted to have no state."""
    peaks = {
        (spectrum.field, peak.energy): peak
        for spectrum, peak_fit in study.spectra
        for peak in peak_fit.peaks
    }
    remarks = {(line.field, line.photon_energy): line.state for line in aside}
    rows = [["state", "energy (meV)", "error (meV)", "field (V/um)", "computed (meV)"]]
    rows[0] += ["half width (meV)", "remark"] * bool(peaks)
    for line, residual in zip(study.lines, study.fit.residuals, strict=True):
        energies = f"{line.photon_energy:.3f}", f"{line.error:.3g}"
        computed = f"{line.photon_energy + residual:.3f}"
        # Fitted lines are taken out, so that the loop below lists the other peaks.
        peak = peaks.pop((line.field, line.photon_energy), None)
        more = [f"{peak.width:.3g}", ""] if peak else []
        rows.append([line.state, *energies, f"{line.field:g}", computed, *more])
    for (field, energy), peak in peaks.items():
        remark = f"{remarks[field, energy]}, set aside" if (field, energy) in remarks else "no name"
        energies = f"{energy:.3f}", f"{peak.error:.3g}"
        rows.append(["-", *energies, f"{field:g}", "", f"{peak.width:.3g}", remark])
    return rows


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
    header, *rows = tabulate_lines(study, aside)
    states = ", ".join(dict.fromkeys(line.state for line in study.lines))
    verdict = page.markup(
        "From {}, starting at {}: a band gap of <strong>{}</strong>.",
        states,
        study.start.name or "the initial material",
        values["Band gap"],
    )
    description = "The measurement with the fit over it, and their difference"
    text = page.render(
        page.section("Notes", page.lead(_NOTES), page.bullets(study.notes or ["None."])),
        page.section(
            "Measurement and fit", page.lead(_FIGURE), page.image(figure.read_bytes(), description)
        ),
        page.section("Lines", page.lead(page.with_code(_LINES)), page.table(header, rows)),
        title=f"Fit of {Path(source).name}",
        topic="exciton fitted to a measurement",
        heading=Path(source).name,
        verdict=verdict,
        overview=page.facts(values),
        footer=page.command_line(command),
    )
    whole_file.write_text(figure.with_suffix(".html"), text)
    return figure.with_suffix(".html")


def draw_spectra(study: Study, aside: Sequence[Line]) -> "Figure":
    """Spectra above each other with their lines, and beside them the excited states enlarged."""
    excited = [line.photon_energy for line in study.lines if line.state != "1s"]
    ground = [line.photon_energy for line in study.lines if line.state == "1s"]
    windows = [(-np.inf, np.inf)]
    if excited and ground:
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
        for peak in peak_fit.peaks:
            if energy[0] <= peak.energy <= energy[-1]:
                line = names.get(peak.energy)
                color = GRAY if line is None else WARM if line in study.lines else INK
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
    """Measured and fitted energies, residuals below: over the field, or by state if it is one."""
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
