"""Writes results into a user's folder, where they replace earlier results and nothing else.

A record in the folder has the SHA-256 of each file that was written. A file with other contents is
the user's, whatever its name.
"""

import hashlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from ...core.files import whole_file

RECORD = ".gossamer-quickstart"


def check(folder: Path, names: Iterable[str]) -> None:
    """Refuses a folder in which one of the names belongs to something that `write` did not make."""
    if os.path.lexists(folder) and not folder.is_dir():
        raise ValueError(f"{folder} is a file; give `--run` a folder for the results.")
    recorded = _read_record(folder)
    for path in (folder / name for name in names):
        is_own = path.is_file() and _describe(path.name, path.read_bytes()) in recorded
        if path.is_symlink() or (path.exists() and not is_own):
            raise ValueError(
                f"{path} would be overwritten, but is not as this command wrote it; move it, or "
                "give `--run` another folder."
            )


def write(folder: Path, files: Mapping[str, bytes]) -> None:
    """Writes files, by their names, into a folder that exists; refuses as `check` does."""
    check(folder, files)
    # The record comes first and keeps its old lines, so an interruption leaves no file unknown.
    lines = _read_record(folder) | {_describe(name, content) for name, content in files.items()}
    whole_file.write_text(folder / RECORD, "".join(f"{line}\n" for line in sorted(lines)))
    for name, content in files.items():
        whole_file.write_bytes(folder / name, content)


def _read_record(folder: Path) -> set[str]:
    try:
        return set((folder / RECORD).read_text(encoding="utf-8", errors="replace").splitlines())
    except FileNotFoundError:
        return set()


def _describe(name: str, content: bytes) -> str:
    """Returns a file's line of the record."""
    return f"{hashlib.sha256(content).hexdigest()}  {name}"
