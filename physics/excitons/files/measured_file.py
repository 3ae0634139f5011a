"""Reads measured lines and spectra of excitons, as instruments, spreadsheets and people save them.

The file is a workbook, or text whose cells are separated by tabs, semicolons, commas or spaces; a
decimal comma, comment lines and text below the numbers are understood. The last line of text above
the numbers names the columns and their units. Columns of words and rows that are not used are named
in notes; damaged rows and ambiguous files are rejected.
"""

import dataclasses
import os
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ....core.files.table_file import fold_name
from ....core.files.text_file import name_lines
from ...units import PLANCK as PLANCK
from ..fitting import Line
from ..measured._reading import Spectrum, WavelengthSpectrum
from ._cells import STATE, to_number
from ._column_titles import field_of, kind_of, split_title
from ._matrix_header import add_corner
from ._number_table import NumberTable, find_marks, find_table, refuse_failed

PLAUSIBLE = (300.0, 10_000.0)  # photon energies, meV
_LARGEST_ERROR = 100.0  # meV: near the distance from 1s to 2s, so a larger one has a wrong unit
NO_NUMBERS = (
    "has no rows of numbers; it must have columns such as `state, energy (meV)` or "
    "`energy (eV), absorption`."
)


class Measured(NamedTuple):
    """What a file of measurements holds: either `lines` or `spectra`; the other list is empty."""

    lines: list[Line]
    spectra: list[Spectrum]
    notes: list[str]  # assumptions that were made


@dataclasses.dataclass(frozen=True)
class _Columns:
    """The numbers of a table as one decimal mark gives them; keys are indices of its columns."""

    table: NumberTable
    decimal_mark: str
    values: dict[int, np.ndarray]  # [rows] as written, NaN for gaps; not the column of states
    kinds: dict[int, str | None]  # what the titles name, as keys of `NAMES`
    axis: int  # the column of the energies or wavelengths
    is_wavelength: bool
    axis_factor: float  # from the unit of that column to meV, or to nm
    energy: np.ndarray  # [rows], meV


def read(
    path: str | os.PathLike[str],
    *,
    unit: str | None = None,
    decimal: str | None = None,
    fields: Sequence[float] | None = None,
    column: str | None = None,
    has_fields: bool = True,
) -> Measured:
    """Reads a file of measured lines or spectra.

    Args:
        path: the file.
        unit: of the energies or wavelengths, if the header does not name it.
        decimal: the decimal mark, if ambiguous.
        fields: of the columns of a spectrum, V/um, if the header does not name them.
        column: name or number of the column with the spectrum, if there are several.
        has_fields: False takes all spectra without a field, however many there are.

    Raises:
        ValueError: if it is unreadable or ambiguous; the message names the remedy.
    """
    table = add_corner(find_table(path, states=True, when_empty=NO_NUMBERS))
    marks = [decimal] if decimal else find_marks(table)
    # Try each decimal mark that the file allows. Exactly one must give plausible numbers.
    readings, faults = [], []
    for mark in marks:
        try:
            readings.append(_interpret(table, mark, unit, fields, column, has_fields))
        except ValueError as error:
            faults.append(error)
    if len(readings) > 1:
        cell = next(cell for row in table.rows for cell in row if "," in cell)
        raise ValueError(
            f"{path}: {cell} may have a decimal comma or separate thousands; say which by "
            "`--decimal comma` or `--decimal point`."
        )
    if not readings:
        raise faults[0]
    return readings[0]


def _interpret(
    table: NumberTable,
    mark: str,
    unit: str | None,
    fields: Sequence[float] | None,
    column: str | None,
    has_fields: bool,
) -> Measured:
    """Reads a table as lines if it has a column of states, else as spectra.

    `mark` is the decimal mark. `unit`, `fields` and `column` are the user's choices, if any, of the
    energies' unit, the spectra's fields in V/um, and the column to read.
    """
    cells = list(zip(*table.rows, strict=True))
    state_columns = [
        index for index, column_cells in enumerate(cells) if any(map(STATE.fullmatch, column_cells))
    ]
    if len(state_columns) > 1:
        raise ValueError(f"{table.path}: has several columns of states; leave one of them.")
    values = {
        index: np.array([to_number(cell, mark) for cell in column_cells])
        for index, column_cells in enumerate(cells)
        if index not in state_columns
    }
    kinds = {index: kind_of(table.header[index]) if table.header else None for index in values}
    axes, notes = _find_axes(table, kinds, bool(state_columns)), [*table.notes]

    def with_axis(axis: int) -> _Columns:
        refuse_failed(table, axis)
        title = table.header[axis] if table.header else ""
        base_unit, factor = _energy_unit(table.path, title, unit, bool(state_columns), notes)
        is_wavelength = base_unit == "nm"
        energy = PLANCK / (values[axis] * factor) if is_wavelength else values[axis] * factor
        _check_energies(table, energy, values[axis], title)
        return _Columns(table, mark, values, kinds, axis, is_wavelength, factor, energy)

    by_axis = [*map(with_axis, axes)]
    if state_columns:
        return Measured(_lines(by_axis[0], cells[state_columns[0]], notes), [], notes)
    return Measured([], _spectra(by_axis, fields, column, has_fields, notes), notes)


