"""The classes of a table's rows, however they are spelled."""

import collections
import os
import re

from ..config import Columns
from .column_choice import Table, open_table


def open_labeled(path: str | os.PathLike[str], columns: Columns) -> tuple[Table, list[str]]:
    """A table of texts, and the class of each row; "" where it has none, or no text."""
    names = {role: getattr(columns, role) for role in ("text", "pair", "label", "split")}
    table = open_table(path, ("text", "label"), names, "--columns.{}", columns.rules)
    table.report_columns()
    has_text = table.find_complete("text")
    written = zip(table.column("label"), has_text, strict=True)
    labels = [label if is_used else "" for label, is_used in written]
    # Spellings such as "Good" and "good" become one class, and -1 may mean no label.
    if not columns.exact_labels:
        labels = _without_minus_one(table, _merge_spellings(table, labels), columns.no_label)
    if columns.no_label is not None:
        no_label = fold_label(columns.rules.clean(columns.no_label))
        labels = ["" if fold_label(label) == no_label else label for label in labels]
    rows = zip(table.numbers, has_text, labels, strict=True)
    if unlabeled := [number for number, is_used, label in rows if is_used and not label]:
        table.report_left_out("a label", unlabeled)
    return table, labels


def fold_label(label: str) -> str:
    """The spelling by which labels are compared: lower case, and "1.0" as "1"."""
    return re.sub(r"^([+-]?\d+)[.,]00?$", r"\1", label.casefold())


def _merge_spellings(table: Table, labels: list[str]) -> list[str]:
    """Each label in the shortest spelling of its class, and of those the most frequent."""
    names: dict[str, str] = {}
    frequent = [label for label, _ in collections.Counter(labels).most_common()]
    merged = {
        label: names.setdefault(fold_label(label), label) for label in sorted(frequent, key=len)
    }
    if changed := [f"{label!r} as {name!r}" for label, name in merged.items() if label != name]:
        table.tell(f"reads {', '.join(changed):.200}; `--columns.exact-labels` keeps them apart.")
    return [merged[label] for label in labels]


def _without_minus_one(table: Table, labels: list[str], no_label: str | None) -> list[str]:
    """GLUE marks unlabeled texts by -1; among training labels that are numbers it is a class."""
    if no_label is not None:
        return labels
    rows = zip(labels, table.splits("text"), strict=True)
    trained = {fold_label(label) for label, split in rows if label and split == "train"}
    if "-1" not in trained or not any(label.lstrip("+").isdigit() for label in trained):
        return ["" if fold_label(label) == "-1" else label for label in labels]
    if len(trained) > 2:
        table.tell("-1 is a class; if it means no label, add `--columns.no-label -1`.")
    return labels
