"""Marks, lists and removes the entries of the cache, and keeps quantized models within a bound.

``$GOSSAMER_CACHE`` may name a folder that holds a user's work too. So a folder is an entry only if
it has gossamer's marker file. Within an entry, only the files that match the pattern of its `Kind`
(models, prepared data and so on) are counted and removed. Only its owner can read an entry, since
it may hold copies of private recordings and texts.
"""

import contextlib
import math
import os
import re
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from . import cache_kinds, locks, permissions, whole_file
from .cache_kinds import Kind

MARK = ".gossamer-cache"  # a file in each entry
_DEFAULT_GIGABYTES = 10.0  # of quantized models: about ten of the size of whisper-large in 4 bits
# Locks and drafts may lie anywhere in an entry.
_BOOKKEEPING = "|".join(
    [*map(re.escape, (MARK, locks.LOCK, locks.WRITER_LOCK)), whole_file.DRAFT_PATTERN]
)


class Entry(NamedTuple):
    """A folder of the cache that can be removed by itself."""

    path: Path
    name: str  # the path within the cache
    kind: Kind
    origin: str  # the name of a quantized or exported model; else empty
    size: int  # bytes
    time: float  # of its last change; of a quantized model, of its last use


def claim(folder: Path, kind: Kind) -> None:
    """Creates an entry's folder, private to this user, and marks it; call this before writing.

    A folder that already has other files stays unmarked. It still works as a cache, since our files
    are named by digests and overwrite nothing, but it is never listed or cleared.
    """
    permissions.make_private_folders(folder)
    permissions.close_to_others(folder)
    if not _is_marked(folder, kind) and _is_unused(folder):
        whole_file.write_text(folder / MARK, _describe_mark(folder, kind))


def is_entry(folder: Path, kind: Kind) -> bool:
    """Returns whether gossamer made a folder as an entry of this kind."""
    return not os.path.islink(folder) and _is_marked(folder, kind)


def list_entries(root: Path, kinds: Iterable[Kind] = cache_kinds.KINDS) -> list[Entry]:
    """Returns the entries of a cache, the most recent first."""
    entries = []
    for folder, kind in find_entries(root, kinds):
        if _is_cleared(folder, kind):  # Only the marker and a user's own files are left.
            continue
        name = folder.relative_to(root).as_posix()
        size = _count_bytes(folder, kind)
        with contextlib.suppress(FileNotFoundError):  # another process has removed it
            time = folder.stat().st_mtime
            entries.append(Entry(folder, name, kind, _read_origin(folder), size, time))
    return sorted(entries, key=lambda entry: -entry.time)


def make_private(root: Path) -> None:
    """Removes other users' access to all entries of the cache at `root`.

    `root` itself becomes private too, unless it holds other files or is meant to be shared.
    """
    entries = {folder for folder, _ in find_entries(root, cache_kinds.KINDS)}
    for folder in entries:
        permissions.close_to_others(folder)
    entry_globs = [glob for kind in cache_kinds.KINDS for glob in kind.places]
    our_top_folders = {glob.partition("/")[0] for glob in entry_globs}
    is_all_ours = all(path in entries or path.name in our_top_folders for path in root.iterdir())
    is_shared = root.stat().st_mode & stat.S_ISVTX  # the sticky bit, as on /tmp
    if is_all_ours and not is_shared:
        permissions.close_to_others(root)


def remove(folder: Path, kind: Kind, part: str = ".") -> None:
    """Deletes gossamer's files from a cache entry, and then the folders that this leaves empty.

    Other files stay. Nothing happens if `folder` is not marked as an entry of this kind.

    Args:
        folder: the entry.
        kind: the kind of entry, whose pattern says which files are gossamer's.
        part: a subfolder to which the removal is limited; by default the whole entry.
    """
    if not is_entry(folder, kind):
        return
    for path in _list_files(folder / part):
        if _is_own(path, folder, kind) and path != folder / MARK:
            path.unlink(missing_ok=True)
    # The mark goes last, so that an interrupted removal can be repeated.
    if _is_unused(folder):
        (folder / MARK).unlink(missing_ok=True)
    for inner, _, _ in os.walk(folder / part, topdown=False):
        with contextlib.suppress(OSError):  # it is not empty
            os.rmdir(inner)


