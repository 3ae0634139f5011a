"""The rule by which commands replace files: only what is still exactly as gossamer wrote it.

A hidden record in each output folder lists the SHA-256 and the name of every file that a command
wrote there. A file with other contents is the user's, whatever its name: a person may have written
or corrected it. It is replaced only with ``--overwrite``.

A line is appended to the record before its file is renamed into place, and no line is removed. So
an interruption leaves no file unlisted, and several processes can share a folder.
"""

import collections
import contextlib
import errno
import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from . import whole_file

RECORD = ".gossamer-outputs"
_QUICKSTART_RECORD = ".gossamer-quickstart"  # of releases up to 0.10.0, in the same format
_NO_ROOM = errno.ENOSPC, errno.EDQUOT, errno.EFBIG
_MAX_NAMED = 10  # files in a message; a folder of transcripts may hold thousands


@contextlib.contextmanager
def protect(outputs: Iterable[Path | None], *, overwrite: bool) -> Iterator[None]:
    """Applies the rule to the files that a block writes through `whole_file`.

    Enter it before the long work. Each file is checked again just before it is replaced, since a
    person may have edited it in the meantime.

    Args:
        outputs: the files that the block may write; None is ignored.
        overwrite: whether to replace the user's files too.

    Raises:
        ValueError: naming the outputs that are the user's.
    """
    paths = [path for path in outputs if path is not None]
    check(paths, overwrite=overwrite)
    with recording(paths, overwrite=overwrite):
        yield


def check(outputs: Iterable[Path | None], *, overwrite: bool) -> None:
    """Raises the error of `protect`, for long work that precedes its block."""
    if not overwrite and (users_files := find_users_files(filter(None, outputs))):
        raise ValueError(describe(users_files))


@contextlib.contextmanager
def recording(outputs: Iterable[Path], *, overwrite: bool) -> Iterator[None]:
    """Is `protect` without its first check, for a caller that has used `find_users_files`."""
    paths = {_resolve(path): path for path in outputs}
    # Each record is read once, since a folder may hold a hundred thousand outputs.
    records = {folder: _read_record(folder) for folder in {target.parent for target in paths}}

    def check_and_record(target: Path, draft: Path) -> None:
        if target not in paths:
            return
        recorded = records[target.parent]
        if not overwrite and _has_contents(target) and not _is_listed(target, recorded):
            check([paths[target]], overwrite=False)  # Another process may have listed it since.
        line = _make_line(target.name, draft)
        if line not in recorded:
            _append(target.with_name(RECORD), line)
            recorded.add(line)

    with whole_file.before_each_rename(check_and_record):
        yield


def find_users_files(paths: Iterable[Path]) -> list[Path]:
    """Returns the paths whose contents the record of their folder does not list."""
    by_folder: dict[Path, list[Path]] = collections.defaultdict(list)
    for path in filter(_has_contents, paths):
        by_folder[_resolve(path).parent].append(path)
    users_files = []
    for folder, files in by_folder.items():
        recorded = _read_record(folder)
        users_files += [path for path in files if not _is_listed(path, recorded)]
    return users_files


def describe(users_files: Sequence[Path]) -> str:
    """Returns the message that names the user's files, and the remedy."""
    names = ", ".join(map(str, users_files[:_MAX_NAMED]))
    if len(users_files) > _MAX_NAMED:
        names += f" and {len(users_files) - _MAX_NAMED} more"
    pronoun = "it" if len(users_files) == 1 else "them"
    return (
        f"{names}: not replaced, since a person may have written or corrected {pronoun}; move "
        f"{pronoun}, choose another place for the results, or pass `--overwrite`."
    )


def _resolve(path: Path) -> Path:
    """Follows links, as `whole_file` does when it writes."""
    return Path(os.path.realpath(path))


def _has_contents(path: Path) -> bool:
    """An empty file, such as `mktemp` makes, has nothing to lose."""
    return os.path.isfile(path) and os.path.getsize(path) > 0


def _is_listed(path: Path, recorded: set[bytes]) -> bool:
    return _make_line(_resolve(path).name, path) in recorded


def _append(record: Path, line: bytes) -> None:
    """Adds a line to a record. On a full disk this raises, so that the output is not written."""
    if record.is_symlink():  # which could lead anywhere
        return
    try:
        with record.open("a+b") as file:
            file.seek(max(file.tell() - 1, 0))
            has_partial_line = file.read(1) not in (b"", b"\n")  # which a full disk has left
            file.write((b"\n" if has_partial_line else b"") + line + b"\n")
    except OSError as error:
        # A record that we may never write, such as another user's, does not stop the command.
        # Without its line the output counts as the user's, which is safe.
        if error.errno in _NO_ROOM:
            raise


def _read_record(folder: Path) -> set[bytes]:
    lines = set()
    for name in RECORD, _QUICKSTART_RECORD:
        with contextlib.suppress(OSError):
            lines.update((folder / name).read_bytes().splitlines())
    return lines


def _make_line(name: str, contents: Path) -> bytes:
    """Returns the record's line for a file of this name; line breaks in the name are escaped."""
    with contents.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    return f"{digest}  {name}".encode("unicode_escape")
