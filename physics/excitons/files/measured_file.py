"""Reads measured lines and spectra of excitons, as instruments, spreadsheets and people save them.

The file is a workbook, or text whose cells are separated by tabs, semicolons, commas or spaces; a
decimal comma, comment lines and text below the numbers are understood.

The last line of text above the numbers names the columns
and their units.  Columns of words and rows that are not used are named in notes; damaged rows and
ambiguous files are rejected.
"""

import os
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ....core.files.text_file import name_lines
from ...units import PLANCK as PLANCK
from ..fitting import Line
from ..measured.study import Spectrum
from ._cells import MISSING as MISSING
from ._cells import NUMBER as NUMBER
from ._cells import STATE, to_number
from ._column_titles import NAMES as NAMES
from ._column_titles import field_of, kind_of, split_title
from ._number_table import COMMENTS as COMMENTS
from ._number_table import SEPARATORS as SEPARATORS
from ._number_table import NumberTable, find_marks, find_table, refuse_failed

PLAUSIBLE = (300.0, 10_000.0)  # photon energies, meV
_NO_NUMBERS = (
    "has no rows of numbers; it must have columns such as `state, energy (meV)` or "
    "`energy (eV), absorption`."
)


class Measured(NamedTuple):
    """What a file holds: lines or spectra."""

    lines: list[Line]
    spectra: list[Spectrum]
    notes: list[str]  # assumptions that were made


def read(
    path: str | os.PathLike[str],
    *,
    unit: str | None = None,
    decimal: str | None = None,
    fields: Sequence[float] | None = None,
    column: str | None = None,
) -> Measured:
    """Reads a file of measured lines or spectra.

    Args:
        path: the file.
        unit: of the energies or wavelengths, if the header does not name it.
        decimal: the decimal mark, if ambiguous.
        fields: of the columns of a spectrum, V/um, if the header does not name them.
        column: name of the column with the spectrum, if there are several.

    Raises:
        ValueError: if it is unreadable or ambiguous; the message names the remedy.
    """
    table = find_table(path, states=True, when_empty=_NO_NUMBERS)
    marks = [decimal] if decimal else find_marks(table)
    readings, faults = [], []
    for mark in marks:
        try:
            readings.append(_interpret(table, mark, unit, fields, column))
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
) -> Measured:
    """Lines if there is a column of states, else spectra."""
    columns = list(zip(*table.rows, strict=True))
    states = [at for at, cells in enumerate(columns) if any(map(STATE.fullmatch, cells))]
    if len(states) > 1:
        raise ValueError(f"{table.path}: has several columns of states; leave one of them.")
    values = {
        at: np.array([to_number(cell, mark) for cell in cells])
        for at, cells in enumerate(columns)
        if at not in states
    }
    notes = [*table.notes]
    kinds = {at: kind_of(table.header[at]) if table.header else None for at in values}
    energies = [at for at, kind in kinds.items() if kind in ("energy", "wavelength")]
    photon = [at for at in energies if "photon" in table.header[at].lower()]
    place = (photon or energies or [min(values)])[0]
    if len(photon or energies) > 1:
        raise ValueError(f"{table.path}: has several columns of energies; leave one of them.")
    refuse_failed(table, place)
    title = table.header[place] if table.header else ""
    kind, factor = _energy_unit(table.path, title, unit, bool(states), notes)
    energy = PLANCK / (values[place] * factor) if kind == "nm" else values[place] * factor
    _check_energies(table, energy, values[place], title)
    if states:
        return _lines(table, columns[states[0]], values, kinds, place, energy, factor, kind, notes)
    spectra = _spectra(table, values, kinds, place, energy, mark, fields, column, notes)
    return Measured([], [*spectra], notes)


