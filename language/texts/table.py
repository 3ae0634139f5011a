"""Tables of texts: with labels, or with their translations."""

import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ._columns import open_table


class Line(NamedTuple):
    """A line of a table."""

    number: int  # in the file, from 1
    cells: tuple[str, ...]  # of the columns asked for, none empty
    split: str


def read(
    path: str | os.PathLike[str],
    columns: Sequence[str],
    *,
    names: Mapping[str, str | None] | None = None,
    option: str = "",
) -> list[Line]:
    """Reads a table, see `core.files.table_file`.

    Args:
        path: the file.
        columns: those that every line must fill; without a column ``split`` the first one's text
            decides which split a line belongs to.
        names: what the table calls some of the columns, if not as usual.
        option: by which users give those names, for messages, with ``{}`` for the column.

    Raises:
        ValueError: if the file is no such table or lines lack a cell, naming them.
    """
    found = open_table(path, columns, names or {}, option)
    found.tell_columns()
    found.require(*columns)
    cells = zip(*map(found.column, columns), strict=True)
    return list(map(Line, found.numbers, cells, found.splits(columns[0])))
