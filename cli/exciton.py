"""``gossamer exciton``: an exciton of a monolayer in an electric or a magnetic field."""

import dataclasses
import os
import shlex
import sys
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
import tyro

from ..core import spellings
from ..core.files import own_files
from ..core.guards import limits
from ..core.guards.texts import show
from ._parsing import parse
from .quantities import UNITS, Duration, Energy, Length, Temperature, split_unit

DESCRIPTION = """Compute the exciton states of a monolayer in an in-plane electric field (Stark
effect) or a perpendicular magnetic field.

For electric fields, writes states.csv, spectra.csv, four PNG figures and the report exciton.html.
For magnetic fields, writes levels.csv, one figure and the report. Values can include a unit, as in
--band-gap 1.89eV or --field "0:60:5 kV/cm". Figures show fields in the unit that you pass.

examples:
  gossamer exciton --material WSe2/hBN --field 0:6:0.25
  gossamer exciton --material MoS2/vacuum --field 0:100:5
  gossamer exciton --material WSe2/hBN --dielectric 3.8 --p-shift 2.2 --field 2
  gossamer exciton --material WSe2/hBN --field 0:6:0.25 --junction-width 100 --spot 500
  gossamer exciton --material WSe2/hBN --magnetic-field 0:65:5
  gossamer exciton --list"""
_COMMON = ("--material", "--list", "--field", "--magnetic-field", "--temperature", "--output")

