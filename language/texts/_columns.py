"""Finds the columns of a table of texts: by the names that a user gives, else by the usual ones."""

import os
import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...core._guards.texts import show
from ...core.files import table_file
from . import corpora, records

SEPARATOR = " [SEP] "  # between the texts of a pair
_PAIRS = {
    "text": "text_pair",
    "text_a": "text_b",
    "text1": "text2",
    "sentence1": "sentence2",
    "question1": "question2",
    "premise": "hypothesis",
    "question": "sentence",
}
_USUAL = {
    "text": (*_PAIRS, "sentence", "review", "content", "comment", "message", "tweet"),
    "label": ("label", "labels", "gold_label", "class", "sentiment", "category", "target"),
    "source": ("source", "src"),
    "target": ("target", "tgt", "trg"),
}
_SPLITS: dict[str, str] = dict.fromkeys(
    ("validation", "valid", "val", "development", "eval"), "dev"
)
_SPLITS |= {"training": "train", "testing": "test"}


class Table(NamedTuple):
    """All cells of a table, and the roles of its columns."""

    path: str
    header: list[str]
    numbers: list[int]  # of the rows in the file, from 1
    rows: list[list[str]]
    places: dict[str, int]  # of columns, by their role

    def column(self, role: str) -> list[str]:
        """The cells of a role, empty if no column has it."""
        return [row[self.places[role]] if role in self.places else "" for row in self.rows]

    def texts(self) -> list[str]:
        """The text of each row; those of a pair are joined."""
        pairs = zip(self.column("text"), self.column("pair"), strict=True)
        return [SEPARATOR.join(pair) if all(pair) else pair[0] for pair in pairs]

    def splits(self, role: str) -> list[str]:
        """The split of each row; where none is named, the text of a role decides."""
        named = [_SPLITS.get(cell.lower(), cell.lower()) for cell in self.column("split")]
        known = ", ".join(records.SPLITS)
        faults = [
            (number, f"has the split {split!r:.80}, which must be one of {known}")
            for number, split in zip(self.numbers, named, strict=True)
            if split and split not in records.SPLITS
        ]
        table_file.refuse(self.path, faults)
        return [x or corpora.assign_split(y) for x, y in zip(named, self.column(role), strict=True)]

    def require(self, *roles: str) -> None:
        """Refuses rows with an empty cell."""
        empty = ([role for role in roles if not row[self.places[role]]] for row in self.rows)
        rows = zip(self.numbers, empty, strict=True)
        table_file.refuse(self.path, [(n, f"has no {' and no '.join(x)}") for n, x in rows if x])

    def tell(self, remark: str) -> None:
        """Says how the table was understood."""
        show(f"{self.path}: {remark}", file=sys.stderr)

    def tell_columns(self) -> None:
        """Names the columns that are used under another name, and those that are not used."""
        names = {role: self.header[place] for role, place in self.places.items()}
        remarks = [
            f"{name!r} is the {role}" for role, name in names.items() if name.lower() != role
        ]
        if unused := [name for name in self.header if name and name not in names.values()]:
            remarks.append(f"not used: {', '.join(map(repr, unused)):.200}")
        if remarks:
            self.tell(f"{'; '.join(remarks)}.")


def open_table(
    path: str | os.PathLike[str],
    roles: Sequence[str],
    names: Mapping[str, str | None],
    option: str = "",
) -> Table:
    """Reads a table that has a column for each role, and perhaps for "split" and "pair".

    Args:
        path: the file.
        roles: such as "text" and "label".
        names: of columns by role; None for a usual name, "" for no column.
        option: by which users name a column, with ``{}`` for the role.
    """
    wanted = {role: usual_names(role) for role in (*roles, "split")}
    wanted |= {role: (name.strip().lower(),) for role, name in names.items() if name is not None}
    header, rows = table_file._parse(path, {name for each in wanted.values() for name in each})
    lower, places = [name.strip().lower() for name in header], {}
    for role in (*roles, "split", "pair"):
        partner = _PAIRS.get(lower[places["text"]]) if "text" in places else None
        taken = {(name or "").lower() for other, name in names.items() if other != role}
        found = [x for x in wanted.get(role, [partner]) if x and x in lower and x not in taken]
        if found and lower.count(found[0]) > 1:
            raise ValueError(f"{path}: has several columns {found[0]!r}; rename all but one.")
        if found:
            places[role] = lower.index(found[0])
        elif role in roles or names.get(role):
            remedy = f"; name its column by `{option.format(role)}`" if option else ""
            raise ValueError(
                f"{path}: the first line must name the columns {', '.join(roles)}, but "
                f"{names.get(role) or role} is not among {header!s:.200}{remedy}."
            )
    rows = list(rows)
    return Table(os.fspath(path), header, [n for n, _ in rows], [x for _, x in rows], places)


def usual_names(role: str) -> tuple[str, ...]:
    """Of the column of a role, the most usual first."""
    return _USUAL.get(role, (role,))
