"""Plain names for folders, since orbax and tensorflow-datasets take theirs for patterns.

Both search below a folder with its path as a part of the pattern, and find nothing where that has
brackets.  Neither takes a name that is no UTF-8.
"""

import atexit
import functools
import os
import re
import tempfile
from pathlib import Path
from typing import Any

_ODD = re.compile(r"[][*?{}%\\\x00-\x1f\ud800-\udfff]")


def plain_name(name: str) -> str:
    """A name without the signs of patterns and templates."""
    return _ODD.sub("_", name)


def as_bytes(path: str | os.PathLike[str]) -> Any:
    """A name for soundfile, which takes any as bytes, though its types do not say so."""
    return os.fsencode(path)


def plain_path(folder: str | os.PathLike[str]) -> str:
    """The folder itself, or if its path is odd a link to it that lasts as long as the process."""
    whole = os.path.abspath(folder)
    if not _ODD.search(whole):
        return os.fspath(folder)
    os.makedirs(whole, exist_ok=True)
    return os.fspath(_link(whole))


@functools.cache
def _link(folder: str) -> Path:
    link = Path(tempfile.mkdtemp(prefix="gossamer-"), "folder")
    link.symlink_to(folder, target_is_directory=True)
    atexit.register(_remove, link)
    return link


def _remove(link: Path) -> None:
    if link.is_symlink():
        link.unlink()
        link.parent.rmdir()