def _find_axes(table: NumberTable, kinds: dict[int, str | None], has_states: bool) -> list[int]:
    """Finds the columns that are named as energies or wavelengths, else the first one of numbers.

    There may be several if spectra follow each of them.
    """
    energies = [index for index, kind in kinds.items() if kind in ("energy", "wavelength")]
    of_photons = [index for index in energies if "photon" in table.header[index].lower()]
    axes = of_photons or energies or [min(kinds)]
    # Several axes are allowed as in "energy, signal, energy, signal".
    lead_spectra = axes[0] == 0 and all(axis + 1 in kinds.keys() - energies for axis in axes)
    if len(axes) > 1 and (has_states or not lead_spectra):
        raise ValueError(f"{table.path}: has several columns of energies; leave one of them.")
    return axes


def _lines(columns: _Columns, states: Sequence[str], notes: list[str]) -> list[Line]:
    """Makes a line of each row that has a state of the series and an energy; adds to `notes`."""
    table, energy = columns.table, columns.energy
    is_named = np.array([bool(STATE.fullmatch(state)) for state in states])
    is_used = is_named & np.isfinite(energy)
    if not is_used.any():
        raise ValueError(f"{table.path}: has no row with both a state and an energy.")
    _note_rows(table, ~is_named, "no state of the series", notes)
    _note_rows(table, is_named & ~is_used, "no energy", notes)

    # Without columns for them, fields are 0 V/um and errors 1 meV.
    field, error = np.zeros(len(energy)), np.ones(len(energy))
    kinds = list(columns.kinds.values())
    for index, kind in columns.kinds.items():
        if index == columns.axis or kind in ("computed", "shape"):
            continue
        if kind and kinds.count(kind) > 1:
            raise ValueError(f"{table.path}: has several columns of {kind}s; leave one of them.")
        if kind == "field":
            field = _read_fields(columns, index, is_used, notes)
        elif kind == "error":
            error = _read_errors(columns, index, is_used)
        else:
            title = table.header[index] if table.header else f"number {index + 1}"
            raise ValueError(
                f"{table.path}: column {title!r} is not understood; name the columns state, "
                "energy (meV), field (V/um) and error (meV), and remove others."
            )
    if "error" not in kinds:
        notes.append("no column of errors: 1 meV for each line")
    return [
        Line(states[row].lower(), float(energy[row]), float(field[row]), float(error[row]))
        for row in np.flatnonzero(is_used).tolist()
    ]


def _read_fields(
    columns: _Columns, index: int, is_used: np.ndarray, notes: list[str]
) -> np.ndarray:
    """Reads the fields `[rows]` of a column in V/um; each used row must have one."""
    table, values = columns.table, columns.values[index]
    if len(gaps := np.flatnonzero(np.isnan(values) & is_used)):
        line = table.numbers[gaps[0]]
        raise ValueError(f"{table.path}, line {line}: has no field; write 0 if it was off.")
    title = table.header[index]
    _, unit = split_title(title)
    if unit is None:
        notes.append(f"column {title!r} has no unit: read in V/um")
        return values
    base_unit, factor = unit
    if base_unit != "V/um":
        raise ValueError(_unknown_unit(table.path, title, "V/um"))
    return values * factor


def _read_errors(columns: _Columns, index: int, is_used: np.ndarray) -> np.ndarray:
    """Reads a column's errors `[rows]` in meV; without a unit, they have the energies' unit."""
    table = columns.table
    title = table.header[index]
    _, unit = split_title(title)
    if columns.is_wavelength:
        factor = columns.energy / columns.values[columns.axis]  # dE = E dlambda / lambda
    else:
        factor = columns.axis_factor if unit is None else unit[1]
    errors = columns.values[index] * factor
    is_plausible = (errors > 0) & (errors < _LARGEST_ERROR)
    if len(bad := np.flatnonzero(is_used & ~is_plausible)):
        raise ValueError(
            f"{table.path}, line {table.numbers[bad[0]]}: errors must be above 0 and below "
            f"{_LARGEST_ERROR:g} meV, got {errors[bad[0]]:g} meV in column {title!r}; give each "
            "line one, and name their unit in the header."
        )
    return errors


