"""Parses tables as spreadsheets, pandas and people save them.

The first line names the columns, in any case; the separator is whichever of tab, comma and
semicolon yields the required names. Text is UTF-8, UTF-16 with a byte-order mark, or a code page
that `code_pages` detects. Cells may be quoted, as by the module `csv`; a quote that does not close
at the end of its cell is literal. An apostrophe that escapes a leading ``=``, ``+``, ``-`` or ``@``
is dropped. Lines end in LF, CRLF or CR. JSON Lines, Parquet and xlsx are told by their content.
"""

import codecs
import csv
import gzip
import io
import os
import pathlib
import re
import sys
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from .._guards import limits, texts
from . import _typed_tables, code_pages

SEPARATORS = ("\t", ",", ";")
NAMED = 5  # most bad lines that one message lists
MARKS = {codecs.BOM_UTF8: "utf-8-sig", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}
QUOTED = re.compile(r'"((?:[^"]++|"")*+)"')
_JSON = re.compile(r'\s*(\[\s*)?\{\s*"')


class Line(NamedTuple):
    """A line of a table."""

    number: int  # in the file, from 1
    cells: dict[str, str]  # by the lower-case name of the column; empty cells are left out


def read(
    path: str | os.PathLike[str],
    columns: Collection[str],
    *,
    aliases: Mapping[str, str] | None = None,
) -> list[Line]:
    """Parses the non-blank lines of a table.

    Args:
        path: the file.
        columns: names in lower case, all of which the first line must have.
        aliases: alternative column names, used where the usual one is absent.

    Raises:
        ValueError: if the file is no such table; the message names the cause, and the lines.

    Example:
        >>> read("reviews.csv", ["text", "label"])[0].cells["label"]
        'positive'
    """
    others = [name for name, usual in (aliases or {}).items() if usual in columns]
    names, rows = _parse(path, [*columns, *others])
    header = _header(names, aliases or {})
    if missing := [name for name in columns if name not in header]:
        raise ValueError(
            f"{path}: the first line must name the columns {', '.join(columns)}, separated by "
            f"tabs, commas or semicolons; {', '.join(missing)} is not among {header!s:.80}."
        )
    return [
        Line(number, {name: cell for name, cell in zip(header, cells, strict=True) if cell})
        for number, cells in rows
    ]


def read_text(path: str | os.PathLike[str], *, otherwise: str | None = None) -> str:
    """The text of a file; one ending in .gz is decompressed.

    A detected code page is reported on standard error, with a sample word.

    Args:
        path: the file.
        otherwise: the encoding to assume for non-Unicode files, if known.

    Raises:
        ValueError: naming the lines, if it is damaged, too large or in an unknown encoding.
    """
    return _as_text(path, _read_bytes(pathlib.Path(path)), otherwise)


def refuse(
    path: str | os.PathLike[str], faults: Sequence[tuple[int, str]], remedy: str = ""
) -> None:
    """Raises one ValueError for all `faults` of a file, (line number, problem), if any."""
    if not faults:
        return
    named = [f"line {number} {fault}" for number, fault in faults[:NAMED]]
    if len(faults) > NAMED:
        named.append(f"and {len(faults) - NAMED} more lines")
    raise ValueError(f"{path}: {'; '.join([*named, *([remedy] if remedy else [])])}.")


def _parse(path: str | os.PathLike[str], names: Collection[str]) -> _typed_tables.Table:
    """A table that is expected to have some of these columns; its rows raise their faults last."""
    content = _read_bytes(pathlib.Path(path))
    if found := _typed_tables.parse_binary(path, content, names):
        return found
    text = _as_text(path, content, None)
    if _JSON.match(text):
        return _typed_tables.parse_json(path, text)
    named = (pair for pair in enumerate(text.split("\n"), start=1) if pair[1].strip(" \t,;\r"))
    start, first = next(named, (0, ""))
    limits.check_cells(path, 1, 1 + max(map(first.count, SEPARATORS)))

    def fit(mark: str) -> tuple[int, int]:
        return len({*names} & {*_header(_cells(first, mark), {})}), first.count(mark)

    separator = max(SEPARATORS, key=fit)
    header = _cells(first, separator)

    def rows() -> Iterator[tuple[int, list[str]]]:
        faults = []
        for number, cells in _records(path, text, separator, len(header)):
            if not any(cells) or number == start:
                continue
            if any(cells[len(header) :]) or len(cells) < len(header):
                faults.append((number, f"has {len(cells)} cells, the first line {len(header)}"))
            else:
                yield number, [texts.read_cell(cell) for cell in cells[: len(header)]]
        refuse(path, faults)

    return header, rows()


