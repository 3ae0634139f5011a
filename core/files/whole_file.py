"""Atomic writing of files.

A file is written under a temporary name in the same folder and renamed when complete, so a killed
process or a full disk leaves the previous contents intact. It keeps the permissions of the file
that it replaces.

That temporary file is called a draft. `permissions.inherit(path, status)` gives a file the owner,
group and mode of a ``stat`` result.
"""

import contextlib
import contextvars
import errno
import os
import secrets
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ..guards import texts
from . import permissions

DRAFT_PATTERN = r"\..+\.[0-9a-f]{16}\.part"  # a regular expression for the results of `draft_name`
_DEFAULT_MODE = 0o666  # less the umask

_rename_hooks: contextvars.ContextVar[tuple[Callable[[Path, Path], None], ...]]
_rename_hooks = contextvars.ContextVar("rename_hooks", default=())


@contextlib.contextmanager
def draft(path: str | os.PathLike[str]) -> Iterator[Path]:
    """Yields a temporary path, which is renamed to `path` when the block ends.

    If the block fails, the draft is removed and `path` is unchanged. The folder must exist. The
    name ends in ``.part``, so writers that infer the format from the suffix need it explicitly.

    Example:
        >>> from gossamer.core.files.whole_file import draft
        >>> with draft("table.csv") as part:
        ...     part.write_text("1,2")
        3
    """
    check_folder(path)
    target = Path(os.path.realpath(path))  # Replace the file behind a symbolic link, not the link.
    if target.exists() and not target.is_file():
        raise FileExistsError(f"{path}: is there, and is no ordinary file; choose another name.")
    part = draft_name(target)
    try:
        old_status = target.stat() if target.exists() else None
        # The old file may be private. So must the draft be from the start, since whoever has opened
        # a file can still read it after a `chmod`.
        part.touch(permissions.PRIVATE_FILE if old_status else _DEFAULT_MODE, exist_ok=False)
        try:
            if old_status:
                permissions.inherit(part, old_status)
            intended_status = part.stat()
            if not intended_status.st_mode & stat.S_IWUSR:  # The old file is read-only.
                part.chmod(intended_status.st_mode | stat.S_IWUSR)
            yield part
            for hook in _rename_hooks.get():  # callbacks from `before_each_rename`
                hook(target, part)
            # Set the permissions again: the writer may have changed those of the draft, or the user
            # those of the target.
            final_status = target.stat() if target.exists() else intended_status
            permissions.inherit(part, final_status)
            os.replace(part, target)
        finally:
            part.unlink(missing_ok=True)
    except OSError as error:
        # The message should name the user's file, not the draft.
        if error.errno and error.filename in (None, os.fspath(part)):
            error.filename = os.fspath(path)
        raise


@contextlib.contextmanager
def before_each_rename(hook: Callable[[Path, Path], None]) -> Iterator[None]:
    """Calls ``hook(target, draft)`` for each file that the block completes in this thread.

    The target's links are resolved. If the hook raises, the target stays as it is.
    """
    token = _rename_hooks.set((*_rename_hooks.get(), hook))
    try:
        yield
    finally:
        _rename_hooks.reset(token)


def check_folder(path: str | os.PathLike[str]) -> None:
    """Refuses a path whose folder is missing; call it before long work that writes there."""
    folder = Path(path).absolute().parent
    if not folder.is_dir():
        raise FileNotFoundError(f"{folder}: there is no such folder; make it first.")


def check_not_input(
    outputs: Iterable[str | os.PathLike[str] | None], inputs: Iterable[object]
) -> None:
    """Raises if an output path is the same file as an input, even under another name.

    Outputs that are None, and inputs that name no file, are passed over.
    """
    named = [path for path in inputs if isinstance(path, str | os.PathLike)]
    for output in filter(None, outputs):
        for path in filter(os.path.isfile, named):
            if os.path.isfile(output) and os.path.samefile(output, path):
                raise ValueError(
                    f"{os.fspath(path)} would be overwritten, but is read; choose another place "
                    "for the results."
                )


def write_text(path: str | os.PathLike[str], text: str) -> None:
    """Atomically writes UTF-8 text."""
    with draft(path) as part:
        part.write_text(text, encoding="utf-8", errors="backslashreplace")  # for non-UTF-8 names


def write_bytes(path: str | os.PathLike[str], content: bytes | bytearray) -> None:
    """Atomically writes bytes."""
    with draft(path) as part:
        part.write_bytes(content)


def write_table(
    path: str | os.PathLike[str], rows: Iterable[Sequence[Any]], *, separator: str = ","
) -> None:
    """Atomically writes rows as CSV, floats with six significant digits.

    Text that a spreadsheet would take for a formula gets an apostrophe, which `table_file` drops.
    """
    table = [[f"{cell:.6g}" if isinstance(cell, float) else cell for cell in row] for row in rows]
    lines = [texts.format_row(row, separator) for row in table]
    if separator == "\t" and any("\n" in line or "\r" in line for line in lines):
        # Between tabs, the lines of a cell may look like rows. A quoted header rules that out.
        lines[0] = texts.format_row(table[0], separator, quote_all=True)
    write_text(path, "".join(f"{line}\r\n" for line in lines))


def reason(error: Exception) -> str:
    """Returns why a file cannot be read, without the file name, which the caller reports."""
    if isinstance(error, FileNotFoundError):
        return "there is no such file"
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error)


def draft_name(path: Path) -> Path:
    """A unique temporary name beside a file or folder, of bounded length."""
    return path.with_name(f".{path.name[:40]}.{secrets.token_hex(8)}.part")


def as_system_error(error: Exception, path: str | os.PathLike[str]) -> OSError | None:
    """Recovers the OSError of a full or unwritable disk from a library's message; else None.

    A message that contains "No space left on device" gives ``OSError(ENOSPC)`` for `path`.
    """
    for code in errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EACCES:
        if os.strerror(code) in str(error):
            return OSError(code, os.strerror(code), os.fspath(path))
    return None
