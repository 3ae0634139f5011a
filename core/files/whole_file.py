"""Atomic writing of files.

A file is written under another name beside its own and renamed when it is complete, so that a
process that is killed, or a disk that is full, leaves what was there before.  Of a file that cannot
be read, `reason` says why.
"""

import contextlib
import errno
import os
import secrets
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from .._guards import texts


@contextlib.contextmanager
def draft(path: str | os.PathLike[str]) -> Iterator[Path]:
    """A name to write to, which becomes `path` when the block ends.

    When the block fails the draft is removed and the file at `path` stays as it was.  The name ends
    in ``.part``, so writers that look at the ending must be told their format.

    Args:
        path: where the file goes; its folder must exist.

    Example:
        >>> with draft("table.csv") as part:
        ...     part.write_text("1,2")
        3
    """
    check_folder(path)
    target = Path(os.path.realpath(path))  # a link stays a link
    if target.exists() and not target.is_file():
        raise FileExistsError(f"{path}: is there, and is no ordinary file; choose another name.")
    part = _draft_name(target)
    try:
        part.touch(exist_ok=False)
        try:
            mode = part.stat().st_mode  # as usual: some writers make files for their owner alone
            yield part
            part.chmod(mode)
            os.replace(part, target)
        finally:
            part.unlink(missing_ok=True)
    except OSError as error:
        if error.errno and error.filename in (None, os.fspath(part)):
            error.filename = os.fspath(path)
        raise


def check_folder(path: str | os.PathLike[str]) -> None:
    """Refuses a path whose folder is missing; ask before long work that ends in writing there."""
    folder = Path(path).absolute().parent
    if not folder.is_dir():
        raise FileNotFoundError(f"{folder}: there is no such folder; make it first.")


def write_text(path: str | os.PathLike[str], text: str) -> None:
    """Writes a text in UTF-8, all of it or nothing."""
    with draft(path) as part:
        part.write_text(text, encoding="utf-8", errors="backslashreplace")  # of names of files


def write_bytes(path: str | os.PathLike[str], content: bytes | bytearray) -> None:
    """Writes bytes, all of them or none."""
    with draft(path) as part:
        part.write_bytes(content)


def write_table(
    path: str | os.PathLike[str], rows: Iterable[Sequence[Any]], *, separator: str = ","
) -> None:
    """Writes rows as CSV, numbers in six digits, all of them or none.

    Text that a spreadsheet would take for a formula gets an apostrophe, which `table_file` drops.
    """
    cells = ((f"{x:.6g}" if isinstance(x, float) else x for x in row) for row in rows)
    write_text(path, "".join(f"{texts.format_row(row, separator)}\r\n" for row in cells))


def reason(error: Exception) -> str:
    """Why a file cannot be read, without its name, which the message has already."""
    if isinstance(error, FileNotFoundError):
        return "there is no such file"
    return (isinstance(error, OSError) and error.strerror) or str(error)


def _draft_name(path: Path) -> Path:
    """A name beside a file or folder that nobody else has; short, however long its own is."""
    return path.with_name(f".{path.name[:40]}.{secrets.token_hex(8)}.part")


def _as_system_error(error: Exception, path: str | os.PathLike[str]) -> OSError | None:
    """The error of a full or locked disk, where a library passes on its words alone."""
    codes = errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EACCES
    told = (code for code in codes if os.strerror(code) in str(error))
    return next((OSError(code, os.strerror(code), os.fspath(path)) for code in told), None)
