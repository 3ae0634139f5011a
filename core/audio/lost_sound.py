"""Reports that some of a recording's audio is missing from its file, as when it is truncated.

For transcription, a warning suffices, and the remaining audio is used. Code that prepares training
data collects the reports instead, since the transcript may have words that the audio lacks.
"""

import contextlib
import contextvars
import pathlib
from collections.abc import Iterator

from ..guards import user_warnings

_reports: contextvars.ContextVar[list[str] | None] = contextvars.ContextVar("lost", default=None)


def report(path: pathlib.Path, fault: str) -> None:
    """Warns of a fault, such as "is cut off after 40%"; inside `collect`, records it instead."""
    if (reports := _reports.get()) is None:
        user_warnings.warn(f"{path}: {fault}.")
    else:
        reports.append(f"{path}: {fault}")


@contextlib.contextmanager
def collect(reports: list[str]) -> Iterator[None]:
    """Appends the reports of a block to a list, in place of warnings."""
    token = _reports.set(reports)
    try:
        yield
    finally:
        _reports.reset(token)