def _lines(table, states, values, kinds, place, energy, factor, kind, notes) -> Measured:
    field, error = np.zeros(len(energy)), np.ones(len(energy))
    is_named = np.array([bool(STATE.fullmatch(state)) for state in states])
    used = is_named & np.isfinite(energy)
    if not used.any():
        raise ValueError(f"{table.path}: has no row with both a state and an energy.")
    _note_rows(table, ~is_named, "no state of the series", notes)
    _note_rows(table, is_named & ~used, "no energy", notes)
    for at, what in kinds.items():
        if at == place or what in ("computed", "shape"):
            continue
        title = table.header[at] if table.header else f"number {at + 1}"
        found = split_title(title)[1]
        if what and [*kinds.values()].count(what) > 1:
            raise ValueError(f"{table.path}: has several columns of {what}s; leave one of them.")
        if what == "field":
            if np.isnan(values[at][used]).any():
                line = table.numbers[int(np.argmax(np.isnan(values[at]) & used))]
                raise ValueError(f"{table.path}, line {line}: has no field; write 0 if it was off.")
            if found and found[0] != "V/um":
                raise ValueError(_unknown_unit(table.path, title, "V/um"))
            if not found:
                notes.append(f"column {title!r} has no unit: read in V/um")
            field = values[at] * (found[1] if found else 1.0)
        elif what == "error":
            scale = energy / values[place] if kind == "nm" else found[1] if found else factor
            error = values[at] * scale  # of a wavelength, dE = E dlambda / lambda
            if len(bad := np.flatnonzero(used & ~((error > 0) & (error < 100)))):
                raise ValueError(
                    f"{table.path}, line {table.numbers[bad[0]]}: errors must be above 0 and below "
                    f"100 meV, got {error[bad[0]]:g} meV in column {title!r}; give each line one, "
                    "and name their unit in the header."
                )
        else:
            raise ValueError(
                f"{table.path}: column {title!r} is not understood; name the columns state, "
                "energy (meV), field (V/um) and error (meV), and remove others."
            )
    if "error" not in kinds.values():
        notes.append("no column of errors: 1 meV for each line")
    columns = (each.tolist() for each in (energy, field, error))
    lines = [
        Line(state.lower(), *row)
        for is_used, state, *row in zip(used, states, *columns, strict=True)
        if is_used
    ]
    return Measured(lines, [], notes)


def _note_rows(table: NumberTable, unused: np.ndarray, reason: str, notes: list[str]) -> None:
    """Says which rows are left out, if any."""
    if numbers := [table.numbers[row] for row in np.flatnonzero(unused)]:
        notes.append(f"left out for {reason}: {name_lines(numbers)}")


def _spectra(
    table, values, kinds, place, energy, mark, fields, column, notes
) -> Iterator[Spectrum]:
    """A spectrum for each column but that of energies, in ascending order of energy."""
    headers = table.header or [f"column {at + 1}" for at in range(len(table.rows[0]))]
    signals = [at for at in values if at != place]
    if column is not None:
        signals = [at for at in signals if headers[at].lower() == column.lower()]
        if not signals:
            raise ValueError(f"{table.path}: `--column` must be one of {', '.join(headers)}.")
    if any(kinds[at] == "field" for at in signals):
        raise ValueError(f"{table.path}: give each field a column of its own, as `2 V/um`.")
    named = [field_of(headers[at]) for at in signals]
    given = [to_number(number, mark) * factor for number, factor in named if number]
    if fields is not None:
        given = [*fields]
    if len(signals) == 1 and not given:
        given = [0.0]
        notes.append("the header names no field: taken as 0; `--field` names another")
    if len(given) != len(signals):
        names = ", ".join(repr(headers[at]) for at in signals[:4])
        raise ValueError(
            f"{table.path}: has {len(signals)} columns besides the energies ({names}) and "
            f"{len(given)} fields; choose a column by `--column`, or give a field for each by "
            "`--field 0:20:10`, or in the header as `10 kV/cm`."
        )
    for at, field in zip(signals, given, strict=True):
        valid = np.isfinite(energy) & np.isfinite(values[at])
        _note_rows(table, ~valid, f"no value of {headers[at]!r}", notes)
        order = np.argsort(energy[valid], kind="stable")
        yield Spectrum(field, energy[valid][order], values[at][valid][order], headers[at])


def _energy_unit(path, title: str, unit: str | None, lines: bool, notes) -> tuple[str, float]:
    """The base unit of the energy column, meV or nm, and the conversion factor."""
    found = split_title(unit or title)[1]
    if found and found[0] != "V/um":
        return found
    if unit is None and lines and kind_of(title) == "energy":
        notes.append(f"column {title!r} has no unit: read in meV")
        return "meV", 1.0
    raise ValueError(_unknown_unit(path, title, "meV, eV or nm"))


def _unknown_unit(path, title: str, units: str) -> str:
    column = f"column {title!r}" if title else "the first column"
    remedy = "" if units == "V/um" else ", or by `--unit`"
    return f"{path}: {column} has no unit of {units}; name it in the header{remedy}."


def _check_energies(table: NumberTable, energy: np.ndarray, given: np.ndarray, title: str) -> None:
    low, high = PLAUSIBLE
    bad = np.flatnonzero(~np.isnan(energy) & ~((energy > low) & (energy < high)))
    if len(bad):
        raise ValueError(
            f"{table.path}, line {table.numbers[bad[0]]}: {given[bad[0]]:g} in column {title!r} "
            f"would be a photon energy of {energy[bad[0]]:.4g} meV; say by `--unit` whether it is "
            "in meV, eV or nm."
        )
