"""Splits the text below a table's header into records, each (line number, cells).

With commas or semicolons, the text is CSV. With tabs, there are two conventions: spreadsheets and
pandas quote cells as in CSV, whereas most corpora split at every tab and leave quotation marks in
their texts. The file must show which one it follows; if both fit it and differ, it is refused.
"""

import csv
import io
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from ..guards import limits
from .table_rules import TableRules
from .table_source import QUOTED, Row, split_at_every

COMMENT = re.compile(r"#+(\s|$)")  # unlike a hashtag or "#1"
# Text whose quotes all enclose whole cells between tabs or line breaks, as the module `csv` writes.
_WELL_QUOTED = re.compile(rf'(?:[^"]++|(?<![^\t\r\n]){QUOTED.pattern}(?![^\t\r\n]))*+')


class Layout(NamedTuple):
    """What a header tells about the text below it."""

    first_number: int  # of the line below the header
    separator: str  # a tab, if there is only one column
    width: int  # the number of columns
    has_quoted_header: bool


def split_body(
    path: str | os.PathLike[str], body: str, layout: Layout, rules: TableRules
) -> Iterable[Row]:
    """Splits `body`, the text below the header, into (line number, cells).

    A record with line breaks inside quotes has the number of its first line.
    """
    if layout.separator != "\t":
        return _split_quoted(path, body, layout.separator, layout.first_number)
    if not rules.reads_quotes:
        # In release 0.1.0, quotes are ordinary characters, and rows are padded or cut to fit.
        split = (line.split("\t") for line in body.split("\n"))
        fitted = ((cells + [""] * layout.width)[: layout.width] for cells in split)
        return enumerate(fitted, start=layout.first_number)
    return _split_at_tabs(path, body, layout, rules)


def fits(cells: Sequence[str], width: int) -> bool:
    """Whether a line has the header's `width` cells; empty surplus cells are harmless."""
    return len(cells) >= width and not any(cell.strip() for cell in cells[width:])


def _split_at_tabs(
    path: str | os.PathLike[str], body: str, layout: Layout, rules: TableRules
) -> Iterable[Row]:
    """Splits at every tab and line break, unless the file shows that quotes enclose some."""
    lines = [split_at_every(line, "\t") for line in body.split("\n")]
    cuts_through_cells = _needs_csv_parser(lines, layout.width)
    is_valid_csv = rules.checks_quoted_lines and '"' in body and _WELL_QUOTED.fullmatch(body)
    is_csv_tried = cuts_through_cells or is_valid_csv
    records = list(_split_quoted(path, body, "\t", layout.first_number)) if is_csv_tried else []
    multiline = [(number, cells) for number, cells in records if "\n" in "".join(cells)]
    # A record does not fit if, say, a quotation mark is closed in another column.
    joins_lines = multiline and all(fits(cells, layout.width) for _, cells in multiline)
    if not (joins_lines and rules.checks_quoted_lines):
        return records if cuts_through_cells else enumerate(lines, start=layout.first_number)
    # A program that quotes the header quotes cells too, and a single column is CSV as well.
    if layout.has_quoted_header or layout.width == 1:
        return records
    # A cell with a tab and a line break can look just like a quotation that begins in the text of
    # one row and ends in that of another. A single cell that cannot is proof of quoting.
    if all(_may_be_several_rows(cells, layout.width) for _, cells in multiline):
        raise ValueError(
            f"{path}, line {multiline[0][0]}: opens a quotation mark that a later line closes, so "
            "these lines may be one row or several. For one row, put the header's names in quotes. "
            "For several, write that mark twice, and put its cell in quotes."
        )
    return records


def _may_be_several_rows(cells: list[str], width: int) -> bool:
    """Whether each line of a record has `width` cells by itself, if it is split at every tab."""
    as_written = "\t".join(f'"{cell}"' if "\n" in cell else cell for cell in cells)
    return all(fits(line.split("\t"), width) for line in as_written.split("\n") if line.strip())


def _needs_csv_parser(lines: list[list[str]], width: int) -> bool:
    """Whether TSV lines, split at every tab, suggest tabs or line breaks within quoted cells.

    The sign of that is a line without the header's `width` cells, unless it is blank or a comment.
    """
    misfits = [cells for cells in lines if len(cells) != width and any(cells)]
    if not misfits:
        return False
    are_comments = all(len(cells) == 1 and COMMENT.match(cells[0]) for cells in misfits)
    # Splitting has removed the quotes around whole cells. If one is left open, what looks like a
    # comment may be a line of a quoted text.
    has_open_quotes = any(cell.startswith('"') for cells in lines for cell in cells)
    return has_open_quotes or not are_comments


def _split_quoted(
    path: str | os.PathLike[str], body: str, separator: str, first: int
) -> Iterator[Row]:
    """Parses CSV into (line number, cells); `first` is the number of `body`'s first line."""
    # The limit on a cell's length is global to the process, so it is only ever raised.
    csv.field_size_limit(max(csv.field_size_limit(), limits.CHARACTERS))
    records = csv.reader(io.StringIO(body, newline=""), delimiter=separator, strict=True)
    number = first
    try:
        for cells in records:
            yield number, cells
            number = first + records.line_num
    except csv.Error as error:
        if "field limit" in str(error):
            raise limits.long_line(path, number) from None
        raise ValueError(
            f"{path}, line {number}: has a quotation mark within a cell; write it twice there, and "
            "put the cell in quotes."
        ) from None
