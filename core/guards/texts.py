"""Escapes users' text against terminal control sequences and spreadsheet formulas."""

import csv
import io
import json
import re
from collections.abc import Iterable
from typing import Any, TextIO

_UNPRINTABLE = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]")
_TAB_OR_NEWLINE = re.compile(r"[\t\n]")
_FORMULA = re.compile(r"'*[=+\-@]")
_NEGATIVE = re.compile(r"-(\d+(\.\d+)?(e[+-]\d+)?|inf)")  # numbers, as Python writes them


def visible(text: object) -> str:
    r"""Escapes control characters other than tab and newline, and non-UTF-8 bytes of file names.

    Example:
        >>> from gossamer.core.guards.texts import visible
        >>> print(visible("red\x1b[31m"))
        red\x1b[31m
    """
    return _UNPRINTABLE.sub(_spell, str(text).replace("\r\n", "\n"))


def one_line(text: object) -> str:
    """`visible`, with tabs and line breaks escaped too."""
    return _TAB_OR_NEWLINE.sub(_spell, visible(text))


def one_word(name: str) -> str:
    """A name as a field of NIST's formats, where blanks end a field and ``;;`` begins a comment."""
    return visible(re.sub(r"\s|^;", "_", name))


def show(text: object = "", *, end: str = "\n", file: TextIO | None = None) -> None:
    """Prints text that may be untrusted, escaped, and flushes."""
    print(visible(text), end=end, file=file, flush=True)


def as_json(content: Any) -> str:
    """One line of JSON, with non-ASCII characters kept and control characters escaped."""
    text = json.dumps(content, ensure_ascii=False)
    return _UNPRINTABLE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def format_row(cells: Iterable[Any], separator: str, *, quote_all: bool = False) -> str:
    """A CSV row without line ending; cells that look like formulas get a leading apostrophe.

    Only cells that need it are quoted, unless `quote_all` is set.

    Example:
        >>> from gossamer.core.guards.texts import format_row
        >>> print(format_row(["=1+1", -2, "a, b"], ","))
        '=1+1,-2,"a, b"
    """
    line = io.StringIO()
    quoting = csv.QUOTE_ALL if quote_all else csv.QUOTE_MINIMAL
    csv.writer(line, delimiter=separator, quoting=quoting).writerow(map(_write_cell, cells))
    return line.getvalue().removesuffix("\r\n")


def format_tsv(rows: Iterable[Iterable[Any]]) -> str:
    """Lines of `format_row` with tabs."""
    return "".join(format_row(row, "\t") + "\n" for row in rows)


def read_cell(cell: str) -> str:
    """Undoes the apostrophe of `format_row`."""
    return cell[1:] if cell[:1] == "'" and _FORMULA.match(cell) else cell


def _write_cell(cell: Any) -> Any:
    """Prefixes an apostrophe to text that a spreadsheet would run as a formula, such as "=1+1"."""
    if isinstance(cell, str) and _FORMULA.match(cell) and not _NEGATIVE.fullmatch(cell):
        return f"'{cell}"
    return cell


def _spell(match: re.Match[str]) -> str:
    """A matched character as an escape sequence; a byte that is not UTF-8 as its hex code."""
    code = ord(match[0])
    # Python decodes such a byte of a file name as the surrogate U+DC00 plus its value.
    if 0xDC80 <= code <= 0xDCFF:
        return f"\\x{code - 0xDC00:02x}"
    return ascii(match[0])[1:-1]  # without the quotes
