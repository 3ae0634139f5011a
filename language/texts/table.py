"""Tables of texts: with labels, or with their translations."""

import os
from collections.abc import Sequence
from typing import NamedTuple

from ...core.files import table_file
from . import corpora, records


class Line(NamedTuple):
    """A line of a table."""

    number: int  # in the file, from 1
    cells: tuple[str, ...]  # of the columns asked for, none empty
    split: str


def read(path: str | os.PathLike[str], columns: Sequence[str]) -> list[Line]:
    """Reads a table, see `core.files.table_file`.

    Args:
        path: the file.
        columns: those that every line must fill; without a column ``split`` the first one's text
            decides which split a line belongs to.

    Raises:
        ValueError: if the file is no such table or lines lack a cell, naming them.
    """
    lines, faults = [], []
    for number, row in table_file.read(path, columns):
        missing = [column for column in columns if column not in row]
        split = row.get("split") or ("" if missing else corpora.assign_split(row[columns[0]]))
        if missing:
            faults.append((number, f"has no {' and no '.join(missing)}"))
        elif split not in records.SPLITS:
            splits = ", ".join(records.SPLITS)
            faults.append((number, f"has the split {split!r:.80}, which must be one of {splits}"))
        lines.append(Line(number, tuple(row.get(column, "") for column in columns), split))
    table_file.refuse(path, faults)
    return lines
