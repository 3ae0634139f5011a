"""``gossamer fit-exciton``: parameters of a monolayer from measured lines or spectra."""

import dataclasses
import os
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from ..core import spellings
from ..core.files import own_files, whole_file
from ..core.guards.texts import show
from ._parsing import parse
from .quantities import Energy, Length, read_number

if TYPE_CHECKING:
    from ..physics.excitons.files.measured_file import Measured
    from ..physics.excitons.materials import Material
    from ..physics.excitons.measured.study import Setup, Stack

DESCRIPTION = """Fit exciton parameters to measured line positions or spectra.

A file of line positions has the columns `state` and `energy`, and optionally `field` and `error`. A
spectrum file has one column of photon energies or wavelengths, plus one column per field with
absorption, reflectance contrast, luminescence or photocurrent. Specify units in the header, as in
`state, energy (eV)` or `wavelength (nm); 0 kV/cm`.

Writes parameters.csv, lines.csv, the figure fit.png and the report fit.html. You can edit lines.csv
and fit it again.

Multiple files, or columns with titles such as `10 K`, are treated as a series in temperature,
power, gate voltage or magnetic field. Every spectral line is tracked through the series, and the
results are written to series.csv, series.png and series.html.

examples:
  gossamer fit-exciton lines.csv --material WSe2/hBN
  gossamer fit-exciton absorption.txt --material MoS2/hBN --window 1.8eV 2.2eV --lines 2s 2.11eV
  gossamer fit-exciton flake.csv --reference substrate.csv --material WS2/SiO2 --oxide 285
  gossamer fit-exciton 4K.asc 50K.asc 100K.asc 200K.asc --unit nm --material WSe2/SiO2"""
_COMMON = ("--material", "--kind", "--window", "--lines", "--free", "--unit", "--output")
_OUTPUTS = "parameters.csv", "lines.csv", "fit.png", "fit.html"
_SERIES_OUTPUTS = "map.png", "series.png", "series.html"  # besides its tables