def _as_text(path: str | os.PathLike[str], content: bytes, otherwise: str | None) -> str:
    text = _decode(path, content, otherwise)
    if re.match(r"[^\r\n]*+\r++(?!\n)", text):  # the first line ends in CR alone
        text = re.sub(r"\r\n?", "\n", text)
    start = 0
    while len(text) - start > limits.CHARACTERS:
        end = text.rfind("\n", start, start + limits.CHARACTERS + 1)
        if end < 0:
            raise limits.long_line(path, text.count("\n", 0, start) + 1)
        start = end + 1
    return text


def _read_bytes(path: pathlib.Path) -> bytes:
    if path.suffix != ".gz":
        return path.read_bytes()
    with path.open("rb") as packed, limits.unpack(packed, gzip.open) as file:
        try:
            return b"".join(iter(lambda: file.read(1 << 20), b""))
        except (OSError, EOFError, zlib.error):
            raise ValueError(f"{path}: is damaged or cut off; copy it again.") from None


def _decode(path: str | os.PathLike[str], content: bytes, otherwise: str | None) -> str:
    encoding = next((name for mark, name in MARKS.items() if content.startswith(mark)), "utf-8")
    try:
        return content.decode(encoding)
    except UnicodeDecodeError:
        if encoding == "utf-16":
            raise ValueError(f"{path}: is damaged or cut off; copy it again.") from None
    if otherwise is not None:
        return content.decode(otherwise)
    if found := code_pages.decode(content):
        text, page = found
        word = next(word for word in re.findall(r"\S+", text, re.ASCII) if not word.isascii())
        texts.show(
            f"{path}: is not UTF-8; read as {page.replace('cp', 'Windows-')}, as in {word[:40]!r}.",
            file=sys.stderr,
        )
        return text
    lines = enumerate(content.split(b"\n"), start=1)
    foreign = [(number, "is not UTF-8") for number, line in lines if _is_foreign(line)]
    refuse(path, foreign, "save the file in that encoding (in spreadsheets `CSV UTF-8`)")
    raise AssertionError("a file that is not UTF-8 has such a line")


def _is_foreign(line: bytes) -> bool:
    try:
        line.decode()
    except UnicodeDecodeError:
        return True
    return False


def _header(cells: Sequence[str], aliases: Mapping[str, str]) -> list[str]:
    names = [cell.strip().lower() for cell in cells]
    known = set(names)
    return [name if aliases.get(name, name) in known else aliases[name] for name in names]


def _records(
    path: str | os.PathLike[str], text: str, separator: str, width: int
) -> Iterator[tuple[int, list[str]]]:
    """Cells by line; a record whose quotes hold line breaks has the number of its first line."""
    if separator == "\t":
        lines = [_cells(line, separator) for line in text.split("\n")]
        if all(len(cells) == width for cells in lines if any(cells)):
            yield from enumerate(lines, start=1)
            return
    csv.field_size_limit(max(csv.field_size_limit(), limits.CHARACTERS))  # of all readers
    table, start = csv.reader(io.StringIO(text, newline=""), delimiter=separator, strict=True), 1
    try:
        for cells in table:
            yield start, [cell.strip() for cell in cells]
            start = table.line_num + 1
    except csv.Error as error:
        if "field limit" in str(error):
            raise limits.long_line(path, start) from None
        raise ValueError(
            f"{path}, line {start}: has a quotation mark within a cell; write it twice there, and "
            "put the cell in quotes."
        ) from None


def _cells(line: str, separator: str) -> list[str]:
    """The cells of a line, without the quotes around a whole cell."""
    cells = [cell.strip() for cell in line.split(separator)]
    return [m[1].replace('""', '"') if (m := QUOTED.fullmatch(cell)) else cell for cell in cells]
