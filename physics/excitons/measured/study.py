"""A material fitted to measured lines or spectra: what ``gossamer fit-exciton`` computes."""

import dataclasses
import os
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ....core.files import page, whole_file
from ....core.kernels import blas
from ...tracing import require_concrete
from ..fitting import FREE, Fit, Line, choose_free, fit_material
from ..materials import Material
from . import fit_figure
from ._landmarks import doubt_material
from ._naming import STRETCH
from ._reading import Reading, read_spectrum
from ._reading import Setup as Setup
from ._reading import Spectrum as Spectrum
from ._result import Study
from ._stack import Stack as Stack
from .peaks import PeakFit, ShapedFit

if TYPE_CHECKING:
    from matplotlib.figure import Figure

UNITS = {"band_gap": "meV", "reduced_mass": "electron masses", "screening_length": "nm"}
UNITS |= {"dielectric": "", "p_shift": "meV"}
_RIVALS = 4  # other namings that are fitted, at most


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
        free: names of parameters; by default as many as the lines determine.
    """
    if spectra:
        return study_spectra(start, spectra, free)[0]
    fit, notes = _fit(start, lines, free)
    return Study(fit, start, [*lines], [], (*notes, *_screening_notes(fit, lines)))


@blas.single_threaded()
def study_spectra(
    start: Material,
    spectra: Sequence[Spectrum],
    free: Sequence[str] = (),
    setup: Setup | None = None,
) -> tuple[Study, list[Line]]:
    """Fits a material to the lines of spectra; float64 must be on.

    The fit considers the band gap, dielectric constant, screening length, mass and shift of the p
    states, in this order, and varies each one that the lines still determine.  Without an electric
    field, the mass and the dielectric constant cannot both be fitted.

    The errors treat the other parameters as exact.  They start from the noise of the measurement,
    and are widened if the lines scatter about the model or are blended.  If the lines do not
    determine the binding energy, it is taken from `start`, and the error of the band gap includes
    20% of it.

    If another naming of the lines is likely too, the material is fitted to it as well.  A note says
    so, and each error is widened to include the difference between both fits.

    Args:
        start: a guess; what is not free stays as it is there.
        spectra: measured spectra.
        free: names of parameters; by default as many as the lines determine.
        setup: the kind, window and stack of the spectra, and names of lines that are certain.

    Returns:
        The study, and the lines that were named and set aside: trions, B excitons and 4s.

    Example:
        >>> from gossamer.physics.excitons import find
        >>> from gossamer.physics.excitons.measured import Spectrum, study_spectra
        >>> energy = np.arange(1690.0, 1880.0)  # meV
        >>> values = 9 / (9 + (energy - 1725) ** 2) + 0.9 / (9 + (energy - 1850) ** 2)
        >>> values += np.random.default_rng(0).normal(0, 0.003, len(energy))
        >>> with jax.enable_x64(True):
        ...     study, _ = study_spectra(find("WSe2/hBN"), [Spectrum(0, energy, values, "OD")])
        >>> [(line.state, round(line.photon_energy)) for line in study.lines]
        [('1s', 1725), ('2s', 1850)]
    """
    remedy = "For a fit in JAX, differentiate a loss of `solve_exciton`."
    require_concrete("study_spectra", start, spectra, remedy=remedy)
    readings = _read(spectra, start, setup or Setup())
    lines = [line for reading in readings for line in reading.namings[0]]
    fit, notes = _fit(start, lines, free)
    notes += _screening_notes(fit, lines)
    errors, alternatives = dict(fit.errors), []
    for rival, all_lines in [*_rivals(readings)][:_RIVALS]:
        if len(all_lines) < len(free):
            continue
        other = _fit(start, all_lines, free)[0].material
        for name, error in fit.errors.items():
            difference = float(getattr(other, name)) - float(getattr(fit.material, name))
            errors[name] = max(errors[name], float(np.hypot(error, difference)))
        alternatives.append(f"{_format_lines(rival)} (band gap {float(other.band_gap):.0f} meV)")
    if alternatives:
        notes.append(
            f"the naming is ambiguous, and the errors cover it: instead of {_format_lines(lines)} "
            f"it may be {', or '.join(alternatives)}; `--lines` settles it"
        )
    aside = [line for reading in readings for line in reading.aside]
    if aside:
        notes.append(f"fitted and set aside: {_format_lines(aside)}")
    notes = [*dict.fromkeys(note for reading in readings for note in reading.notes), *notes]
    fitted = [*map(_to_peaks, readings)]
    return Study(fit._replace(errors=errors), start, lines, fitted, tuple(notes)), aside


def write_study(study: Study, folder: str | os.PathLike[str], aside: Sequence[Line] = ()) -> Path:
    """Writes ``parameters.csv``, ``lines.csv`` and the figure, whose path it returns."""
    rows: list[Sequence[Any]] = [["parameter", "value", "error", "unit"]]
    rows += [[name, *study.describe(name), UNITS[name]] for name in FREE]
    whole_file.write_table(Path(folder) / "parameters.csv", rows)
    whole_file.write_table(Path(folder) / "lines.csv", fit_figure.tabulate_lines(study, aside))
    path = Path(folder) / "fit.png"
    whole_file.write_bytes(path, page.to_png(draw_study(study, aside)))
    return path


def draw_study(study: Study, aside: Sequence[Line] = ()) -> "Figure":
    """The measurement with the model over it, and what is left beneath."""
    return fit_figure.draw_spectra(study, aside) if study.spectra else fit_figure.draw_lines(study)


def _read(spectra: Sequence[Spectrum], start: Material, setup: Setup) -> list[Reading]:
    """Fits and names the lines of each spectrum; an error says which spectrum failed."""
    if setup.names and len(spectra) > 1:
        raise ValueError(
            f"`--lines` names the lines of one spectrum, got {len(spectra)}; choose one by "
            "`--column`, or correct the names in lines.csv and fit that."
        )
    readings = []
    for spectrum in spectra:
        try:
            readings.append(read_spectrum(spectrum, start, setup))
        except ValueError as error:
            raise ValueError(f"{spectrum.name} at {spectrum.field:g} V/um: {error}") from None
    return readings


def _to_peaks(reading: Reading) -> tuple[Spectrum, PeakFit]:
    return reading.spectrum, ShapedFit.of(reading.trial)


def _rivals(readings: list[Reading]) -> Iterator[tuple[list[Line], list[Line]]]:
    """Yields each rival naming of a spectrum, alone and with the best lines of all other spectra.

    The second most likely naming of every spectrum comes first, then the third, and so on.
    """
    for rank in range(1, max(len(other.namings) for other in readings)):
        for reading in readings:
            for rival in reading.namings[rank : rank + 1]:
                rest = [
                    line for other in readings if other is not reading for line in other.namings[0]
                ]
                yield rival, [*rival, *rest]


def _format_lines(lines: Sequence[Line]) -> str:
    return ", ".join(
        f"{line.state} at {line.photon_energy:.1f} meV"
        + f" in {line.field:g} V/um" * bool(line.field)
        for line in lines
    )


def _screening_notes(fit: Fit, lines: Sequence[Line]) -> Iterator[str]:
    """A note on how far the band gap depends on a screening length that was not fitted."""
    length = float(fit.material.screening_length)
    if (
        length
        and {*fit.errors} == {"band_gap", "dielectric"}
        and not any(line.field for line in lines)
    ):
        longer = dataclasses.replace(fit.material, screening_length=(1 + STRETCH) * length)
        other = _fit(longer, lines, [*fit.errors])[0].material
        moved = float(other.band_gap) - float(fit.material.band_gap)
        if abs(moved) > fit.errors["band_gap"]:
            yield (
                f"the errors take the screening length as exact; {STRETCH:.0%} more of it would "
                f"move the band gap by {moved:+.1f} meV"
            )


def _fit(start: Material, lines: Sequence[Line], free: Sequence[str]) -> tuple[Fit, list[str]]:
    """Fits a material to lines; returns the fit and notes for the user.

    The errors grow if the lines scatter more than theirs allow, or if they leave the binding
    energy unmeasured.
    """
    if not lines:
        raise ValueError("`lines` must hold a line of a state such as 1s, got none.")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fit = fit_material(start, lines, free or choose_free(start, lines))
    notes = [
        *dict.fromkeys(
            str(note.message) for note in caught if issubclass(note.category, UserWarning)
        )
    ]
    freedom = len(lines) - len(fit.errors)
    errors = np.array([line.error for line in lines])
    scatter = np.sqrt(np.sum((fit.residuals / errors) ** 2) / max(freedom, 1))
    if freedom > 0 and scatter > 1:
        fit = fit._replace(errors={name: error * scatter for name, error in fit.errors.items()})
        if scatter > 3:
            notes.append(
                f"the lines lie {scatter:.1f} times further from the model than their errors say, "
                "and the errors of the parameters are as much larger: check the names of the lines"
            )
    states = [*dict.fromkeys(line.state for line in lines)]
    if [*fit.errors] == ["band_gap"] and (len(states) == 1 or not free):
        # The gap is a line plus a binding energy of the parameter set; the best such sum counts.
        bindings = [float(fit.material.band_gap) - line.photon_energy for line in lines]
        error = np.hypot(errors * (len(states) > 1), STRETCH * np.array(bindings)).min()
        fit = fit._replace(errors={"band_gap": float(np.hypot(fit.errors["band_gap"], error))})
        subject = f"{states[0]} alone does" if len(states) == 1 else "these lines do"
        notes.append(
            f"{subject} not measure the band gap: the binding energy of {bindings[0]:.0f} meV of "
            f"{states[0]} is that of the parameter set, with an error of {STRETCH:.0%}"
        )
    ground = next((line.photon_energy for line in lines if line.state == "1s"), 0.0)
    if ground > 0 and (doubt := doubt_material(start, ground)):
        notes.insert(0, doubt)
    return fit, notes
