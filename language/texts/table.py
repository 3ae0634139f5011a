"""Tables of texts: with labels, or with their translations."""

import itertools
import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...core.files.table_rules import CURRENT_RULES, TableRules
from .column_choice import open_table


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
    rules: TableRules = CURRENT_RULES,
) -> list[Line]:
    """Reads a table, see `core.files.table_file`.

    Args:
        path: the file.
        columns: those to read; a line that lacks one is left out with a note. Without a column
            ``split``, the first one's text decides which split a line belongs to.
        names: what the table calls some of the columns, if not as usual.
        option: by which users give those names, for messages, with ``{}`` for the column.
        rules: those of the release that began a run on the table.

    Raises:
        ValueError: if the file is no such table or all lines lack a cell.
    """
    table = open_table(path, columns, names or {}, option, rules)
    table.report_columns()
    is_complete = table.find_complete(*columns)
    cells = zip(*map(table.column, columns), strict=True)
    lines = map(Line, table.numbers, cells, table.splits(columns[0]))
    return list(itertools.compress(lines, is_complete))
