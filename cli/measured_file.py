"""Reads measured lines and spectra of excitons, as instruments, spreadsheets and people save them.

The cells are separated by tabs, semicolons, commas or spaces; a decimal comma, comment lines and
text below the numbers are understood.  The last line of text above the numbers names the columns
and their units.  Ambiguous files are rejected.
"""

import os
import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ..core._guards import limits
from ..core.files import table_file
from ..physics.excitons.fitting import Line
from ..physics.excitons.measured.study import Spectrum
from .quantities import UNITS

SEPARATORS: dict[str, Callable[[str], list[str]]] = {
    "tabs": lambda line: line.split("\t"),
    "semicolons": lambda line: line.split(";"),
    "commas": lambda line: line.split(","),
    "spaces": str.split,
    "wide spaces": lambda line: re.split(r"\s{2,}", line),  # of names with spaces
    "spaces before units": lambda line: re.sub(
        r" ?([(\[/]) ?", r"\1", " ".join(line.split())
    ).split(),
}
COMMENTS = "#%!*'/"
STATE = re.compile(r"[1-9][a-z]", re.IGNORECASE)
NUMBER = {  # by its decimal mark; the other one may separate thousands
    ".": re.compile(r"[+-]?(\d+|[1-9]\d{0,2}(,\d{3})+)?(\.\d*)?(e[+-]?\d+)?", re.IGNORECASE),
    ",": re.compile(r"[+-]?(\d+|[1-9]\d{0,2}(\.\d{3})+)?(,\d+)?(e[+-]?\d+)?", re.IGNORECASE),
}
MISSING = ("", "nan", "-", "--")
_LONGEST_TITLE = 300  # characters: a longer cell is prose, and names no column
PLANCK = 1239841.984  # meV nm
PLAUSIBLE = (300.0, 10_000.0)  # photon energies, meV
NAMES = {  # of columns, without their unit
    "error": r"(.* )?(errors?|uncertainty|sigma|std|standard deviation)( .*)?|d ?e|±.*",
    "field": r"((in plane|electric) )*field|f",
    "energy": r"(photon |transition |exciton |line )*(energy|energies|position)|e|hv|ħω|hw",
    "wavelength": r"wave ?length|lambda|λ|wl",
    "computed": r"computed",  # in tables of fitted lines
}


class Measured(NamedTuple):
    """What a file holds: lines or spectra."""

    lines: list[Line]
    spectra: list[Spectrum]
    notes: list[str]  # assumptions that were made


class _Table(NamedTuple):
    path: str | os.PathLike[str]
    header: list[str]  # empty if no line names the columns
    rows: list[list[str]]
    numbers: list[int]  # line numbers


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
    table = _find_table(path)
    marks = [decimal] if decimal else _find_marks(table)
    found, faults = [], []
    for mark in marks:
        try:
            found.append(_interpret(table, mark, unit, fields, column))
        except ValueError as error:
            faults.append(error)
    if len(found) > 1:
        cell = next(cell for row in table.rows for cell in row if "," in cell)
        raise ValueError(
            f"{path}: {cell} may have a decimal comma or separate thousands; say which by "
            "`--decimal comma` or `--decimal point`."
        )
    if not found:
        raise faults[0]
    return found[0]


