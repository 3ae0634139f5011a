"""Cells with several labels: lists as JSON or Python writes them, or names between separators."""

import ast
import contextlib
import json
from collections.abc import Sequence
from typing import NamedTuple

_SEPARATORS = ",", ";", "|"


class LabelSets(NamedTuple):
    """The labels of each row, and how the table writes them."""

    sets: list[frozenset[str] | None]  # None for an empty cell; an empty list has no label
    separator: str | None  # None for lists

    def spell(self, labels: frozenset[str]) -> str:
        """Writes labels as a cell of this table."""
        if self.separator is None or not labels:
            return json.dumps(sorted(labels), ensure_ascii=False)
        return self.separator.join(sorted(labels))


def find(cells: Sequence[str]) -> LabelSets | None:
    """Finds the labels of the cells if some have several; None if each names one class.

    The name of a class may have a comma, too. So cells are only taken apart if a part also stands
    alone, or if there are fewer different parts than different cells.
    """
    different = set(cells) - {""}
    for separator in (x for x in (None, *_SEPARATORS) if _may_part(different, x)):
        labels = {cell: _split(cell, separator) for cell in different}
        of_several = set().union(*(x for x in labels.values() if len(x) > 1))
        are_fewer = len(set().union(*labels.values())) < len(different)
        if of_several and (separator is None or are_fewer or of_several & different):
            return LabelSets([labels.get(cell) for cell in cells], separator)
    return None


def read(cells: Sequence[str], classes: Sequence[str]) -> list[frozenset[str]]:
    """Reads the labels of cells that are known to be sets, of the classes in some spelling."""
    separator = next((x for x in _SEPARATORS if _may_part(set(cells) - set(classes), x)), None)
    return [frozenset([cell]) if cell in classes else _split(cell, separator) for cell in cells]


def _may_part(cells: set[str], separator: str | None) -> bool:
    if separator is None:
        return any(_parse_list(cell) is not None for cell in cells)
    return any(separator in cell and _parse_list(cell) is None for cell in cells)


def _split(cell: str, separator: str | None) -> frozenset[str]:
    if (parts := _parse_list(cell)) is None:
        parts = cell.split(separator) if separator else [cell]
    return frozenset(str(part).strip() for part in parts) - {""}


def _parse_list(cell: str) -> list[object] | None:
    if cell.startswith("[") and cell.endswith("]"):
        for parse in json.loads, ast.literal_eval:
            with contextlib.suppress(
                MemoryError, RecursionError, SyntaxError, TypeError, ValueError
            ):
                return list(parse(cell))
    return None
