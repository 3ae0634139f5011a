"""Reports that some of a recording's audio is missing from its file, as when it is truncated.

For transcription, a warning suffices, and the remaining audio is used. Code that prepares training
data collects the reports instead, since the transcript may have words that the audio lacks.
"""

import contextlib
import contextvars
import pathlib
from collections.abc import Iterator

from ....core.guards import user_warnings

WITHIN_FRAME = "it ends within a frame"
"""Ends the report of a file that declares no length. Releases up to 0.12.0 overlooked that cut."""

# The list that collects reports, and whether it takes those that end in `WITHIN_FRAME`.
_collector: contextvars.ContextVar[tuple[list[str], bool] | None]
_collector = contextvars.ContextVar("lost", default=None)


def report(path: pathlib.Path, fault: str) -> None:
    """Warns of a fault, such as "is cut off after 40%"; inside `collect`, records it instead."""
    if (collector := _collector.get()) is None:
        user_warnings.warn(f"{path}: {fault}.")
        return
    reports, notices_cut_frames = collector
    if notices_cut_frames or not fault.endswith(WITHIN_FRAME):
        reports.append(f"{path}: {fault}")


@contextlib.contextmanager
def collect(reports: list[str], *, notices_cut_frames: bool = True) -> Iterator[None]:
    """Appends the reports of a block to a list, in place of warnings."""
    token = _collector.set((reports, notices_cut_frames))
    try:
        yield
    finally:
        _collector.reset(token)