ELECTRIC = ("field", "junction-width", "spot", "broadening", "temperature", "disorder", "lifetime")
MAGNETIC = ("electron-mass", "g-factor", "p-splitting")


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Material, solver and output options."""

    material: str = "WSe2/hBN"
    """Published parameter set; see --list."""
    field: str = "0:6:0.25"
    """Electric fields in V/um, as START:STOP:STEP or one number."""
    list_: Annotated[bool, tyro.conf.arg(name="list", help_behavior_hint="")] = False
    """List the parameter sets with their sources and exit."""
    mass: float | None = None
    """Reduced mass in electron masses. Overrides the material's value."""
    screening_length: Length | None = None
    """Screening length r0 in nm. Overrides the material's value."""
    dielectric: float | None = None
    """Mean dielectric constant of the environment. Overrides the material's value."""
    band_gap: Energy | None = None
    """Band gap in meV. Overrides the material's value."""
    p_shift: Energy = 0.0
    """Energy in meV added to all p states, to account for Berry curvature."""
    broadening: Energy = 2.0
    """Homogeneous broadening (half width at half maximum) in meV."""
    temperature: Temperature | None = None
    """Temperature in K. If set, an estimate of phonon broadening replaces `--broadening`."""
    disorder: Energy = 0.0
    """Disorder strength: the standard deviation of the band gap in meV."""
    lifetime: Duration = 1.0
    """Exciton lifetime in ps in the absence of ionization. Determines the photocurrent."""
    radial: int = 28
    """Number of radial basis functions per angular momentum."""
    angular: int = 12
    """Number of angular momenta in the basis. Increase it for higher photon energies."""
    output: Annotated[Path | None, spellings.OUTPUT_FOLDER] = None
    """Output folder. Defaults to `runs/exciton-MATERIAL`, with overridden parameters appended."""
    magnetic_field: str | None = None
    """Perpendicular magnetic fields in T, to use instead of electric fields."""
    junction_width: Length | None = None
    """Average the spectra over a p-n junction with this half width in nm, the distance over which
    `--field` falls to zero."""
    spot: Length | None = None
    """1/e^2 radius of the light spot on the junction in nm. By default, only the junction is
    illuminated."""
    electron_mass: float | None = None
    """Effective electron mass for magnetic fields, in electron masses. Defaults to the hole
    mass."""
    g_factor: float = -4.0
    """Valley g-factor: the Zeeman splitting E(sigma+) - E(sigma-), divided by the product of the
    Bohr magneton and the field."""
    p_splitting: Energy = 0.0
    """Zero-field splitting E(2p+) - E(2p-) in meV, due to Berry curvature. Applies to magnetic
    fields."""
    energy_axis: Literal["gap", "eV"] = "gap"
    """Energy axis of the figures: meV relative to the band gap, or photon energy in eV."""
    vector: Literal["pdf", "svg"] | None = None
    """Also save the figures in this vector format."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


def main(words: list[str]) -> int:
    """Runs ``gossamer exciton``: solves an exciton at each field, and writes tables and a page.

    The fields are electric, or magnetic with `--magnetic-field`. `words` are the command-line
    arguments. Returns the exit status.
    """
    arguments = parse(Arguments, words, "exciton", DESCRIPTION, common=_COMMON)
    from ..physics.excitons import materials

    if arguments.list_:
        show(_describe(materials.MATERIALS))
        return 0
    is_magnetic = arguments.magnetic_field is not None
    _refuse_idle_options(words, is_magnetic)
    if arguments.spot is not None and arguments.junction_width is None:
        raise ValueError("`--spot` needs the size of the junction, `--junction-width`.")
    material = _choose(arguments)
    if arguments.energy_axis == "eV" and not material.band_gap:
        raise ValueError(f"`--energy-axis eV` needs a `--band-gap`: {material.name} has none.")
    fields = (
        parse_fields(arguments.magnetic_field, "--magnetic-field", "T")
        if arguments.magnetic_field is not None
        else parse_fields(arguments.field)
    )
    # Set before SciPy loads: more threads make eigenproblems of this size slower.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    import jax
    from rich.console import Console

    folder = f"exciton-{material.name.replace('/', '-')}{'-magnetic' if is_magnetic else ''}"
    folder = arguments.output or Path("runs") / folder
    solve = _solve_magnetic if is_magnetic else _solve_electric
    outputs = [folder / name for name in _name_outputs(is_magnetic, arguments.vector)]
    with own_files.protect(outputs, overwrite=arguments.overwrite), jax.enable_x64(True):
        with Console(stderr=True).status(f"Solving {material.name} at {len(fields)} fields ..."):
            study, write_table, write_report = solve(arguments, material, fields)
        folder.mkdir(parents=True, exist_ok=True)
        write_table(study, folder)
        command = shlex.join(["gossamer", "exciton", *words])
        page = write_report(study, folder, command, arguments.vector)
    for note in study.notes:
        show(f"note: {note}", file=sys.stderr)
    show(page)
    return 0


def _name_outputs(is_magnetic: bool, vector: str | None) -> list[str]:
    """Returns the names of the tables, the figures and the page."""
    from ..physics.excitons import report

    tables = ["levels.csv"] if is_magnetic else ["states.csv", "spectra.csv"]
    figures = ["fan"] if is_magnetic else list(report.FIGURES)
    suffixes = ["png", vector] if vector else ["png"]
    return [
        *tables,
        *(f"{name}.{suffix}" for name in figures for suffix in suffixes),
        "exciton.html",
    ]


def _solve_electric(arguments: Arguments, material, fields: np.ndarray):
    """Solves in electric fields; returns the study and its writers of tables and report.

    `fields` are in V/um. A rough estimate of the levels is printed before the solution starts.
    """
    from ..physics.excitons import report, study
    from ..physics.excitons.line_shapes import Spot, thermal_broadening
    from ..physics.excitons.solver import Basis

    broadening = arguments.broadening
    # A temperature replaces `--broadening` by an estimate of the phonons' line width.
    if arguments.temperature is not None:
        broadening = float(thermal_broadening(arguments.temperature))
    width, radius = arguments.junction_width, arguments.spot
    basis = Basis(radial=arguments.radial, angular=arguments.angular).check()
    axes = _choose_axes(arguments, material, arguments.field, "V/um")
    show(_estimate(material, fields, axes), file=sys.stderr)
    solved = study.run_study(
        material,
        fields,
        broadening=broadening,
        disorder=arguments.disorder,
        lifetime=arguments.lifetime,
        basis=basis,
        # Without `--spot` the radius of the light is infinite.
        spot=None if width is None else Spot(width, np.inf if radius is None else radius),
    )
    return solved._replace(axes=axes), study.write_tables, report.write_figures


def _estimate(material, fields: np.ndarray, axes) -> str:
    """Returns the levels at the first and the last field, by the two-level model of the study."""
    from ..physics.excitons.stark import two_level

    lower, upper, _ = map(np.asarray, two_level(material, fields))
    ends = (
        f"{lower[end]:.1f} and {upper[end]:.1f} meV at {axes.field(fields[end]):g} "
        f"{axes.field_unit}"
        for end in sorted({0, len(fields) - 1})
    )
    return f"first estimate, 2p and 2s alone, from the band gap: {', '.join(ends)}"


def _solve_magnetic(arguments: Arguments, material, fields: np.ndarray):
    """Solves in magnetic fields; returns the study and the writers of its table and report."""
    from ..physics.excitons.magnetic import report, study
    from ..physics.excitons.solver import Basis

    solved = study.run_study(
        material,
        fields,
        electron_mass=arguments.electron_mass,
        g_factor=arguments.g_factor,
        p_splitting=arguments.p_splitting,
        basis=Basis(radial=arguments.radial, angular=arguments.angular),
    )
    axes = _choose_axes(arguments, material, arguments.magnetic_field or "", "T")
    return solved._replace(axes=axes), study.write_table, report.write_report


def _choose_axes(arguments: Arguments, material, text: str, unit: str):
    """Returns the axes of the figures, with fields in the unit that the option's `text` has."""
    from ..physics.panels import Axes

    _, given = split_unit(text, unit)
    gap = float(material.band_gap) if arguments.energy_axis == "eV" else None
    return Axes(given.replace("um", "\u03bcm"), UNITS[unit][given], gap)