def _find_table(path: str | os.PathLike[str]) -> _Table:
    """The numeric rows and their header, split by the separator that gives most such rows."""
    text = table_file.read_text(path, otherwise="latin-1")
    if "\0" in text:
        raise ValueError(f"{path}: is no text in UTF-8; export the data as text, such as CSV.")
    limits.check_digits(path, text)
    lines = [line.strip(" ") for line in re.split(r"\r\n?|\n", text.replace("\u2212", "-"))]

    def split(line: str, separator: str) -> list[str]:
        return [cell.strip().strip('"').strip() for cell in SEPARATORS[separator](line)]

    def places(separator: str) -> list[int]:
        return [at for at, line in enumerate(lines) if _is_data(split(line, separator))]

    separator = max([*SEPARATORS][:4], key=lambda each: len(places(each)))
    data = places(separator)
    if not data:
        raise ValueError(
            f"{path}: has no rows of numbers; it must have columns such as `state, energy (meV)` "
            "or `energy (eV), absorption`."
        )
    rows = [split(lines[at], separator) for at in data]
    between = set(range(data[0], data[-1])) - set(data)
    faults = [
        (at + 1, f"is no row of numbers: {lines[at]!r:.40}")
        for at in sorted(between)
        if lines[at].strip("\t,; ") and lines[at][0] not in COMMENTS
    ]
    table_file.refuse(path, faults, "remove or mend them")
    width = max(at + 1 for row in rows for at, cell in enumerate(row) if cell)
    limits.check_cells(path, len(rows), width)
    rows = [(row + [""] * width)[:width] for row in rows]
    above = [line.lstrip(COMMENTS + " ") for line in lines[: data[0]] if line.strip("\t,; ")]
    headers = [
        cells
        for line in above[-2:]
        if (cells := _split_header(line, width, separator, split)) is not None
    ]
    header = headers[-1] if headers else []
    if len(headers) == 2 and all(_unit(cell)[0] == "" for cell in header[:1]):  # names, then units
        header = [" ".join(pair) for pair in zip(*headers, strict=True)]
    kept = [at for at in range(width) if any(row[at] for row in rows)]
    return _Table(
        path,
        [header[at] for at in kept] if header else [],
        [[row[at] for at in kept] for row in rows],
        [at + 1 for at in data],
    )


def _split_header(line: str, width: int, separator: str, split) -> list[str] | None:
    for each in (separator, *SEPARATORS):
        cells = split(line, each)
        while len(cells) > width and not cells[-1]:
            cells.pop()
        if len(cells) == width and max(map(len, cells)) <= _LONGEST_TITLE:
            return cells
    return None


def _is_data(cells: list[str]) -> bool:
    filled = [cell for cell in cells if cell]
    known = [cell for cell in filled if cell.lower() not in MISSING and not STATE.fullmatch(cell)]
    valid = all(any(_is_number(cell, mark) for mark in NUMBER) for cell in known)
    return len(filled) > 1 and bool(cells[0]) and bool(known) and valid


def _is_number(cell: str, mark: str) -> bool:
    return bool(NUMBER[mark].fullmatch(cell)) and any(letter.isdigit() for letter in cell)


def _to_number(cell: str, mark: str) -> float:
    if cell.lower() in MISSING:
        return np.nan
    if not _is_number(cell, mark):
        raise ValueError(
            f"{cell!r} is no number with a decimal {'point' if mark == '.' else 'comma'}."
        )
    return float(cell.replace("," if mark == "." else ".", "").replace(mark, "."))


def _find_marks(table: _Table) -> list[str]:
    """Decimal marks with which all cells are numbers."""
    rows = [*table.rows, [_field(title)[0] for title in table.header]]
    cells = {cell for row in rows for cell in row if cell.lower() not in MISSING}
    cells = {cell for cell in cells if not STATE.fullmatch(cell)}
    if not any("," in cell for cell in cells):
        return ["."]
    marks = [mark for mark in NUMBER if all(_is_number(cell, mark) for cell in cells)]
    if not marks:
        raise ValueError(f"{table.path}: has decimal points and decimal commas; use one of them.")
    return marks


