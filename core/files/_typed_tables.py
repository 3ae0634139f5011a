"""Tables whose cells have types, as rows of text: JSON Lines, Parquet and Excel workbooks.

Nested objects become columns with dotted names, such as ``translation.de``.
"""

import dataclasses
import io
import json
import math
import warnings
import zipfile
from collections.abc import Iterable, Iterator
from os import PathLike
from typing import Any

from ..guards import extras, limits

Row = tuple[int, list[str]]  # its number in the file, from 1, and its cells
_BATCH = 65_536  # rows of Parquet that are measured at a time; the default of pyarrow


@dataclasses.dataclass(frozen=True)
class Sheet:
    """A sheet of a workbook that is not empty."""

    title: str
    rows: list[Row]  # without blank ones, and without empty cells at their end
    is_hidden: bool
    is_active: bool  # whether the workbook opens with it


class _UnpackedSize:
    """Counts what a file unpacks to, and refuses it once that exceeds `limits.UNPACKED`."""

    def __init__(self, path: str | PathLike[str], content: bytes):
        base, self._ratio = limits.UNPACKED
        self._path = path
        self.allowed = base + self._ratio * len(content)  # bytes
        self._counted = 0

    def add(self, size: int) -> None:
        self._counted += size
        if self._counted > self.allowed:
            raise _TooLargeError(
                f"{self._path}: unpacks to more than {self._ratio} times its size; save it as CSV."
            )


class _TooLargeError(ValueError):
    """A file beyond a limit, as opposed to the many ValueErrors of a damaged one."""


def parse_json(path: str | PathLike[str], text: str) -> list[Row]:
    """The names of the columns as row 0, then the objects of all lines or of one list."""
    is_list = text.lstrip().startswith("[")
    records = []
    for number, line in enumerate([text] if is_list else text.split("\n"), start=1):
        try:
            if line.strip():
                records += enumerate(json.loads(line if is_list else f"[{line}]"), start=number)
        except (ValueError, RecursionError) as error:
            number += getattr(error, "lineno", 1) - 1
            raise ValueError(
                f"{path}, line {number}: is not JSON; write one whole object in each line."
            ) from None
    return _gather(path, records)


def parse_parquet(path: str | PathLike[str], content: bytes) -> list[Row]:
    """The names of the columns as row 0, then the records."""
    with extras.needed("datasets"):
        import pyarrow.parquet

    try:
        file = pyarrow.parquet.ParquetFile(pyarrow.BufferReader(content))
        limits.check_cells(path, file.metadata.num_rows, file.metadata.num_columns)
        _check_parquet_metadata(path, content, file.metadata)
        _check_parquet_texts(path, content, file.metadata)
        return _gather(path, enumerate(file.read().to_pylist(), start=1))
    except MemoryError:  # pyarrow's is an ArrowException too, but no sign of damage
        raise
    except (pyarrow.ArrowException, OSError, UnicodeDecodeError):
        raise ValueError(f"{path}: is damaged or cut off; copy it again.") from None


def parse_workbook(path: str | PathLike[str], content: bytes) -> list[Sheet]:
    """The sheets that hold anything, in their order; of formulas, the results that were saved."""
    with extras.needed("datasets"):
        import openpyxl

    try:
        parts = zipfile.ZipFile(io.BytesIO(content)).infolist()
        _UnpackedSize(path, content).add(sum(part.file_size for part in parts))
        text_size = _UnpackedSize(path, content)
        with warnings.catch_warnings(action="ignore"):  # of styles that it would not save
            book = openpyxl.load_workbook(io.BytesIO(content), read_only=True, data_only=True)
            return [
                Sheet(sheet.title, rows, sheet.sheet_state != "visible", sheet is book.active)
                for sheet in book.worksheets
                if (rows := list(_read_sheet(sheet, text_size)))
            ]
    except _TooLargeError:
        raise
    except Exception as error:  # of zip, of XML, or of a part that is missing
        raise ValueError(
            f"{path}: cannot be read as a workbook ({error!s:.80}); save it as xlsx or CSV."
        ) from None


def _read_sheet(sheet: Any, text_size: _UnpackedSize) -> Iterator[Row]:
    with extras.needed("datasets"):
        from openpyxl.utils.escape import unescape

    sheet.reset_dimensions()  # which some programs write wrongly
    for number, values in enumerate(sheet.values, start=1):
        # A workbook stores each text once, however many cells show it.
        text_size.add(sum(len(value) for value in values if isinstance(value, str)))
        cells = [unescape(_spell(value)) for value in values]
        while cells and not cells[-1]:
            cells.pop()
        if cells:
            yield number, cells