def abandon(folder: Path, kind: Kind) -> None:
    """Undoes `claim` after failed work: removes the entry, unless a result was stored in it."""
    with contextlib.suppress(OSError):
        if _is_unused(folder):
            remove(folder, kind)


def read_bound() -> float:
    """Returns the bytes that quantized models may take together, by ``$GOSSAMER_CACHE_GB``."""
    written = os.environ.get("GOSSAMER_CACHE_GB") or str(_DEFAULT_GIGABYTES)
    try:
        gigabytes = float(written)
    except ValueError:
        gigabytes = math.nan
    if not gigabytes >= 0:  # true of NaN too
        raise ValueError(f"GOSSAMER_CACHE_GB must be a number such as 20, got {written!r:.40}.")
    return gigabytes * 1e9


def keep_within(root: Path, bound: float, newest: Path) -> None:
    """Removes the quantized models that were unused for longest, until all fit `bound` bytes.

    The model in the folder `newest` stays, and so does one that another process is making.
    """
    entries = list_entries(root, [cache_kinds.MODELS])
    total = sum(entry.size for entry in entries)
    for entry in reversed(entries):
        if total > bound and entry.path != newest and not locks.is_busy(entry.path):
            with contextlib.suppress(OSError):  # another user's
                remove(entry.path, entry.kind)
                total -= entry.size


def find_entries(root: Path, kinds: Iterable[Kind]) -> Iterator[tuple[Path, Kind]]:
    """Yields the folder and the kind of each entry, without reading what it holds."""
    for kind in kinds:
        for place in kind.places:
            yield from ((folder, kind) for folder in root.glob(place) if is_entry(folder, kind))


def _describe_mark(folder: Path, kind: Kind) -> str:
    """Returns the text of a mark. It names its folder, so that a renamed copy is no entry."""
    return f"{folder.name!a} is an entry of gossamer's cache: {kind.description}\n"


def _is_marked(folder: Path, kind: Kind) -> bool:
    try:
        return (folder / MARK).read_text(encoding="utf-8") == _describe_mark(folder, kind)
    except (OSError, ValueError):
        return False


def _is_unused(folder: Path) -> bool:
    """Returns whether a folder has no files other than markers, locks and temporary files."""
    return all(re.fullmatch(_BOOKKEEPING, path.name) for path in _list_files(folder))


def _is_cleared(folder: Path, kind: Kind) -> bool:
    """Returns whether `remove` has emptied an entry, but kept its folder for a user's files."""
    our_names = [path.name for path in _list_files(folder) if _is_own(path, folder, kind)]
    is_only_mark_ours = our_names == [MARK]
    return is_only_mark_ours and not _is_unused(folder)  # There are other files, not ours.


def _is_own(path: Path, folder: Path, kind: Kind) -> bool:
    """Returns whether gossamer writes such a file into an entry; it never writes a link."""
    is_of_kind = re.fullmatch(kind.files, path.relative_to(folder).as_posix())
    return bool(is_of_kind or re.fullmatch(_BOOKKEEPING, path.name)) and not path.is_symlink()


def _list_files(folder: Path) -> Iterator[Path]:
    """Yields the files and links below a folder, but not those that the Finder of macOS drops."""
    for parent, folders, names in os.walk(folder):
        yield from (Path(parent, name) for name in names if name != ".DS_Store")
        yield from (Path(parent, name) for name in folders if Path(parent, name).is_symlink())


def _read_origin(folder: Path) -> str:
    try:
        return (folder / cache_kinds.ORIGIN).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def _count_bytes(folder: Path, kind: Kind) -> int:
    size = 0
    for path in _list_files(folder):
        with contextlib.suppress(OSError):  # a draft that has been renamed since
            size += path.stat().st_size if _is_own(path, folder, kind) else 0
    return size
