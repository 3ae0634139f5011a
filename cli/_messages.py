"""Errors and warnings of commands as lines for their users, with the remedy."""

import errno
import os
from pathlib import Path
from typing import Any

from ..core._guards import texts

_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_LOCKED = (errno.EROFS, errno.EACCES, errno.EPERM, errno.ENOTDIR)


def describe(error: Exception) -> str | None:
    """The message for an error; None for a bug, which keeps its traceback."""
    if isinstance(error, OSError) and error.strerror:
        return _describe_system(error)
    if isinstance(error, MemoryError) or str(error).startswith("RESOURCE_EXHAUSTED"):
        return "there is not enough memory; choose smaller sizes or batches."
    return str(error) if isinstance(error, ValueError | OSError | FloatingPointError) else None


def format_warning(message: Warning | str, *_: Any, **__: Any) -> str:
    """See `warnings.formatwarning`: omits the source location."""
    return f"gossamer: warning: {texts.visible(message)}\n"


def _describe_system(error: OSError) -> str:
    name = error.filename2 or error.filename  # of a copy, its target
    path = Path(os.fsdecode(name)) if isinstance(name, str | bytes | Path) else None
    line = f"{path}: {error.strerror}" if path else f"{error.strerror}"
    if error.errno in _FULL + _LOCKED and path and _is_cache(path):
        return f"{line}; set GOSSAMER_CACHE to a folder in which prepared data can be kept."
    if error.errno in _FULL:
        return f"{line}; make room, and give the same command again."
    return f"{line}."


def _is_cache(path: Path) -> bool:
    """Whether a path lies in the cache folder, or is an ancestor of one that does not exist yet."""
    from ..core.files.data_folder import cache_dir

    path, cache = path.resolve(), cache_dir().resolve()
    return path.is_relative_to(cache) or (cache.is_relative_to(path) and not cache.exists())