def _column_chunks(metadata: Any) -> Iterator[tuple[Any, Any]]:
    """The schema of each column of Parquet, with the metadata of each of its parts."""
    for group in map(metadata.row_group, range(metadata.num_row_groups)):
        for index in range(metadata.num_columns):
            yield metadata.schema.column(index), group.column(index)


def _check_parquet_metadata(path: str | PathLike[str], content: bytes, metadata: Any) -> None:
    """Refuses Parquet whose pages, or values of a fixed size, are beyond the limit."""
    size = _UnpackedSize(path, content)
    for column, chunk in _column_chunks(metadata):
        # Any value takes a byte or more; a run of equal ones, as in lists, is stored as one.
        value_size = column.length if column.physical_type == "FIXED_LEN_BYTE_ARRAY" else 1
        size.add(max(chunk.total_uncompressed_size, chunk.num_values * value_size))


def _check_parquet_texts(path: str | PathLike[str], content: bytes, metadata: Any) -> None:
    """Refuses Parquet whose texts are beyond the limit once each cell has its own copy.

    The metadata do not tell that size. A text in a dictionary counts there once, and the delta
    encoding leaves out what a text shares with the one before it.
    """
    with extras.needed("datasets"):
        import pyarrow.parquet

    size = _UnpackedSize(path, content)
    chunks = [chunk for _, chunk in _column_chunks(metadata) if chunk.physical_type == "BYTE_ARRAY"]
    deltas = [chunk for chunk in chunks if any("DELTA" in name for name in chunk.encodings)]
    # Dictionaries are measured without being expanded. pyarrow cannot do so with deltas, which
    # come in batches that stay within the limit even if each text is as long as its whole chunk.
    coded = {chunk.path_in_schema for chunk in chunks} - {chunk.path_in_schema for chunk in deltas}
    longest_row = sum(chunk.total_uncompressed_size for chunk in deltas)
    batch_size = min(max(size.allowed // max(longest_row, 1), 1), _BATCH)
    file = pyarrow.parquet.ParquetFile(pyarrow.BufferReader(content), read_dictionary=[*coded])
    for group in range(metadata.num_row_groups):  # each has dictionaries of its own
        for batch in file.iter_batches(batch_size, row_groups=[group]):
            size.add(sum(map(_text_bytes, batch.columns)))


def _text_bytes(array: Any) -> int:
    """Bytes of all texts in an array of pyarrow, each counted as often as it occurs."""
    with extras.needed("datasets"):
        import pyarrow

    if isinstance(array, pyarrow.ExtensionArray):
        return _text_bytes(array.storage)
    if isinstance(array, pyarrow.StructArray):
        return sum(map(_text_bytes, array.flatten()))
    if pyarrow.types.is_nested(array.type):  # lists and maps
        return _text_bytes(array.values)
    if isinstance(array, pyarrow.DictionaryArray):
        uses = array.indices.drop_null().value_counts()
        entries = array.dictionary.take(uses.field("values")).to_pylist()
        counts = uses.field("counts").to_pylist()
        return sum(count * len(_spell(text)) for text, count in zip(entries, counts, strict=True))
    return 0 if pyarrow.types.is_primitive(array.type) else array.nbytes


def _gather(path: str | PathLike[str], records: Iterable[tuple[int, Any]]) -> list[Row]:
    """Records as rows, after a row 0 with the names of all columns that any record has."""
    rows = [(number, dict(_flatten(record))) for number, record in records]
    header = list(dict.fromkeys(name for _, row in rows for name in row))
    limits.check_cells(path, len(rows), len(header))
    return [
        (0, header),
        *((number, [row.get(name, "") for name in header]) for number, row in rows),
    ]


def _flatten(value: Any, *names: str) -> Iterator[tuple[str, str]]:
    """The values inside nested objects as text, each with its dotted name."""
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _flatten(inner, *names, name)
    else:
        yield ".".join(names), _spell(value)


def _spell(value: Any) -> str:
    """A typed value as the text of a cell; None and NaN are empty."""
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    if isinstance(value, list):
        return json.dumps(value, ensure_ascii=False, default=str)
    if not isinstance(value, bytes):  # JSON may hold half of a surrogate pair
        value = str(value).encode(errors="backslashreplace")
    return value.decode(errors="backslashreplace").strip()
