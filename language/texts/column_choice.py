"""Finds the columns of a table of texts: by the names that a user gives, else by the usual ones."""

import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...core.files import table_file, text_file
from ...core.files.table_file import fold_name
from ...core.files.table_rules import CURRENT_RULES, TableRules, fold_split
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


class Table(NamedTuple):
    """All cells of a table, and the roles of its columns."""

    path: str
    header: list[str]
    numbers: list[int]  # of the rows in the file, from 1
    rows: list[list[str]]
    places: dict[str, int]  # of columns, by their role
    rules: TableRules = CURRENT_RULES

    def column(self, role: str) -> list[str]:
        """Returns each row's cell in the column of a role; all "" if no column has the role."""
        if role not in self.places:
            return [""] * len(self.rows)
        cells = [row[self.places[role]] for row in self.rows]
        # A split of #N/A is refused; taken for empty, it could put a test text into training.
        return cells if role == "split" else [self.rules.clean(cell) for cell in cells]

    def texts(self) -> list[str]:
        """Returns the text of each row; those of a pair are joined."""
        pairs = zip(self.column("text"), self.column("pair"), strict=True)
        return [SEPARATOR.join(pair) if all(pair) else pair[0] for pair in pairs]

    def splits(self, role: str) -> list[str]:
        """Returns each row's split; where none is named, a hash of the cell of `role` decides."""
        named = [fold_split(cell) for cell in self.column("split")]
        known = ", ".join(records.SPLITS)
        faults = [
            (number, f"has the split {split!r:.80}, which must be one of {known}")
            for number, split in zip(self.numbers, named, strict=True)
            if split and split not in records.SPLITS
        ]
        table_file.refuse(self.path, faults)
        rows = zip(named, self.column(role), strict=True)
        return [split or corpora.assign_split(text) for split, text in rows]

    def held_out(self) -> list[bool]:
        """Tells which rows of labeled texts the table itself marks as dev or test."""
        rows = zip(self.column("split"), self.splits("text"), strict=True)
        return [bool(cell) and split != "train" for cell, split in rows]

    def find_complete(self, *roles: str) -> list[bool]:
        """Tells which rows have a cell for each role; refuses a table in which none has."""
        lacking = [
            [role for role, cell in zip(roles, cells, strict=True) if not cell]
            for cells in zip(*map(self.column, roles), strict=True)
        ]
        faults = [
            (number, f"has no {' and no '.join(empty)}")
            for number, empty in zip(self.numbers, lacking, strict=True)
            if empty
        ]
        if len(faults) == len(self.rows):
            table_file.refuse(self.path, faults)
        if faults:
            self.report_left_out(f"a {' or '.join(roles)}", [number for number, _ in faults])
        return [not empty for empty in lacking]

    def report_left_out(self, lacking: str, numbers: Sequence[int]) -> None:
        """Counts the rows, given by their line numbers, that are left out for lack of something."""
        self.tell(
            f"rows without {lacking} are left out: {len(numbers):,}, the first in line "
            f"{numbers[0]}."
        )

    def tell(self, remark: str) -> None:
        """Says how the table was understood."""
        text_file.tell(self.path, remark)

    def report_columns(self) -> None:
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
    rules: TableRules = CURRENT_RULES,
) -> Table:
    """Reads a table that has a column for each role, and perhaps for "split" and "pair".

    Args:
        path: the file.
        roles: such as "text" and "label".
        names: of columns by role; None for a usual name, "" for no column.
        option: by which users name a column, with ``{}`` for the role.
        rules: those of the release that began a run on the table.
    """
    required = [_possible_names(role, names) for role in roles]
    cells = table_file.read_table(path, required, rules=rules)
    return assign_roles(path, cells, roles, names, option, rules)


def assign_roles(
    path: str | os.PathLike[str],
    cells: table_file.Table,
    roles: Sequence[str],
    names: Mapping[str, str | None],
    option: str = "",
    rules: TableRules = CURRENT_RULES,
) -> Table:
    """Finds the column of each role among `cells`; `open_table` describes the other arguments."""
    header = [fold_name(name) for name in cells.header]
    places: dict[str, int] = {}
    for role in (*roles, "split", "pair"):
        possible = _possible_names(role, names)
        # Unless it is named, the second text is sought under the usual partner of the first one's
        # name, such as "text_pair" for "text".
        if role == "pair" and names.get(role) is None:
            partner = _PAIRS.get(header[places["text"]]) if "text" in places else None
            possible = (partner or "",)
        # A column that the user named for another role is not free for this one.
        taken = {fold_name(name or "") for other, name in names.items() if other != role}
        present = [name for name in possible if name and name in header and name not in taken]
        if present and header.count(present[0]) > 1:
            raise ValueError(f"{path}: has several columns {present[0]!r}; rename all but one.")
        if present:
            places[role] = header.index(present[0])
        # "split" and "pair" may be missing, unless the user named them.
        elif role in roles or names.get(role):
            remedy = f"; name its column by `{option.format(role)}`" if option else ""
            raise ValueError(
                f"{path}: the header must name the columns {', '.join(roles)}, but "
                f"{names.get(role) or role} is not among {cells.header!s:.200}{remedy}."
            )
    numbers = [number for number, _ in cells.rows]
    rows = [row for _, row in cells.rows]
    return Table(os.fspath(path), cells.header, numbers, rows, places, rules)


def _possible_names(role: str, names: Mapping[str, str | None]) -> tuple[str, ...]:
    """Returns the name that a user gave the column of a role, else the usual ones."""
    given = names.get(role)
    return usual_names(role) if given is None else (fold_name(given),)


def usual_names(role: str) -> tuple[str, ...]:
    """Returns the names that the column of a role usually has, the most usual first."""
    return _USUAL.get(role, (role,))
