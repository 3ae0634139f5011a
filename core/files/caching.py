"""Where the cache lies, how its entries are named, and how it is kept from other users.

An entry is a folder of the cache that `cache_entries.claim` has created and marked as gossamer's,
with a kind from `cache_kinds`. Programs are compiled XLA executables. To close a folder is to
remove the permissions of its group and of other users.
"""

import contextlib
import functools
import hashlib
import os
import re
import stat
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from . import cache_entries, cache_kinds, permissions, whole_file

_REMEMBERED_BYTES = 2**24  # a smaller file is hashed in about 10 ms
_SETTLED_SECONDS = 2.0  # the coarsest clock of a file system, FAT's


def cache_dir() -> Path:
    """Returns the folder of all that can be fetched or made again.

    It is ``$GOSSAMER_CACHE``, else ``gossamer`` in ``$XDG_CACHE_HOME`` or in ``~/.cache``. This
    call closes the default folder to other users. In a folder that the user has named, and may
    share, it closes gossamer's entries; see `cache_entries.make_private` for the folder itself.
    """
    if named := os.environ.get("GOSSAMER_CACHE"):
        folder = Path(named).expanduser()
        if permissions.is_open_to_others(folder):
            _make_private_once(folder.absolute())
        return folder
    cache_home = os.path.expanduser(os.environ.get("XDG_CACHE_HOME", ""))
    is_valid = os.path.isabs(cache_home)  # the XDG specification ignores a relative path
    folder = Path(cache_home if is_valid else "~/.cache", "gossamer").expanduser()
    permissions.close_to_others(folder)
    return folder


def digest_file(path: Path) -> str:
    """Returns the SHA-256 of a file. A large one is read again only after it has changed."""
    status = path.stat()
    # This tuple changes whenever the file does: unlike st_mtime, st_ctime cannot be set back.
    identity = status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    # The digest is cached in a small file, which is named after the file's identity.
    digest_path = cache_dir() / "digests" / hashlib.sha256(repr(identity).encode()).hexdigest()[:32]
    with contextlib.suppress(OSError, ValueError):
        if re.fullmatch("[0-9a-f]{64}", cached_digest := digest_path.read_text("ascii")):
            return cached_digest
    # Do not cache the digest of a file that has just changed: a second change within the same tick
    # of the file system's clock would leave `identity` as it is.
    is_old_enough = time.time() - status.st_ctime > _SETTLED_SECONDS
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    if is_old_enough and status.st_size >= _REMEMBERED_BYTES:
        with contextlib.suppress(OSError):
            cache_entries.claim(digest_path.parent, cache_kinds.DIGESTS)
            whole_file.write_text(digest_path, digest)
    return digest


def digest_sources(names: Iterable[str]) -> str:
    """Returns a SHA-256 of the Python files in some folders of gossamer, or of single files."""
    digest = hashlib.sha256()
    for name in names:
        path = Path(__file__).parents[2] / name
        for source in sorted(path.rglob("*.py")) if path.is_dir() else [path]:
            digest.update(source.read_bytes())
    return digest.hexdigest()


def check_writable(folder: Path) -> None:
    """Raises now the OSError that writing into a folder would raise after long work."""
    try:
        tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        error.filename = os.fspath(folder)
        raise


def open_program_folder(root: Path, version: str) -> Path | None:
    """Returns the private cache folder for compiled programs of one version of the code.

    Loading a program runs its code, so nobody else may be able to write there. The folder is
    ``root/USER_ID-VERSION``, where `version` is a hexadecimal digest. When it is created, this
    user's programs of other versions are removed. Returns None if no safe folder can be had.
    """
    if not hasattr(os, "geteuid"):  # Windows, whose permissions `is_private` cannot read
        return None
    user_id = os.geteuid()
    folder = root / f"{user_id}-{version[:16]}"
    try:
        # Others could have changed the programs of a folder that is not private, so start afresh.
        if folder.exists() and not is_private(folder.lstat()):
            _remove_own_programs(folder)
        if not folder.exists():
            permissions.make_private_folders(folder)
            other_versions = set(root.glob(f"{user_id}-*")) - {folder}
            for outdated in other_versions:
                _remove_own_programs(outdated)
        if not is_private(folder.lstat()):  # The removal failed, as for another user's folder.
            return None
        with contextlib.suppress(OSError):  # A read-only cache can still be read.
            cache_entries.claim(folder, cache_kinds.PROGRAMS)
        return folder
    except OSError:
        return None


def is_private(status: os.stat_result) -> bool:
    """Tells whether a file or folder is this user's, and nobody else may write to it."""
    return status.st_uid == os.geteuid() and not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)


@functools.cache  # A folder that holds the user's work too stays open, and need not be read again.
def _make_private_once(folder: Path) -> None:
    with contextlib.suppress(OSError):  # Whoever uses an unreadable cache reports that.
        cache_entries.make_private(folder)


def _remove_own_programs(folder: Path) -> None:
    with contextlib.suppress(OSError):  # another process may be removing them too
        if folder.lstat().st_uid == os.geteuid():
            cache_entries.remove(folder, cache_kinds.PROGRAMS)
