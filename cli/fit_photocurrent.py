"""``gossamer fit-photocurrent``: the field per volt and the 2s-2p splitting from a map."""

import dataclasses
import math
import os
import sys
import warnings
from pathlib import Path
from typing import Annotated, Literal

import tyro

from ..core import spellings
from ..core.files import own_files, whole_file
from ..core.guards import limits
from ..core.guards.texts import show
from ._parsing import parse
from .quantities import Energy, Length

DESCRIPTION = """Fit a photocurrent map to obtain the electric field per volt of bias and the 2s-2p
splitting.

The map is either a matrix with biases and photon energies (or wavelengths) in its first row and
column, or a table with three columns such as `bias (V), energy (eV), photocurrent`. The 2p and 2s
lines must be visible in the map.

Writes parameters.csv, map.csv and the figure fit.png.

examples:
  gossamer fit-photocurrent map.csv
  gossamer fit-photocurrent map.txt --material MoSe2/hBN --zero-field-bias 0
  gossamer fit-photocurrent map.txt --bias=-2:2:0.1 --window 1.80eV 1.89eV"""
_COMMON = ("--material", "--band-gap", "--window", "--bias", "--output")


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Input and fit options."""

    file: Annotated[Path, tyro.conf.Positional, tyro.conf.arg(metavar="MAP")]
    """Text or xlsx file with the measured photocurrent map."""
    material: str = "WSe2/hBN"
    """Material parameter set (see `gossamer exciton --list`)."""
    band_gap: Energy | None = None
    """Approximate band gap in meV. Pass it if the material's value is off by more than 50 meV."""
    mass: float | None = None
    """Reduced mass in electron masses. Overrides the material's value."""
    screening_length: Length | None = None
    """Screening length r0 in nm. Overrides the material's value."""
    dielectric: float | None = None
    """Fix the mean dielectric constant of the environment at this value. Fitted by default."""
    zero_field_bias: float | None = None
    """Fix the bias at which the field vanishes at this value, in V. Fitted by default."""
    window: tuple[Energy, Energy] | None = None
    """Lowest and highest photon energy to fit, in meV. The default range starts above the 1s line
    and ends above the band gap."""
    junction_width: Length | None = None
    """Half width in nm of a p-n junction, over which the field falls from its peak to zero."""
    spot: Length | None = None
    """1/e^2 radius of the light spot on the junction in nm. By default, only the junction is
    illuminated."""
    unit: str | None = None
    """Unit of the energies or wavelengths, if the file does not specify it: meV, eV or nm."""
    bias: str | None = None
    """Bias of each matrix column in V, as START:STOP:STEP, if the file does not specify the
    biases."""
    column: str | None = None
    """Name or number of the photocurrent column, if the table has more than three columns."""
    vector: Literal["pdf", "svg"] | None = None
    """Also save the figure in this vector format."""
    output: Annotated[Path | None, spellings.OUTPUT_FOLDER] = None
    """Output folder. Defaults to `runs/photocurrent-MAP`."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


def main(words: list[str]) -> int:
    """Runs ``gossamer fit-photocurrent``: fits a map of current over bias and photon energy.

    Prints the field per volt and the other parameters, and writes tables and a figure. `words` are
    the command-line arguments. Returns the exit status: 1 if the field per volt has no finite
    error, else 0.
    """
    arguments = parse(Arguments, words, "fit-photocurrent", DESCRIPTION, common=_COMMON)
    if arguments.spot is not None and arguments.junction_width is None:
        raise ValueError("`--spot` needs the size of the junction, `--junction-width`.")
    if arguments.bias is not None and arguments.column is not None:
        raise ValueError("`--bias` is for a matrix, `--column` for points in rows; give one.")
    folder = arguments.output or Path("runs") / f"photocurrent-{arguments.file.stem}"
    tables = [folder / "map.csv", folder / "parameters.csv"]
    figures = [folder / f"fit.{suffix}" for suffix in ("png", arguments.vector) if suffix]
    whole_file.check_not_input(tables, [arguments.file])
    with own_files.protect([*tables, *figures], overwrite=arguments.overwrite):
        return _fit(arguments, folder)


def _fit(arguments: Arguments, folder: Path) -> int:
    """Fits the map, and writes the results into `folder`; returns the exit status."""
    width, radius = arguments.junction_width, arguments.spot
    # Set before SciPy loads: more threads make eigenproblems of this size slower.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    from rich.console import Console

    from ..core.files import text_table
    from ..physics.excitons.calibration import fit_photocurrent
    from ..physics.excitons.files import map_file, map_report
    from ..physics.excitons.line_shapes import Spot

    material = _choose(arguments)
    measured = map_file.read_map(
        arguments.file,
        near=float(material.band_gap),
        unit=arguments.unit,
        column=arguments.column,
        bias=None if arguments.bias is None else _parse_biases(arguments.bias),
    )
    energy, bias, current = measured.photon_energy, measured.bias, measured.current
    show(
        f"{len(bias)} biases from {bias[0]:.4g} to {bias[-1]:.4g} V, {len(energy)} photon energies "
        f"from {energy[0]:.1f} to {energy[-1]:.1f} meV",
        file=sys.stderr,
    )
    for note in measured.notes:
        show(f"note: {note}", file=sys.stderr)
    # The fit's warnings are collected, to be printed as notes after it.
    with warnings.catch_warnings(record=True) as caught, Console(stderr=True).status("Fitting ..."):
        warnings.simplefilter("always", UserWarning)
        fit = fit_photocurrent(
            material,
            energy,
            bias,
            current,
            zero_field_bias=arguments.zero_field_bias,
            dielectric=arguments.dielectric,
            window=arguments.window,
            spot=None if width is None else Spot(width, math.inf if radius is None else radius),
        )
    folder.mkdir(parents=True, exist_ok=True)
    figure = map_report.write(fit, folder, arguments.vector)
    for warning in caught:
        show(f"note: {warning.message}", file=sys.stderr)
    show(text_table.align(map_report.tabulate(fit), right=(1, 2)))
    show(
        f"The field per volt is for {material.name} with a reduced mass of "
        f"{float(material.reduced_mass):g}; a mass 10% larger makes it 5% larger."
    )
    show(figure)
    return 0 if math.isfinite(fit.errors["field_per_volt"]) else 1


def _choose(arguments: Arguments):
    """Returns the published parameter set with the user's overrides."""
    from ..physics.excitons.materials import find

    changes = {
        "reduced_mass": arguments.mass,
        "screening_length": arguments.screening_length,
        "band_gap": arguments.band_gap,
    }
    changes = {name: value for name, value in changes.items() if value is not None}
    material = dataclasses.replace(find(arguments.material), **changes)
    if not material.band_gap:
        raise ValueError(f"{material.name} has no band gap; give a rough one by `--band-gap`.")
    return material


def _parse_biases(text: str) -> list[float]:
    """Parses ``START:STOP:STEP`` (inclusive), in either direction."""
    try:
        start, stop, step = map(float, text.split(":"))
        steps = abs((stop - start) / step)
    except (ValueError, ZeroDivisionError):
        start = stop = steps = math.nan
    if not (1 <= steps < limits.COLUMNS and abs(steps - round(steps)) < 1e-6):
        raise ValueError(
            f"`--bias` must be START:STOP:STEP in V, with whole steps, as `--bias=-2:2:0.1`; got "
            f"{text!r:.80}."
        )
    return [start + (stop - start) * index / round(steps) for index in range(round(steps) + 1)]
