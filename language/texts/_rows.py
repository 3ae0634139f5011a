"""What rows of texts become: the name of their folder, and its records."""

import hashlib
from collections.abc import Iterator, Sequence
from typing import Any

Row = Any  # a NamedTuple of strings with a field "split"


def folder_name(label: str, rows: Sequence[Row]) -> str:
    """Returns the label with a digest of the rows."""
    digest = hashlib.sha256(repr(list(rows)).encode()).hexdigest()[:16]
    return f"{label}-{digest}"


def generate(rows: Sequence[Row], split: str, skipped: list[str]) -> Iterator[dict[str, str]]:
    """Yields the rows of a split, each as a dict of its other fields."""
    del skipped  # every text can be stored
    for row in rows:
        if row.split == split:
            yield {field: text for field, text in row._asdict().items() if field != "split"}
