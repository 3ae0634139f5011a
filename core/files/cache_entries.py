"""Lists what the cache holds, and keeps quantized models within a bound.

Only folders of the names that gossamer writes count as entries: ``$GOSSAMER_CACHE`` may name a
folder that has other files too.
"""

import contextlib
import math
import os
from pathlib import Path
from typing import NamedTuple

from . import caching

ORIGIN = "origin.txt"  # in the folder of a quantized model: the name by which it was opened
_DEFAULT_GIGABYTES = 10.0  # of quantized models: about ten of the size of whisper-large in 4 bits
_FAMILIES = "whisper", "parakeet"
# The folder of a model is named by a digest; those of release 0.3.0 are longer.
_MODELS = {f"{family}/{32 * '[0-9a-f]'}*": "quantized model" for family in _FAMILIES}
_KINDS = {  # by a pattern for the path of an entry
    **_MODELS,
    **{f"{family}/programs": "compiled programs" for family in _FAMILIES},
    "compiled": "compiled programs of Ray's actors",
    "digests": "checksums of models' files",
    "graphs": "decoding graphs",
    "indexes/index-*": "index of training texts",
    f"onnx/{32 * '[0-9a-f]'}": "export to ONNX",
    "parakeet/frames": "encoded recordings",
    "standalone/programs": "compiled programs",
    "packages": "packages with public texts",
    "trunks": "encoded recordings",
}
# tensorflow-datasets writes NAME/VERSION or NAME/CONFIG/VERSION, and a draft beside VERSION.
_PREPARED = "*/*/dataset_info.json", "*/*/*/dataset_info.json", "*/incomplete.*", "*/*/incomplete.*"


class Entry(NamedTuple):
    """A folder of the cache that can be removed by itself."""

    path: Path
    name: str  # the path within the cache
    kind: str
    origin: str  # the name of a quantized model; else empty
    size: int  # bytes
    time: float  # of its last change; of a quantized model, of its last use


def list_entries(root: Path) -> list[Entry]:
    """All entries of a cache, the most recent first."""
    kinds = _find_all(root, _KINDS)
    for pattern in _PREPARED:
        for path in root.glob(pattern):
            kinds.setdefault(root / path.relative_to(root).parts[0], "prepared data")
    return _describe_all(root, kinds)


def read_bound() -> float:
    """The bytes that quantized models may take together, by ``$GOSSAMER_CACHE_GB``."""
    written = os.environ.get("GOSSAMER_CACHE_GB") or str(_DEFAULT_GIGABYTES)
    try:
        gigabytes = float(written)
    except ValueError:
        gigabytes = math.nan
    if not gigabytes >= 0:
        raise ValueError(f"GOSSAMER_CACHE_GB must be a number such as 20, got {written!r:.40}.")
    return gigabytes * 1e9


def keep_within(root: Path, bound: float, newest: Path) -> None:
    """Removes the quantized models that were unused for longest, until all fit `bound` bytes.

    The model in the folder `newest` stays, and so does one that another process is making.
    """
    entries = _describe_all(root, _find_all(root, _MODELS))
    total = sum(entry.size for entry in entries)
    for entry in reversed(entries):
        if total > bound and entry.path != newest and not caching.is_busy(entry.path):
            with contextlib.suppress(OSError):  # another user's
                caching.remove(entry.path)
                total -= entry.size


def _find_all(root: Path, patterns: dict[str, str]) -> dict[Path, str]:
    return {path: kind for pattern, kind in patterns.items() for path in root.glob(pattern)}


def _describe_all(root: Path, kinds: dict[Path, str]) -> list[Entry]:
    entries = []
    for folder, kind in kinds.items():
        name, size = folder.relative_to(root).as_posix(), _count_bytes(folder)
        with contextlib.suppress(FileNotFoundError):  # another process has removed it
            time = folder.stat().st_mtime
            entries.append(Entry(folder, name, kind, _read_origin(folder), size, time))
    return sorted(entries, key=lambda entry: -entry.time)


def _read_origin(folder: Path) -> str:
    try:
        return (folder / ORIGIN).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def _count_bytes(folder: Path) -> int:
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):  # a draft that has been renamed since
                size += Path(parent, name).lstat().st_size
    return size