def _refuse_idle_options(words: list[str], is_magnetic: bool) -> None:
    """Refuses options of the other kind of field, which would do nothing."""
    given = {
        word.partition("=")[0].lstrip("-").replace("_", "-") for word in words if word[:2] == "--"
    }
    idle = [f"`--{name}`" for name in (ELECTRIC if is_magnetic else MAGNETIC) if name in given]
    if idle:
        rule = "does nothing with" if is_magnetic else "needs"
        raise ValueError(f"{', '.join(idle)} {rule} `--magnetic-field`.")


def parse_fields(text: str, option: str = "--field", unit: str = "V/um") -> np.ndarray:
    """Parses ``START:STOP:STEP`` (inclusive) or one number into ascending fields >= 0.

    The text may end with a unit, as "0:60:5 kV/cm" does; the result is in `unit`. Anything else
    raises a `ValueError` that names `option`.
    """
    try:
        without_unit, given_unit = split_unit(text, unit)
        numbers = [float(word) * UNITS[unit][given_unit] for word in without_unit.split(":")]
    except ValueError:
        numbers = []
    if len(numbers) == 1 and 0 <= numbers[0] < np.inf:
        return np.array(numbers)
    if len(numbers) == 3:
        start, stop, step = numbers
        if 0 <= start < stop < np.inf and 0 < step <= stop - start:
            if (stop - start) / step >= limits.FIELDS:
                raise ValueError(
                    f"`{option}` must have at most {limits.FIELDS:,} values, got {text!r:.80}; "
                    "take a larger step."
                )
            # The factor keeps STOP where rounding leaves the quotient just below a whole number.
            return start + step * np.arange(int((stop - start) / step * (1 + 1e-9)) + 1)
    example = "0:65:5" if unit == "T" else '0:6:0.25 or "0:60:5 kV/cm"'
    raise ValueError(
        f"`{option}` must be one number or START:STOP:STEP with 0 <= START < STOP in {unit}, "
        f"as {example}; got {text!r}."
    )


def _choose(arguments: Arguments):
    """Returns the published parameters of `--material`, with those replaced that options give.

    A changed material tells the changes in its name and source, and is tagged "user".
    """
    from ..physics.excitons.materials import find

    changes = {
        "reduced_mass": arguments.mass,
        "screening_length": arguments.screening_length,
        "dielectric": arguments.dielectric,
        "band_gap": arguments.band_gap,
        # The option's default is 0, which must not replace the material's value.
        "p_shift": arguments.p_shift or None,
    }
    changes = {name: value for name, value in changes.items() if value is not None}
    material = find(arguments.material)
    if not changes:
        return material
    source = f"{material.source}; changed: {', '.join(changes)}"
    name = ",".join([material.name, *(f"{name}={value:g}" for name, value in changes.items())])
    return dataclasses.replace(material, **changes, name=name, source=source, tag="user")


def _describe(sets) -> str:
    """Lists the parameters and the source of each material, for `--list`."""
    lines = [f"{'set':<14}{'mass':>7}{'r0 nm':>8}{'kappa':>7}{'gap meV':>9}  tag: source"]
    for name, material in sets.items():
        gap = f"{material.band_gap:.0f}" if material.band_gap else "-"
        lines.append(
            f"{name:<14}{material.reduced_mass:>7g}{material.screening_length:>8g}{material.dielectric:>7g}"
            f"{gap:>9}  {material.tag}: {material.source}"
        )
    return "\n".join(lines)