def _interpret(
    table: _Table, mark: str, unit: str | None, fields: Sequence[float] | None, column: str | None
) -> Measured:
    """Lines if there is a column of states, else spectra."""
    columns = list(zip(*table.rows, strict=True))
    states = [at for at, cells in enumerate(columns) if any(map(STATE.fullmatch, cells))]
    values = {
        at: np.array([_to_number(cell, mark) for cell in cells])
        for at, cells in enumerate(columns)
        if at not in states
    }
    notes: list[str] = []
    kinds = {at: _kind(table.header[at]) if table.header else None for at in values}
    energies = [at for at, kind in kinds.items() if kind in ("energy", "wavelength")]
    photon = [at for at in energies if "photon" in table.header[at].lower()]
    place = (photon or energies or [min(values)])[0]
    if len(photon or energies) > 1:
        raise ValueError(f"{table.path}: has several columns of energies; leave one of them.")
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
    for at, what in kinds.items():
        if at == place or what == "computed":
            continue
        title = table.header[at] if table.header else f"number {at + 1}"
        found = _unit(title)[1]
        if what and [*kinds.values()].count(what) > 1:
            raise ValueError(f"{table.path}: has several columns of {what}s; leave one of them.")
        if what == "field":
            if np.isnan(values[at]).any():
                line = table.numbers[int(np.argmax(np.isnan(values[at])))]
                raise ValueError(f"{table.path}, line {line}: has no field; write 0 if it was off.")
            if found and found[0] != "V/um":
                raise ValueError(_unknown_unit(table.path, title, "V/um"))
            if not found:
                notes.append(f"column {title!r} has no unit: read in V/um")
            field = values[at] * (found[1] if found else 1.0)
        elif what == "error":
            scale = energy / values[place] if kind == "nm" else found[1] if found else factor
            error = values[at] * scale  # of a wavelength, dE = E dlambda / lambda
            if not np.all((error > 0) & (error < 100)):
                raise ValueError(
                    f"{table.path}: errors must be above 0 and below 100 meV, got {error.min():g} "
                    f"to {error.max():g} meV in column {title!r}; name their unit in the header."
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
        for state, *row in zip(states, *columns, strict=True)
        if state.lower() not in MISSING and np.isfinite(row[0])
    ]
    return Measured(lines, [], notes)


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
    named = [_field(headers[at]) for at in signals]
    given = [_to_number(number, mark) * factor for number, factor in named if number]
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
        order = np.argsort(energy[valid], kind="stable")
        yield Spectrum(field, energy[valid][order], values[at][valid][order], headers[at])


def _unit(title: str) -> tuple[str, tuple[str, float] | None]:
    """Splits a column title into its name and its unit, as (base unit, factor) or None."""
    text = title.replace("µ", "u").replace("μ", "u").replace("Å", "A").replace("_per_", "/")
    text = re.sub(r"\s*(?:·|\s|\*)\s*(cm|m|um|nm)(?:\^?-1|⁻¹)", r"/\1", text)
    known = [(name, kind, x) for kind in ("meV", "nm", "V/um") for name, x in UNITS[kind].items()]
    for name, kind, factor in sorted(known, key=lambda each: -len(each[0])):
        flags = re.IGNORECASE if kind == "meV" else 0  # mV/nm and MV/m differ
        if found := re.search(rf"(?:^|[^A-Za-z]){re.escape(name)}[)\]\s]*$", text, flags):
            return text[: found.start() + found[0][0].isalnum()].rstrip("([/_ "), (kind, factor)
    return text.strip(), None


def _kind(title: str) -> str | None:
    """Which of `NAMES` a column has."""
    name = re.sub(r"[\s_/,-]+", " ", _unit(title)[0]).strip().lower()
    return next((kind for kind, names in NAMES.items() if re.fullmatch(names, name)), None)


def _field(title: str) -> tuple[str, float]:
    """The number in a header such as `F = 10 kV/cm`, if there is one, and the factor to V/um."""
    name, unit = _unit(title)
    number = re.search(r"[+-]?\d[\d.,]*$", name)
    return (number[0], unit[1]) if number and unit and unit[0] == "V/um" else ("", 1.0)


def _energy_unit(path, title: str, unit: str | None, lines: bool, notes) -> tuple[str, float]:
    """The base unit of the energy column, meV or nm, and the conversion factor."""
    found = _unit(unit or title)[1]
    if found and found[0] != "V/um":
        return found
    if unit is None and lines and _kind(title) == "energy":
        notes.append(f"column {title!r} has no unit: read in meV")
        return "meV", 1.0
    raise ValueError(_unknown_unit(path, title, "meV, eV or nm"))


def _unknown_unit(path, title: str, units: str) -> str:
    column = f"column {title!r}" if title else "the first column"
    remedy = "" if units == "V/um" else ", or by `--unit`"
    return f"{path}: {column} has no unit of {units}; name it in the header{remedy}."


def _check_energies(table: _Table, energy: np.ndarray, given: np.ndarray, title: str) -> None:
    low, high = PLAUSIBLE
    bad = np.flatnonzero(~np.isnan(energy) & ~((energy > low) & (energy < high)))
    if len(bad):
        raise ValueError(
            f"{table.path}, line {table.numbers[bad[0]]}: {given[bad[0]]:g} in column {title!r} "
            f"would be a photon energy of {energy[bad[0]]:.4g} meV; say by `--unit` whether it is "
            "in meV, eV or nm."
        )