DEFAULT = "WSe2/hBN"
FAR = 80.0  # meV: further off, the lines are those of another material
NAMES = {"mass": "reduced_mass"}
_MARKS = {"point": ".", "comma": ",", None: None}
Parameter = Literal["band-gap", "dielectric", "screening-length", "mass", "p-shift"]


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Input and fit options."""

    file: Annotated[Path, tyro.conf.Positional]
    """Text or xlsx file with measured line positions or spectra."""
    material: str | None = None
    """Initial parameter set (see `gossamer exciton --list`). Defaults to WSe2/hBN."""
    free: tuple[Parameter, ...] = ()
    """Parameters to fit; all others stay fixed. Defaults to the parameters that the measured lines
    determine."""
    mass: float | None = None
    """Reduced mass in electron masses. Overrides the material's value."""
    screening_length: Length | None = None
    """Screening length r0 in nm. Overrides the material's value."""
    dielectric: float | None = None
    """Mean dielectric constant of the environment. Overrides the material's value."""
    unit: str | None = None
    """Unit of the energies or wavelengths, if the header does not specify it: meV, eV or nm."""
    decimal: Literal["point", "comma"] | None = None
    """Decimal separator used in the file, if it is ambiguous."""
    field: str | None = None
    """Electric fields of the spectra in V/um, as START:STOP:STEP or one number, if the header does
    not specify them."""
    column: str | None = None
    """Name or number of the column with the spectrum, if there are several."""
    output: Annotated[Path | None, spellings.OUTPUT_FOLDER] = None
    """Output folder. Defaults to `runs/fit-FILE`."""
    band_gap: Energy | None = None
    """Band gap in meV. Overrides the material's value. To keep the band gap fixed, pass a `--free`
    list that omits it."""
    kind: Literal["absorption", "reflectance", "luminescence"] | None = None
    """Type of spectrum. By default, it is inferred from the column name or the spectrum's shape."""
    window: Annotated[tuple[str, str] | None, tyro.conf.arg(metavar="FROM TO")] = None
    """Spectral range to fit, in meV, eV or nm. Defaults to a range around the material's lines."""
    lines: Annotated[tuple[str, ...], tyro.conf.arg(metavar="NAME ENERGY ...")] = ()
    """Known line assignments, such as `1s 1.715eV 2s 1817`. The names trion, B and none are also
    accepted, and a series accepts any name."""
    reference: str | None = None
    """File or column with the reference reflectance R0, measured next to the monolayer. The
    contrast (R - R0) / R0 is fitted."""
    substrate: Literal["silicon", "silica", "sapphire"] | None = None
    """Fit the reflectance contrast with a model of the layer stack on this substrate. Defaults to
    silicon if you pass only layer thicknesses."""
    oxide: Length | None = None
    """Thickness in nm of the SiO2 layer on the silicon."""
    top_hbn: Length | None = None
    """Thickness in nm of the hBN above the monolayer. Fitted by default for hBN-encapsulated
    materials."""
    bottom_hbn: Length | None = None
    """Thickness in nm of the hBN below the monolayer. Fitted by default for hBN-encapsulated
    materials."""
    bare_reference: bool = False
    """Treat the reference R0 as measured on the bare substrate, without the monolayer or the
    hBN."""
    aperture: float | None = None
    """Numerical aperture of the objective, or 0 for normal incidence. Fitted by default."""
    more: Annotated[tuple[Path, ...], tyro.conf.Positional] = ()
    """Additional spectrum files that form a series with the first."""
    at: Annotated[tuple[str, ...], tyro.conf.arg(metavar="VALUE ...")] = ()
    """Value of the swept variable for each spectrum in a series, such as `4K 50K`, `20nW 1uW`,
    `0T 9T` or `m2V 0V` (`m2V` means -2 V). By default, values are read from column titles, file
    names or file headers."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


def main(words: list[str]) -> int:
    """Runs ``gossamer fit-exciton``: fits a monolayer's parameters to measured lines or spectra.

    Prints the parameters with their errors, and writes tables, a figure and a page. `words` are the
    command-line arguments. Returns the exit status.
    """
    arguments = parse(Arguments, words, "fit-exciton", DESCRIPTION, common=_COMMON)
    # Set before SciPy loads: more threads make eigenproblems of this size slower.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    from ..physics.excitons.files.series_file import has_series

    start = _find_start(arguments)
    setup, command = _set_up(arguments, start), shlex.join(["gossamer", "fit-exciton", *words])
    is_chosen = arguments.field is not None or arguments.column is not None
    if arguments.more or arguments.at or (not is_chosen and has_series(arguments.file)):
        _fit_series(arguments, start, setup, command)
        return 0
    folder = arguments.output or Path("runs") / f"fit-{arguments.file.stem}"
    # With `--overwrite`, the lines.csv of an earlier fit can be edited, fitted again and replaced.
    tables = (
        ["parameters.csv"] if (folder / "fit.png").exists() else ["parameters.csv", "lines.csv"]
    )
    whole_file.check_not_input([folder / name for name in tables], [arguments.file])
    with own_files.protect([folder / name for name in _OUTPUTS], overwrite=arguments.overwrite):
        _fit_one(arguments, start, setup, folder, command)
    return 0


def _fit_one(
    arguments: Arguments, start: "Material", setup: "Setup", folder: Path, command: str
) -> None:
    """Fits the material to one file, prints its parameters, and writes `_OUTPUTS`."""
    import jax
    from rich.console import Console

    from ..core.files import text_table
    from ..physics.excitons.fitting import FREE
    from ..physics.excitons.measured import fit_figure
    from ..physics.excitons.measured import study as fit_study

    measured = _read(arguments)
    if measured.lines and any(setup):
        raise ValueError(
            f"{arguments.file}: holds lines; `--kind`, `--window`, `--lines` and the stack are for "
            "spectra: leave them out."
        )
    free = [NAMES.get(name, name.replace("-", "_")) for name in arguments.free]
    with jax.enable_x64(True), Console(stderr=True).status("Fitting ..."):
        if measured.lines:
            study, aside = fit_study.run_study(start, measured.lines, free=free), []
        else:
            study, aside = fit_study.study_spectra(start, measured.spectra, free, setup)
    study = study._replace(notes=(*dict.fromkeys([*measured.notes, *study.notes]),))
    # A fit that moves the band gap (meV) far from the default's suggests another material.
    gap_shift = float(study.fit.material.band_gap) - float(start.band_gap)
    if arguments.material is None and abs(gap_shift) > FAR:
        raise ValueError(
            f"{arguments.file}: the band gap would be {gap_shift:+.0f} meV from that of {DEFAULT}; "
            "name your material by `--material`."
        )
    folder.mkdir(parents=True, exist_ok=True)
    figure = fit_study.write_study(study, folder, aside)
    page = fit_figure.write_page(study, aside, figure, arguments.file, command)
    for note in study.notes:
        show(f"note: {note}", file=sys.stderr)
    if study.spectra:
        rows = [row[:4] for row in fit_figure.tabulate_lines(study, aside)[: len(study.lines) + 1]]
        show(text_table.align(rows, right=(1, 2, 3)), end="\n\n")
    rows = [(name, *study.describe(name), fit_study.UNITS[name]) for name in FREE]
    show(text_table.align([("parameter", "value", "error", "unit"), *rows], right=(1,)))
    show(f"{figure}\n{page}")


def _fit_series(arguments: Arguments, start: "Material", setup: "Setup", command: str) -> None:
    """Follows the lines through several spectra, prints their table, and writes all files."""
    import jax

    from ..core.files import text_table
    from ..core.runs.progress import Amount
    from ..physics.excitons.files.series_file import read_series
    from ..physics.excitons.measured import fit_figure, series_report
    from ..physics.excitons.measured.series import fit_series

    if arguments.free or arguments.field is not None:
        raise ValueError("a series gives lines, and no material; leave out `--free` and `--field`.")
    series = read_series(
        [arguments.file, *arguments.more],
        arguments.at,
        unit=arguments.unit,
        decimal=_MARKS[arguments.decimal],
        column=arguments.column,
        reference=arguments.reference,
    )
    name = f"{series.quantity.replace(' ', '-')}-series" if arguments.more else arguments.file.stem
    folder = arguments.output or Path("runs") / f"fit-{name}"
    tables = series_report.list_tables(series.quantity, folder)
    whole_file.check_not_input(tables, [arguments.file, *arguments.more])
    outputs = [*tables, *(folder / name for name in _SERIES_OUTPUTS)]
    with own_files.protect(outputs, overwrite=arguments.overwrite):
        with jax.enable_x64(True), Amount(len(series.spectra), "spectra") as amount:
            fit = fit_series(start, series, setup, lambda: amount.advance(1))
        folder.mkdir(parents=True, exist_ok=True)
        paths = series_report.write_series(fit, folder, command)
    for note in fit.notes:
        show(f"note: {note}", file=sys.stderr)
    header, *rows = series_report.tabulate_series(fit)
    header, rows = fit_figure.join_errors(header, rows)
    table = [[*row[:4], row[6]] for row in (header, *rows)]  # without the parts of the width
    show(text_table.align(table, right=(0, 2, 3, 4)), end="\n\n")
    if fit.laws:
        show(text_table.align(series_report.tabulate_laws(fit), right=(2, 3)))
    show("\n".join(map(str, paths)))


def _find_start(arguments: Arguments) -> "Material":
    """Returns the fit's first parameters: the material's, unless options replace them."""
    from ..physics.excitons.materials import find

    changes = {
        "reduced_mass": arguments.mass,
        "screening_length": arguments.screening_length,
        "dielectric": arguments.dielectric,
        "band_gap": arguments.band_gap,
    }
    changes = {name: value for name, value in changes.items() if value is not None}
    return dataclasses.replace(find(arguments.material or DEFAULT), **changes)


def _read(arguments: Arguments) -> "Measured":
    """Reads the file of measured lines or spectra, with what the options say of its layout."""
    from ..physics.excitons.files.spectra_file import read_spectra
    from .exciton import parse_fields

    return read_spectra(
        arguments.file,
        unit=arguments.unit,
        decimal=_MARKS[arguments.decimal],
        fields=None if arguments.field is None else parse_fields(arguments.field).tolist(),
        column=arguments.column,
        reference=arguments.reference,
    )


def _set_up(arguments: Arguments, start: "Material") -> "Setup":
    from ..physics.excitons.measured.study import Setup

    words = [part for word in arguments.lines for part in word.split("=")]
    names = {
        name: _read_energy("--lines", energy)
        for name, energy in zip(words[::2], words[1::2], strict=False)
    }
    if 2 * len(names) != len(words):
        raise ValueError(
            "`--lines` takes different names, each with its energy, as `1s 1.715eV 2s 1817`; got "
            f"{' '.join(words)!r}."
        )
    window = None
    if arguments.window:
        window = tuple(_read_energy("--window", end) for end in arguments.window)
    return Setup(arguments.kind, window, names, _find_stack(arguments, start))  # pyright: ignore[reportArgumentType]


def _find_stack(arguments: Arguments, start: "Material") -> "Stack | None":
    """Builds the films and substrate around the monolayer; None if no option names any.

    Thicknesses are in nm. Raises `ValueError` for silicon without the thickness of its oxide.
    """
    from ..physics.excitons.measured.study import Stack

    films = [arguments.top_hbn, arguments.bottom_hbn]
    given = {*films, arguments.oxide, arguments.substrate, arguments.aperture}
    if given == {None} and not arguments.bare_reference:
        return None
    substrate = arguments.substrate or "silicon"
    if substrate == "silicon" and arguments.oxide is None:
        raise ValueError(
            "A stack on silicon needs `--oxide`, such as 285 or 90 nm; `--substrate` names another."
        )
    # A thickness of None is searched for, which only suits a material that lies in hBN.
    if not start.name.endswith("/hBN"):
        films = [thickness or 0.0 for thickness in films]
    oxide = arguments.oxide or 0.0
    return Stack(films[0], films[1], oxide, substrate, arguments.bare_reference, arguments.aperture)


def _read_energy(option: str, text: str) -> float:
    """Returns a photon energy in meV from text in meV, eV or nm."""
    from ..physics.excitons.files.measured_file import PLANCK, PLAUSIBLE

    try:
        plain = text.lower().replace("ev", "eV")
        is_length = plain.endswith("nm")
        energy = PLANCK / read_number(plain, "nm") if is_length else read_number(plain, "meV")
    except (ValueError, ZeroDivisionError):
        energy = 0.0
    if not PLAUSIBLE[0] < energy < PLAUSIBLE[1]:
        raise ValueError(
            f"`{option}` takes photon energies such as 1715, 1.715eV or 723nm; got {text!r}."
        )
    return energy
