"""Tables whose cells have types, as rows of text: JSON Lines, Parquet and Excel workbooks.

Nested objects become columns with dotted names, such as ``translation.de``.
"""

import io
import json
import math
import sys
import warnings
import zipfile
from collections.abc import Collection, Iterable, Iterator
from os import PathLike
from typing import Any

from .._guards import limits, texts

Rows = Iterable[tuple[int, list[str]]]  # the number of each, from 1, and its cells
Table = tuple[list[str], Rows]  # the names of the columns first


def parse_binary(path: str | PathLike[str], content: bytes, names: Collection[str]) -> Table | None:
    """Parquet, or the sheet of a workbook that has most of some columns; None for other files."""
    if content.startswith(b"\xd0\xcf\x11\xe0"):
        raise ValueError(f"{path}: is an .xls file, or has a password; save it as xlsx or CSV.")
    if content.startswith(b"PAR1\x15"):
        return _parse_parquet(path, content)
    return _parse_workbook(path, content, names) if content.startswith(b"PK\x03\x04") else None


def parse_json(path: str | PathLike[str], text: str) -> Table:
    """An object in each line, or one list of objects."""
    is_list = text.lstrip().startswith("[")
    found = []
    for number, line in enumerate([text] if is_list else text.split("\n"), start=1):
        try:
            if line.strip():
                found += enumerate(json.loads(line if is_list else f"[{line}]"), start=number)
        except (ValueError, RecursionError) as error:
            number += getattr(error, "lineno", 1) - 1
            raise ValueError(
                f"{path}, line {number}: is not JSON; write one whole object in each line."
            ) from None
    return _gather(path, found)


def _parse_parquet(path: str | PathLike[str], content: bytes) -> Table:
    import pyarrow.parquet

    try:
        file = pyarrow.parquet.ParquetFile(pyarrow.BufferReader(content))
        limits.check_cells(path, file.metadata.num_rows, file.metadata.num_columns)
        groups = map(file.metadata.row_group, range(file.num_row_groups))
        _check_size(path, len(content), sum(group.total_byte_size for group in groups))
        return _gather(path, enumerate(file.read().to_pylist(), start=1))
    except (pyarrow.ArrowException, OSError, UnicodeDecodeError):
        raise ValueError(f"{path}: is damaged or cut off; copy it again.") from None


def _parse_workbook(path: str | PathLike[str], content: bytes, names: Collection[str]) -> Table:
    import openpyxl

    try:
        parts = zipfile.ZipFile(io.BytesIO(content)).infolist()
        _check_size(path, len(content), sum(part.file_size for part in parts))
        with warnings.catch_warnings(action="ignore"):  # of styles that it would not save
            book = openpyxl.load_workbook(io.BytesIO(content), read_only=True, data_only=True)
            sheets = {x.title: rows for x in book.worksheets if (rows := list(_read_sheet(x)))}
    except Exception as error:  # of zip, of XML, or of a part that is missing
        raise ValueError(
            f"{path}: cannot be read as a workbook ({error!s:.80}); save it as xlsx or CSV."
        ) from None
    if not sheets:
        return [], []
    title = max(sheets, key=lambda x: len({*map(str.lower, sheets[x][0][1])} & {*names}))
    if len(sheets) > 1:
        texts.show(f"{path}: of {len(sheets)} sheets only {title!r} is read.", file=sys.stderr)
    width = max(len(cells) for _, cells in sheets[title])
    limits.check_cells(path, len(sheets[title]), width)
    (_, header), *rows = [(n, cells + [""] * (width - len(cells))) for n, cells in sheets[title]]
    return header, rows


def _read_sheet(sheet: Any) -> Iterator[tuple[int, list[str]]]:
    from openpyxl.utils.escape import unescape

    sheet.reset_dimensions()  # which some programs write wrongly
    for number, values in enumerate(sheet.values, start=1):
        cells = [unescape(_spell(value)) for value in values]
        while cells and not cells[-1]:
            cells.pop()
        if cells:
            yield number, cells


def _check_size(path: str | PathLike[str], packed: int, unpacked: int) -> None:
    least, ratio = limits.UNPACKED
    if unpacked > least + ratio * packed:
        raise ValueError(f"{path}: unpacks to more than {ratio} times its size; save it as CSV.")


def _gather(path: str | PathLike[str], records: Iterable[tuple[int, Any]]) -> Table:
    rows = [(number, dict(_flatten(record))) for number, record in records]
    header = list(dict.fromkeys(name for _, row in rows for name in row))
    limits.check_cells(path, len(rows), len(header))
    return header, [(number, [row.get(name, "") for name in header]) for number, row in rows]


def _flatten(value: Any, *names: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _flatten(inner, *names, name)
    else:
        yield ".".join(names), _spell(value)


def _spell(value: Any) -> str:
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    if isinstance(value, list):
        return json.dumps(value, ensure_ascii=False, default=str)
    if not isinstance(value, bytes):  # JSON may hold half of a surrogate pair
        value = str(value).encode(errors="backslashreplace")
    return value.decode(errors="backslashreplace").strip()
