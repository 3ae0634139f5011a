"""A material fitted to measured lines or spectra: what ``gossamer fit-exciton`` computes."""

import os
import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from ....core.files import page, whole_file
from ...panels import COOL, GRAY, INK, WARM, make_panels, tidy
from ..fitting import FREE, POSITIVE, Fit, Line, choose_free, fit_material
from ..materials import Material
from ..solver import Basis, solve_exciton
from .peaks import PeakFit, fit_peaks, name_peaks

if TYPE_CHECKING:
    from matplotlib.figure import Figure

STILL = ("1s", "2s", "3s", "4s")  # states that are seen without a field
DRIVEN = ("1s", "2p", "2s")  # and in one
SYMMETRIC = re.compile(r"absor|current|optical density|\babs\b|\bod\b|\bpc\b", re.IGNORECASE)
UNITS = {"band_gap": "meV", "reduced_mass": "electron masses", "screening_length": "nm"}
UNITS |= {"dielectric": "", "p_shift": "meV"}


class Spectrum(NamedTuple):
    """One measured spectrum."""

    field: float  # V/um
    photon_energy: np.ndarray  # [num], meV, ascending
    values: np.ndarray  # [num], in any unit
    name: str  # of what was measured; absorption and photocurrent have symmetric lines


class Study(NamedTuple):
    """A fitted material, and what it was fitted to."""

    fit: Fit  # errors are those of the lines, or larger where these scatter more
    start: Material
    lines: list[Line]
    spectra: list[tuple[Spectrum, PeakFit]]  # empty if lines were measured
    notes: tuple[str, ...]

    def describe(self, name: str) -> tuple[str, str]:
        """Value and uncertainty of a parameter, in words where it has none."""
        value, error = float(getattr(self.fit.material, name)), self.fit.errors.get(name)
        if error is None:
            return f"{value:g}", "kept"
        if not error < (value / 2 if name in POSITIVE else np.inf):
            return "", "not fixed by these lines"
        digits = max(0, 1 - int(np.floor(np.log10(max(error, 1e-9)))))
        return f"{value:.{digits}f}", f"{error:.{digits}f}"


def find_lines(
    spectra: Sequence[Spectrum], start: Material
) -> tuple[list[Line], list[tuple[Spectrum, PeakFit]]]:
    """Fits the lines of spectra, and names them by the states of a material."""
    lines, fitted = [], []
    for spectrum in spectra:
        try:
            dispersive = not SYMMETRIC.search(spectrum.name)
            found = fit_peaks(spectrum.photon_energy, spectrum.values, dispersive=dispersive)
        except ValueError as error:
            raise ValueError(f"{spectrum.name} at {spectrum.field:g} V/um: {error}") from None
        fitted.append((spectrum, found))
        names = DRIVEN if spectrum.field else STILL
        basis = None if spectrum.field else Basis(angular=2, rotation=0)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # The fit warns of the same states.
            solved = solve_exciton(start, spectrum.field, states=names, basis=basis)
        states = {
            name: (
                float(solved[name].energy) + float(start.band_gap),
                float(solved[name].oscillator_strength),
            )
            for name in names
        }
        low, high = spectrum.photon_energy[[0, -1]]
        inside = {name: each for name, each in states.items() if low < each[0] < high}
        for name, peak in name_peaks(found.peaks, inside or states).items():
            if name != STILL[-1]:  # The rest of the series moves it.
                lines.append(Line(name, peak.energy, spectrum.field, peak.error))
    return lines, fitted


def run_study(
    start: Material,
    lines: Sequence[Line],
    spectra: Sequence[Spectrum] = (),
    free: Sequence[str] = (),
) -> Study:
    """Fits a material to lines, or to those of spectra; float64 must be on.

    Args:
        start: a guess; what is not free stays as it is there.
        lines: measured lines; unused if there are spectra.
        spectra: measured spectra.
        free: names of parameters; by default what the lines fix.
    """
    fitted = []
    if spectra:
        lines, fitted = find_lines(spectra, start)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fit = fit_material(start, lines, free or choose_free(start, lines))
    notes = [str(each.message) for each in caught if each.category is UserWarning]
    freedom = len(lines) - len(fit.errors)
    errors = np.array([line.error for line in lines])
    scatter = np.sqrt(np.sum((fit.residuals / errors) ** 2) / max(freedom, 1))
    if freedom > 0 and scatter > 1:
        fit = fit._replace(errors={name: each * scatter for name, each in fit.errors.items()})
        if scatter > 3:
            notes.append(
                f"the lines lie {scatter:.1f} times further from the model than their errors say, "
                "and the errors of the parameters are as much larger: check the names of the lines"
            )
    return Study(fit, start, [*lines], fitted, tuple(notes))