def _note_rows(table: NumberTable, unused: np.ndarray, reason: str, notes: list[str]) -> None:
    """Says which rows are left out, if any."""
    if numbers := [table.numbers[row] for row in np.flatnonzero(unused)]:
        notes.append(f"left out for {reason}: {name_lines(numbers)}")


def _spectra(
    by_axis: Sequence[_Columns],
    fields: Sequence[float] | None,
    column: str | None,
    has_fields: bool,
    notes: list[str],
) -> list[Spectrum]:
    """Makes a spectrum of each column but the axes, by ascending energy; adds to `notes`."""
    columns, axes = by_axis[0], {each.axis: each for each in by_axis}
    table = columns.table
    titles = table.header or [f"column {index + 1}" for index in range(len(table.rows[0]))]
    signals = [index for index in columns.values if index not in axes]
    if column is not None:
        numbers = {str(table.columns[index] + 1): index for index in signals}
        signals = [index for index in signals if fold_name(titles[index]) == fold_name(column)]
        signals = signals or [numbers[number] for number in numbers if number == column]
        if not signals:
            raise ValueError(
                f"{table.path}: `--column` must be one of {', '.join(titles)}, or one of the "
                f"numbers {', '.join(numbers)}."
            )
    fields = fields if has_fields else [0.0] * len(signals)
    if any(columns.kinds[index] == "field" for index in signals):
        raise ValueError(f"{table.path}: give each field a column of its own, as `2 V/um`.")

    # The fields are read from titles such as "10 kV/cm", and converted to V/um.
    if fields is None:
        named = (field_of(titles[index]) for index in signals)
        mark = columns.decimal_mark
        fields = [to_number(number, mark) * factor for number, factor in named if number]
    if len(signals) == 1 and len(fields) == 0:
        fields = [0.0]
        notes.append("the header names no field: taken as 0; `--field` names another")
    if len(fields) != len(signals):
        names = ", ".join(repr(titles[index]) for index in signals[:4])
        raise ValueError(
            f"{table.path}: has {len(signals)} columns besides the energies ({names}) and "
            f"{len(fields)} fields; choose a column by `--column`, or give a field for each by "
            "`--field 0:20:10`, or in the header as `10 kV/cm`; for a series, `--at 4K 50K`."
        )

    spectra = []
    for index, field in zip(signals, fields, strict=True):
        values = columns.values[index]
        # A signal belongs to the nearest axis on its left.
        own_axis = axes[max((axis for axis in axes if axis < index), default=columns.axis)]
        energy = own_axis.energy
        is_valid = np.isfinite(energy) & np.isfinite(values)
        _note_rows(table, ~is_valid, f"no value of {titles[index]!r}", notes)
        order = np.argsort(energy[is_valid], kind="stable")
        make = WavelengthSpectrum if own_axis.is_wavelength else Spectrum
        spectra.append(make(field, energy[is_valid][order], values[is_valid][order], titles[index]))
    return spectra


def _energy_unit(
    path: str | os.PathLike[str], title: str, unit: str | None, has_states: bool, notes: list[str]
) -> tuple[str, float]:
    """Returns the base unit of the energy column, meV or nm, and the conversion factor."""
    _, named = split_title(unit or title)
    if named and named[0] != "V/um":
        return named
    if unit is None and has_states and kind_of(title) == "energy":
        notes.append(f"column {title!r} has no unit: read in meV")
        return "meV", 1.0
    raise ValueError(_unknown_unit(path, title, "meV, eV or nm"))


def _unknown_unit(path: str | os.PathLike[str], title: str, units: str) -> str:
    """Returns the error message for a column whose title names none of the `units`."""
    column = f"column {title!r}" if title else "the first column"
    remedy = "" if units == "V/um" else ", or by `--unit`"
    return f"{path}: {column} has no unit of {units}; name it in the header{remedy}."


def _check_energies(table: NumberTable, energy: np.ndarray, given: np.ndarray, title: str) -> None:
    """Refuses photon energies (meV) outside `PLAUSIBLE`, a sign of a wrong unit; NaN passes.

    `given` holds the numbers as the column `title` has them, for the message.
    """
    low, high = PLAUSIBLE
    bad = np.flatnonzero(~np.isnan(energy) & ~((energy > low) & (energy < high)))
    if len(bad):
        raise ValueError(
            f"{table.path}, line {table.numbers[bad[0]]}: {given[bad[0]]:g} in column {title!r} "
            f"would be a photon energy of {energy[bad[0]]:.4g} meV; say by `--unit` whether it is "
            "in meV, eV or nm."
        )
