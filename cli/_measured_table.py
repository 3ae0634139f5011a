"""Finds the rows of numbers in a text file, with their separator, header and decimal mark."""

import contextlib
import csv
import os
import re
from collections import Counter
from collections.abc import Callable
from itertools import takewhile
from typing import NamedTuple

import numpy as np

from ..core._guards import limits
from ..core.files import table_file
from ._column_titles import field_of, kind_of, split_title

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
_ASIDE = re.compile(  # in the column of states: lines that say nothing of the A exciton's series
    r"'?-+|\?|nan|none|trions?|t\d?|[ax][-+*]|xx-?|biexciton|b([ :_-]?([1-9]s|exciton))?",
    re.IGNORECASE,
)
_QUOTING = {"tabs": "\t", "semicolons": ";", "commas": ","}
_UNSPLIT = re.compile(r"(?=.*\d[\s;,]+[+-]?\d)[\d\s.,;e+-]{1,300}", re.IGNORECASE)
_NUMERIC = ("error", "field", "energy", "wavelength")
_LONGEST_TITLE = 300  # characters: a longer cell is prose, and names no column


class Table(NamedTuple):
    """The cells of a file that hold numbers or states."""

    path: str | os.PathLike[str]
    header: list[str]  # empty if no line names the columns
    rows: list[list[str]]
    numbers: list[int]  # line numbers
    notes: list[str]


class _Layout(NamedTuple):
    separator: str
    cells: list[list[str]]  # of every line
    pattern: str  # of the most common row of numbers, as of `_mark`
    data: list[int]  # indices of the lines that are like it


def find_table(path: str | os.PathLike[str]) -> Table:
    """The numeric rows and their header, split by the separator that gives most such rows."""
    text = table_file.read_text(path, otherwise="latin-1")
    if "\0" in text:
        raise ValueError(f"{path}: is no text in UTF-8; export the data as text, such as CSV.")
    limits.check_digits(path, text)
    lines = [line.strip(" ") for line in re.split(r"\r\n?|\n", text.replace("\u2212", "-"))]

    layouts = [_find_layout(lines, separator) for separator in [*SEPARATORS][:4]]
    separator, cells, pattern, data = max(layouts, key=lambda layout: len(layout.data))
    if not data:
        raise ValueError(
            f"{path}: has no rows of numbers; it must have columns such as `state, energy (meV)` "
            "or `energy (eV), absorption`."
        )
    _refuse_damaged(path, lines, cells, pattern, data)
    rows = [cells[at] for at in data]
    width = max(at + 1 for row in rows for at, cell in enumerate(row) if cell)
    limits.check_cells(path, len(rows), width)
    rows = [(row + [""] * width)[:width] for row in rows]
    above = [line.lstrip(COMMENTS + " ") for line in lines[: data[0]] if line.strip("\t,; ")]
    headers = [
        cells for line in above[-2:] if (cells := _split_header(line, width, separator)) is not None
    ]
    header = headers[-1] if headers else []
    if len(headers) == 2 and not split_title(header[0])[0]:  # names, then units
        header = [" ".join(pair) for pair in zip(*headers, strict=True)]
    return _drop_words(Table(path, header, rows, [at + 1 for at in data], []), pattern)


def _split(line: str, separator: str) -> list[str]:
    if '"' in line and separator in _QUOTING:
        with contextlib.suppress(csv.Error):
            cells = next(csv.reader([line], delimiter=_QUOTING[separator], skipinitialspace=True))
            return [cell.strip() for cell in cells]
    return [cell.strip().strip('"').strip() for cell in SEPARATORS[separator](line)]


def _find_layout(lines: list[str], separator: str) -> _Layout:
    """The rows of numbers that a separator gives: those like its most common row."""
    cells = [_split(line, separator) for line in lines]
    marked = {at: _mark(row) for at, row in enumerate(cells) if not _is_comment(lines[at])}
    counts = Counter(
        marks.rstrip("w-")
        for marks in marked.values()
        if "x" not in marks and "n" in marks and marks.count("n") + marks.count("s") > 1
    )
    # Tables of lines are short, and a state is a surer sign of data than numbers are.
    pattern = max(
        counts, key=lambda x: (counts[x] * (1 + 9 * ("s" in x)), -x.count("w")), default=""
    )
    data = [at for at, marks in marked.items() if pattern and _is_data(marks, pattern)]
    if separator == "spaces":  # Words after the numbers are one remark.
        for at in data:
            end = max(len(pattern), len(marked[at].partition("w")[0]))
            cells[at][end:] = [" ".join(cells[at][end:])]
    return _Layout(separator, cells, pattern, data)


def _mark(cells: list[str]) -> str:
    """A letter for each cell: number, state, - for none, word, x for numbers not yet split."""

    def mark(cell: str) -> str:
        if cell.lower() in MISSING:
            return "-"
        if any(_is_number(cell, each) for each in NUMBER):
            return "n"
        if STATE.fullmatch(cell) or _ASIDE.fullmatch(cell):
            return "s" if STATE.fullmatch(cell) else "a"
        return "x" if _UNSPLIT.fullmatch(cell) else "w"

    return "".join(map(mark, cells))


