"""Errors and warnings of commands as lines for their users, with the remedy."""

import errno
import os
import sys
from pathlib import Path
from typing import Any

from ..core.guards import extras, texts

HELP_FLAGS = ("-h", "--help", "--help-all")
_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_LOCKED = (errno.EROFS, errno.EACCES, errno.EPERM, errno.ENOTDIR)


def describe(error: Exception) -> str | None:
    """Words an error for its user; None for a bug, which keeps its traceback."""
    if isinstance(error, OSError) and error.strerror:
        return _describe_system(error)
    if isinstance(error, extras.MissingExtraError):
        return str(error)
    if isinstance(error, ModuleNotFoundError) and error.name:
        return _describe_missing(error.name)
    if isinstance(error, MemoryError) or str(error).startswith("RESOURCE_EXHAUSTED"):
        return "there is not enough memory; choose smaller sizes or batches."
    return str(error) if isinstance(error, ValueError | OSError | FloatingPointError) else None


def format_warning(message: Warning | str, *_: Any, **__: Any) -> str:
    """Formats a warning as one line, without its source; replaces `warnings.formatwarning`."""
    return f"gossamer: warning: {texts.visible(message)}\n"


def _describe_missing(module: str) -> str | None:
    """Words the error of a missing package of no extra; None where a package lacks a module."""
    if "." in module:  # its package was found, so this is a bug or a clash of versions
        return None
    need = f"this command needs {module}"
    if module in sys.stdlib_module_names:
        return f"{need}, which this Python lacks; use a complete Python on Linux or macOS."
    return f"{need}, which is not installed; `pip check` lists what gossamer lacks."


def _describe_system(error: OSError) -> str:
    """Returns the message for an OSError, with a remedy for a full disk or an unwritable cache."""
    name = error.filename2 or error.filename  # of a copy, its target
    path = Path(os.fsdecode(name)) if isinstance(name, str | bytes | Path) else None
    line = f"{path}: {error.strerror}" if path else f"{error.strerror}"
    if error.errno in _FULL + _LOCKED and path and _is_cache(path):
        return f"{line}; set GOSSAMER_CACHE to a folder in which prepared data can be kept."
    if error.errno in _FULL:
        return f"{line}; make room, and give the same command again."
    return f"{line}."


def _is_cache(path: Path) -> bool:
    """Tells whether a path lies in the cache, or is an ancestor of one that is not made yet."""
    from ..core.files.data_folder import cache_dir

    path, cache = path.resolve(), cache_dir().resolve()
    return path.is_relative_to(cache) or (cache.is_relative_to(path) and not cache.exists())
