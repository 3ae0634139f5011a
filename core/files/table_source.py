"""Opens a table of any format: the first step for texts, recordings, spectra and maps alike.

The content tells the format, not the name of the file. Workbooks, Parquet and JSON come as `Cells`.
Any other file is `Delimited` text, whose separator depends on what is sought: `table_file` takes
the one that gives the wanted names, a reader of measurements the one that gives most numbers.
"""

import contextlib
import csv
import dataclasses
import os
import re
from collections.abc import Callable

from ..guards import limits
from . import _typed_tables, text_file
from ._typed_tables import Row as Row
from .table_rules import CURRENT_RULES, TableRules

QUOTED = re.compile(r'"((?:[^"]++|"")*+)"')
_JSON = re.compile(r'\s*(\[\s*)?\{\s*"')
# The line by which Excel is told the separator; saved again, it is quoted or has empty cells.
_SEPARATOR_LINE = re.compile(r'"?sep=([^\w\r\n"])"?[,;\t ]*(?=[\r\n]|$)', re.IGNORECASE)
_OLD_WORKBOOK, _WORKBOOK, _PARQUET = b"\xd0\xcf\x11\xe0", b"PK\x03\x04", b"PAR1\x15"  # first bytes


@dataclasses.dataclass(frozen=True)
class Delimited:
    """A table as text."""

    text: str  # a line ``sep=;`` is blank in it, so that the others keep their numbers
    separator: str | None  # if such a line names it


@dataclasses.dataclass(frozen=True)
class Cells:
    """A table whose format separates the cells."""

    rows: list[Row]  # equally long; the names that Parquet and JSON give their columns are row 0


def open_source(
    path: str | os.PathLike[str],
    rate_sheet: Callable[[list[Row]], int],
    *,
    rules: TableRules = CURRENT_RULES,
) -> Delimited | Cells:
    """Reads a file that holds a table.

    Args:
        path: the file.
        rate_sheet: a function that scores the rows of a workbook's sheet. The visible sheet with
            the highest score is read; the active sheet wins ties.
        rules: the version of the parsing rules; a resumed training run keeps its original one.

    Raises:
        ValueError: if the file is damaged, too large or not Unicode.
    """
    content = text_file.read_bytes(path)
    if content.startswith(_OLD_WORKBOOK):
        raise ValueError(f"{path}: is an .xls file, or has a password; save it as xlsx or CSV.")
    if content.startswith(_PARQUET):
        return Cells(_typed_tables.parse_parquet(path, content))
    if content.startswith(_WORKBOOK):
        return _choose_sheet(path, _typed_tables.parse_workbook(path, content), rate_sheet, rules)
    text = text_file.as_text(path, content)
    if _JSON.match(text):
        return Cells(_typed_tables.parse_json(path, text))
    if declared := _SEPARATOR_LINE.match(text):
        return Delimited(text[declared.end() :], declared[1])
    return Delimited(text, None)


def is_binary(first_bytes: bytes) -> bool:
    """Tells whether the first bytes of a file mark a workbook or Parquet."""
    return first_bytes.startswith((_OLD_WORKBOOK, _WORKBOOK, _PARQUET))


def split_line(line: str, separator: str) -> list[str]:
    """Splits a line into cells; quotes may enclose separators, and stray quotes are literal.

    Example:
        >>> from gossamer.core.files.table_source import split_line
        >>> split_line('"A, left", 1s', ",")
        ['A, left', '1s']
    """
    if '"' in line:
        with contextlib.suppress(csv.Error):
            reader = csv.reader([line], delimiter=separator, skipinitialspace=True, strict=True)
            return [cell.strip() for cell in next(reader)]
    return split_at_every(line, separator)


def split_at_every(line: str, separator: str) -> list[str]:
    """Splits a line at all separators, and drops the quotes around a whole cell."""
    cells = [cell.strip() for cell in line.split(separator)]
    return [
        quoted[1].replace('""', '"') if (quoted := QUOTED.fullmatch(cell)) else cell
        for cell in cells
    ]


def _choose_sheet(
    path: str | os.PathLike[str],
    sheets: list[_typed_tables.Sheet],
    rate_sheet: Callable[[list[Row]], int],
    rules: TableRules,
) -> Cells:
    """Returns the rows of the sheet that `rate_sheet` scores highest, padded to equal length.

    With `rules.prefers_shown_sheet`, hidden sheets are left out and the active one wins ties.
    Where there are several sheets, the user is told which one is read.
    """
    candidates = sheets
    if rules.prefers_shown_sheet:
        visible = [sheet for sheet in sheets if not sheet.is_hidden]
        candidates = sorted(visible, key=lambda sheet: not sheet.is_active)
    if not candidates:
        if sheets:
            raise ValueError(f"{path}: only hidden sheets hold anything; unhide the one to read.")
        return Cells([])
    chosen = max(candidates, key=lambda sheet: rate_sheet(sheet.rows))  # the first of equals
    if len(sheets) > 1:
        hidden = [repr(sheet.title) for sheet in sheets if sheet.is_hidden]
        remark = f"; hidden: {', '.join(hidden):.200}" if hidden else ""
        text_file.tell(path, f"of {len(sheets)} sheets only {chosen.title!r} is read{remark}.")
    width = max(len(cells) for _, cells in chosen.rows)
    limits.check_cells(path, len(chosen.rows), width)
    return Cells([(number, cells + [""] * (width - len(cells))) for number, cells in chosen.rows])
