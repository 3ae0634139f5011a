"""Atomic writing of folders; see `whole_file` for single files."""

import contextlib
import errno
import os
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path

from . import permissions
from .whole_file import draft_name

_DEFAULT_MODE = 0o777  # less the umask
_OF_FILE_MANAGERS = ".DS_Store", "Thumbs.db", "desktop.ini"  # left in folders that they have shown


@contextlib.contextmanager
def draft(path: str | os.PathLike[str], *, keeps_others: bool = False) -> Iterator[Path]:
    """A new, empty folder, which takes the place of `path` when the block ends.

    When the block fails, the draft is removed, and the folder at `path` stays as it was.
    Whatever replaces a file or a folder keeps its permissions.

    Args:
        path: where the folder is to be.
        keeps_others: whether the files of the former folder stay, unless the block writes others of
            their names; a user may have added a model card, say.
    """
    path = Path(os.path.realpath(path))  # a link stays a link
    part, former = draft_name(path), draft_name(path)
    # The new files may replace private ones, and get their permissions only at the end.
    part.mkdir(permissions.PRIVATE_FOLDER if path.exists() else _DEFAULT_MODE, parents=True)
    try:
        yield part
        if path.exists():
            _inherit_permissions(part, path)
            path.rename(former)  # Two renames: a non-empty folder cannot be replaced.
        part.rename(path)
    except OSError as error:
        if error.errno == errno.ENOSPC:
            error.filename, error.filename2 = os.fspath(path), None
        raise
    finally:
        shutil.rmtree(part, ignore_errors=True)
        if former.exists() and not path.exists():
            former.rename(path)
    if keeps_others and former.exists():
        for entry in former.iterdir():
            if not os.path.lexists(path / entry.name):
                entry.rename(path / entry.name)
    shutil.rmtree(former, ignore_errors=True)


def check_export(path: Path, names: Collection[str], *, overwrite: bool) -> None:
    """Refuses an existing `path`, unless it is an empty folder, or an export that may be replaced.

    `names` are the entries that the export may hold; empty if `path` is not an export.
    """
    if not path.exists():
        return
    if path.samefile("."):  # Whoever is in it would stay in the removed folder.
        raise ValueError(f"{path}: the working folder cannot be replaced; name a folder inside it.")
    entries = _list_contents(path) if path.is_dir() else [path.name]
    if not entries:
        return
    if not names:
        raise ValueError(f"{path}: exists, and is no export; choose another folder.")
    if others := [name for name in entries if name not in names]:
        raise ValueError(
            f"{path}: holds what is no part of an export ({', '.join(others):.80}); choose another "
            "folder."
        )
    if not overwrite:
        raise ValueError(
            f"{path}: exists; choose another folder, or replace it with `overwrite` "
            "(`--overwrite`)."
        )


def _list_contents(folder: Path) -> list[str]:
    """Lists the names in a folder, but not what file managers and macOS (``._NAME``) add."""
    names = sorted(os.listdir(folder))
    return [name for name in names if name not in _OF_FILE_MANAGERS and not name.startswith("._")]


def _inherit_permissions(new: Path, old: Path) -> None:
    """Passes on the permissions of a file, or of a folder and all in it that has a successor."""
    if new.is_symlink() or not old.exists() or new.is_dir() != old.is_dir():
        return
    if new.is_dir():
        for entry in new.iterdir():
            _inherit_permissions(entry, old / entry.name)
    permissions.inherit(new, old.stat())
