"""Digests of a run's training data, by which later changes are detected.

For each part of its data (texts, labels, recordings, a vocabulary), a run folder records the number
of items and their order-dependent SHA-256. Folders without this file are not checked.

    data.json    {"training texts": {"number": 362, "sha256": "..."}, "classes": ...}
"""

import hashlib
import json
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ..guards.texts import show

FILE = "data.json"
Digests = Mapping[str, Mapping[str, Any]]


def digest(parts: Mapping[str, Iterable[Any]]) -> Digests:
    """The item count and SHA-256 of each named part: strings, numbers, arrays, or tuples of those.

    Example:
        >>> from gossamer.core.runs.data_digest import digest
        >>> digest({"classes": ["negative", "positive"]})["classes"]["number"]
        2
    """
    digests = {}
    for name, items in parts.items():
        total, number = hashlib.sha256(), 0
        for item in items:
            total.update(_encode(item) + b"\n")
            number += 1
        digests[name] = {"number": number, "sha256": total.hexdigest()}
    return digests


def read(folder: str | Path) -> Digests:
    """The digests that a run began with; empty if it kept none."""
    path = Path(folder) / FILE
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}


def changes(folder: str | Path, found: Digests) -> str:
    """How the digests `found` in the data now differ from those that a run began with.

    Returns:
        A list for a message, such as "training texts (362 then, 490 now), classes"; empty if
        nothing changed, or the run kept no digests.
    """
    kept = read(folder) or found
    named = []
    for name in {**kept, **found}:
        old, new = (digests.get(name, {"number": 0}) for digests in (kept, found))
        if old != new:
            counts = f" ({old['number']} then, {new['number']} now)"
            named.append(name + counts * (old["number"] != new["number"]))
    return ", ".join(named)


def check(folder: str | Path, found: Digests) -> None:
    """Raises a ValueError unless the digests `found` are those that a run began with."""
    if changed := changes(folder, found):
        raise ValueError(
            f"the data changed since the run in {folder} began: {changed}. Put the data back as "
            "they were, or train anew in another folder with --run."
        )


def tell(folder: str | Path, found: Digests) -> None:
    """Warns on standard error that a score is of other data than the run was trained on."""
    if changed := changes(folder, found):
        show(
            f"the data changed since the run in {folder} was trained: {changed}; the score is that "
            "of the data as they are now.",
            file=sys.stderr,
        )


def _encode(item: Any) -> bytes:
    """An item as bytes that differ for different items; NumPy's scalars count as Python's."""
    if isinstance(item, np.ndarray):
        return f"{item.dtype}{item.shape}".encode() + np.ascontiguousarray(item).tobytes()
    if isinstance(item, tuple):
        return b"".join(b"(%d)" % len(part) + part for part in map(_encode, item))
    return repr(item.item() if isinstance(item, np.generic) else item).encode()