def _is_comment(line: str) -> bool:
    return not line.strip("\t,; ") or (line[0] in COMMENTS and not line.startswith("'-"))


def _is_data(marks: str, pattern: str) -> bool:
    """Whether a row has numbers or gaps where the most common row has numbers."""
    pairs = [*zip(pattern, marks.ljust(len(pattern), "-"), strict=False)]
    allowed = {"n": "n-", "s": "sa-"}
    fits = all(mark in allowed.get(usual, mark) for usual, mark in pairs)
    return fits and ("n", "n") in pairs and len(marks) > 1


def _refuse_damaged(
    path: str | os.PathLike[str],
    lines: list[str],
    cells: list[list[str]],
    pattern: str,
    data: list[int],
) -> None:
    """Refuses what is no row of numbers among them, or begins like one before or after them."""
    first = next(at for at, mark in enumerate(pattern) if mark in "ns")

    def is_akin(at: int) -> bool:
        pairs = [*zip(pattern, _mark(cells[at]), strict=False)]
        if "s" in pattern:
            return bool({("s", "s"), ("n", "n")} & set(pairs))
        return len(pairs) > first and bool(re.fullmatch(r"[~≈<>(]?[\d.,]+[)?*]?", cells[at][first]))

    others = [at for at in sorted(set(range(len(lines))) - set(data)) if not _is_comment(lines[at])]
    before = takewhile(is_akin, (at for at in reversed(others) if at < data[0]))
    after = takewhile(is_akin, (at for at in others if at > data[-1]))
    faults = []
    for at in sorted([*before, *(at for at in others if data[0] < at < data[-1]), *after]):
        pairs = zip(pattern, _mark(cells[at]), cells[at], strict=False)
        wrong = [
            (usual, cell)
            for usual, mark, cell in pairs
            if usual in "ns" and mark not in usual + "-"
        ]
        fault = f"is no row of numbers: {lines[at]!r:.40}"
        if wrong and is_akin(at):
            wanted = "a number" if wrong[0][0] == "n" else "a state such as 1s, or `trion` or `B`,"
            fault = f"has {wrong[0][1]!r:.40} where {wanted} belongs"
        faults.append((at + 1, fault))
    table_file.refuse(path, faults, "remove or mend them")


def _drop_words(table: Table, pattern: str) -> Table:
    """Leaves out the columns that are empty or of words, unless they are named as numbers."""
    kept, notes = [], []
    for at, cells in enumerate(zip(*table.rows, strict=True)):
        marks, title = _mark([*cells]), table.header[at] if table.header else f"number {at + 1}"
        words = [row for row, mark in enumerate(marks) if mark not in "n-"]
        if pattern[at : at + 1] == "s" or (not words and any(cells)):
            kept.append(at)
        elif words and (kind_of(title) in _NUMERIC or field_of(title)[0]):
            faults = [
                (table.numbers[x], f"has {cells[x]!r:.40} where a number belongs") for x in words
            ]
            table_file.refuse(table.path, faults, "remove or mend them")
        elif words:
            notes.append(f"column {title!r} holds words and is not used")
    header = [table.header[at] for at in kept] if table.header else []
    rows = [[row[at] for at in kept] for row in table.rows]
    return Table(table.path, header, rows, table.numbers, notes)


def _split_header(line: str, width: int, separator: str) -> list[str] | None:
    cells = _split(line, separator)
    if (
        separator in _QUOTING
        and max(map(len, cells)) <= _LONGEST_TITLE
        and any(kind_of(cell) in ("energy", "wavelength") for cell in cells[:width])
    ):  # The last columns may be empty, or remarks may have no title.
        return (cells + [""] * width)[:width]
    for each in (separator, *SEPARATORS):
        cells = _split(line, each)
        while len(cells) > width and not cells[-1]:
            cells.pop()
        if len(cells) == width and max(map(len, cells)) <= _LONGEST_TITLE:
            return cells
    return None


def _is_number(cell: str, mark: str) -> bool:
    return bool(NUMBER[mark].fullmatch(cell)) and any(letter.isdigit() for letter in cell)


def to_number(cell: str, mark: str) -> float:
    """The number of a cell with this decimal mark; NaN if it is missing."""
    if cell.lower() in MISSING:
        return np.nan
    if not _is_number(cell, mark):
        raise ValueError(
            f"{cell!r} is no number with a decimal {'point' if mark == '.' else 'comma'}."
        )
    return float(cell.replace("," if mark == "." else ".", "").replace(mark, "."))


def find_marks(table: Table) -> list[str]:
    """Decimal marks with which all cells are numbers."""
    rows = [*table.rows, [field_of(title)[0] for title in table.header]]
    cells = {cell for row in rows for cell in row if cell.lower() not in MISSING}
    cells = {cell for cell in cells if not STATE.fullmatch(cell) and not _ASIDE.fullmatch(cell)}
    if not any("," in cell for cell in cells):
        return ["."]
    marks = [mark for mark in NUMBER if all(_is_number(cell, mark) for cell in cells)]
    if not marks:
        raise ValueError(f"{table.path}: has decimal points and decimal commas; use one of them.")
    return marks
