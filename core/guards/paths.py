"""Safe folder paths for orbax and tensorflow-datasets, which treat theirs as glob patterns.

Both find nothing below a path with brackets, and neither accepts a name that is not UTF-8.
"""

import atexit
import functools
import os
import re
import tempfile
from pathlib import Path
from typing import Any

_UNSAFE_CHARACTERS = re.compile(r"[][*?{}%\\\x00-\x1f\ud800-\udfff]")


def plain_name(name: str) -> str:
    """A name with glob and template characters replaced by underscores."""
    return _UNSAFE_CHARACTERS.sub("_", name)


def as_bytes(path: str | os.PathLike[str]) -> Any:
    """A path as bytes, in which soundfile accepts any name, despite its type annotations."""
    return os.fsencode(path)


def plain_path(folder: str | os.PathLike[str]) -> str:
    """The folder itself or, if its path is unsafe, a symlink that lasts as long as the process."""
    absolute = os.path.abspath(folder)
    if not _UNSAFE_CHARACTERS.search(absolute):
        return os.fspath(folder)
    os.makedirs(absolute, exist_ok=True)
    return os.fspath(_link(absolute))


@functools.cache
def _link(folder: str) -> Path:
    """Returns a symlink to `folder` in a new temporary folder; both are removed at exit."""
    link = Path(tempfile.mkdtemp(prefix="gossamer-"), "folder")
    link.symlink_to(folder, target_is_directory=True)
    atexit.register(_remove, link)
    return link


def _remove(link: Path) -> None:
    if link.is_symlink():
        link.unlink()
        link.parent.rmdir()