def write_study(study: Study, folder: str | os.PathLike[str]) -> Path:
    """Writes ``parameters.csv``, ``lines.csv`` and the figure, whose path it returns."""
    rows: list[Sequence[Any]] = [["parameter", "value", "error", "unit"]]
    rows += [[name, *study.describe(name), UNITS[name]] for name in FREE]
    whole_file.write_table(Path(folder) / "parameters.csv", rows)
    named = {(line.field, line.photon_energy) for line in study.lines}
    rows = [["state", "energy (meV)", "error (meV)", "field (V/um)", "computed (meV)"]]
    for line, residual in zip(study.lines, study.fit.residuals, strict=True):
        energies = f"{line.photon_energy:.3f}", f"{line.error:.3g}"
        computed = f"{line.photon_energy + residual:.3f}"
        rows.append([line.state, *energies, f"{line.field:g}", computed])
    for spectrum, found in study.spectra:
        for peak in found.peaks:
            if (spectrum.field, peak.energy) not in named:
                energies = f"{peak.energy:.3f}", f"{peak.error:.3g}"
                rows.append(["-", *energies, f"{spectrum.field:g}", ""])
    whole_file.write_table(Path(folder) / "lines.csv", rows)
    path = Path(folder) / "fit.png"
    whole_file.write_bytes(path, page.to_png(draw_study(study)))
    return path


def draw_study(study: Study) -> "Figure":
    """The measurement with the model over it, and what is left beneath."""
    figure, (top, bottom) = make_panels((9.5, 6.2), 2, 1, height_ratios=(3, 1), sharex=True)
    draw = _draw_spectra if study.spectra else _draw_lines
    draw(study, top, bottom)
    bottom.axhline(0, color=GRAY, linewidth=0.8)
    tidy(top, bottom)
    return figure


def _draw_spectra(study: Study, top: Any, bottom: Any) -> None:
    """Spectra above each other, with the lines of the fitted material."""
    shift = 0.0
    for spectrum, found in study.spectra:
        energy, values = spectrum.photon_energy, spectrum.values
        top.plot(energy, values + shift, ".", color=GRAY, markersize=3)
        top.plot(energy, found.computed + shift, color=COOL)
        top.annotate(f"{spectrum.field:g} V/$\\mu$m", (energy[0], found.computed[0] + shift))
        bottom.plot(energy, values - found.computed, color=COOL, linewidth=0.8)
        for line, residual in zip(study.lines, study.fit.residuals, strict=True):
            if line.field == spectrum.field:
                place = line.photon_energy + residual
                height = np.interp(place, energy, found.computed) + shift
                top.plot([place], [height], "|", color=WARM, markersize=14)
                top.annotate(
                    line.state, (place, height), (0, 9), textcoords="offset points", color=WARM,
                    ha="center",
                )  # fmt: skip
        shift += 1.1 * np.ptp(values)
    top.set_ylabel("Spectra, shifted" if len(study.spectra) > 1 else study.spectra[0][0].name)
    bottom.set(xlabel="Photon energy (meV)", ylabel="Measured - fitted")


def _draw_lines(study: Study, top: Any, bottom: Any) -> None:
    """Energies over the field, or of each state if there is one field."""
    lines, residuals = study.lines, study.fit.residuals
    fields = {line.field for line in lines}
    states = [*dict.fromkeys(line.state for line in lines)]
    for state in states:
        chosen = [at for at, line in enumerate(lines) if line.state == state]
        chosen.sort(key=lambda at: lines[at].field)
        place = [lines[at].field if len(fields) > 1 else states.index(state) for at in chosen]
        energy = np.array([lines[at].photon_energy for at in chosen])
        error = [lines[at].error for at in chosen]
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
