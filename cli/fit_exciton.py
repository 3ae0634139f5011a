"""``gossamer fit-exciton``: parameters of a monolayer from measured lines or spectra."""

import dataclasses
import os
import sys
from pathlib import Path
from typing import Annotated, Literal

import tyro

from ..core._guards.texts import show
from .quantities import Length

DESCRIPTION = """Fit the parameters of an exciton to a file of measured lines or spectra.

Lines have columns state, energy, and optionally field and error. A spectrum has a column of photon
energies or wavelengths, and one of absorption, reflectance contrast or photocurrent for each field.
The header names the units: `state, energy (eV)`, `wavelength (nm); 0 kV/cm; 10 kV/cm`.

Writes parameters.csv, lines.csv and the figure fit.png. lines.csv can be edited and fitted again.

examples:
  gossamer fit-exciton lines.csv --material WSe2/hBN
  gossamer fit-exciton reflectance.txt --material MoS2/hBN --free band-gap dielectric"""

DEFAULT = "WSe2/hBN"
FAR = 80.0  # meV: further off, the lines are those of another material
NAMES = {"mass": "reduced_mass"}
Parameter = Literal["band-gap", "dielectric", "screening-length", "mass", "p-shift"]


@dataclasses.dataclass(frozen=True)
class Arguments:
    """What to fit."""

    file: Annotated[Path, tyro.conf.Positional]
    """Measured lines or spectra, as text."""
    material: str | None = None
    """Initial parameter set, see `gossamer exciton --list`; by default WSe2/hBN."""
    free: tuple[Parameter, ...] = ()
    """Parameters to fit; by default those that the lines determine. The others stay fixed."""
    mass: float | None = None
    """Reduced mass in electron masses, instead of that of the material."""
    screening_length: Length | None = None
    """Screening length r0 in nm, instead of that of the material."""
    dielectric: float | None = None
    """Mean dielectric constant of the surroundings, instead of that of the material."""
    unit: str | None = None
    """Unit of the energies or wavelengths, if the header does not name it: meV, eV or nm."""
    decimal: Literal["point", "comma"] | None = None
    """Decimal mark of the file, if ambiguous."""
    field: str | None = None
    """Fields of the spectra in V/um, as START:STOP:STEP or one number, if not in the header."""
    column: str | None = None
    """Column with the spectrum, if there are several."""
    output: Path | None = None
    """Output folder; by default `runs/fit-FILE`."""


def main(words: list[str]) -> int:
    """Runs the command; see the module."""
    arguments = tyro.cli(
        Arguments, prog="gossamer fit-exciton", description=DESCRIPTION, args=words
    )
    # Set before SciPy loads: more threads make eigenproblems of this size slower.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    import jax
    from rich.console import Console

    from ..core.files import text_table
    from ..physics.excitons.fitting import FREE
    from ..physics.excitons.materials import find
    from ..physics.excitons.measured import study as fit_study
    from . import measured_file
    from .exciton import parse_fields

    start = find(arguments.material or DEFAULT)
    changes = {
        "reduced_mass": arguments.mass,
        "screening_length": arguments.screening_length,
        "dielectric": arguments.dielectric,
    }
    changes = {name: value for name, value in changes.items() if value is not None}
    start = dataclasses.replace(start, **changes)
    measured = measured_file.read(
        arguments.file,
        unit=arguments.unit,
        decimal={"point": ".", "comma": ",", None: None}[arguments.decimal],
        fields=None if arguments.field is None else parse_fields(arguments.field).tolist(),
        column=arguments.column,
    )
    free = [NAMES.get(name, name.replace("-", "_")) for name in arguments.free]
    with jax.enable_x64(True), Console(stderr=True).status("Fitting ..."):
        study = fit_study.run_study(start, measured.lines, measured.spectra, free)
    material = study.fit.material
    moved = float(material.band_gap) - float(start.band_gap)
    if arguments.material is None and abs(moved) > FAR:
        raise ValueError(
            f"{arguments.file}: the band gap would be {moved:+.0f} meV from that of {DEFAULT}; "
            "name your material by `--material`."
        )
    folder = arguments.output or Path("runs") / f"fit-{arguments.file.stem}"
    folder.mkdir(parents=True, exist_ok=True)
    figure = fit_study.write_study(study, folder)
    for note in (*measured.notes, *study.notes):
        show(f"note: {note}", file=sys.stderr)
    rows = [(name, *study.describe(name), fit_study.UNITS[name]) for name in FREE]
    show(text_table.align([("parameter", "value", "error", "unit"), *rows], right=(1,)))
    show(figure)
    return 0
