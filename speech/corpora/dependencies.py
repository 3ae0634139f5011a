"""Digests of code and file states, which show whether a cached corpus is still valid."""

import functools
import hashlib
import os
from collections.abc import Iterable

from ... import __version__
from ...core.files import caching

# The code that decides what becomes of a row.
_CODE = (
    "core/files",
    "speech/_written.py",
    "speech/audio/files",
    "speech/corpora",
    "speech/languages.py",
    "speech/suffixes.py",
    "speech/text.py",
)


@functools.cache
def digest_code() -> str:
    """Digests this release's rules for reading corpora."""
    return f"{__version__} {caching.digest_sources(_CODE)}"


def digest_states(paths: Iterable[str | os.PathLike[str]]) -> str:
    """Digests which of some files and folders exist, and when they last changed."""
    digest = hashlib.sha256()
    for path in paths:
        try:
            status = os.stat(path)
            # No program can set st_ctime back, as `cp -p` and `tar` do with st_mtime.
            state = f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"
        except (OSError, ValueError):  # a path with a null byte raises `ValueError`
            state = "missing"
        # `!a` escapes file names that are not valid Unicode, which `encode` would reject.
        digest.update(f"{os.fspath(path)!a} {state}\n".encode())
    return digest.hexdigest()
