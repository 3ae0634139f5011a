"""One error where orbax fails, as on a full disk or with a damaged checkpoint.

Orbax writes and reads in many tasks. It raises the first error and abandons the other tasks, which
go on and log their own errors when they end or are collected as garbage, at any later time.
"""

import contextlib
import logging
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..files import whole_file

# Abandoned threads end at their next write, within 0.02 s on a local disk; one that waits for a
# signal from a failed one must not hold up the error.
_PATIENCE_SECONDS = 5


@contextlib.contextmanager
def as_one_error(path: Path) -> Iterator[None]:
    """Raises one OSError if writing the checkpoint at `path` fails, once orbax has stopped."""
    earlier_threads = set(threading.enumerate())
    try:
        with without_logs():
            yield
    except Exception as error:
        for thread in set(threading.enumerate()) - earlier_threads:
            if type(thread).__module__.startswith("orbax."):
                # The `join` of orbax's subclass would raise the thread's error once more.
                threading.Thread.join(thread, _PATIENCE_SECONDS)
        # Prefer the system's own error, such as a full disk, if orbax's message mentions one.
        raise whole_file.as_system_error(error, path) or OSError(
            f"{path}: the checkpoint cannot be written and read back ({reason(error)}); earlier "
            "ones stay. Move the run to another disk or folder."
        ) from error


def reason(error: Exception) -> str:
    """Returns the start of an error's first line; orbax may append a whole store specification."""
    return (str(error).splitlines() or [type(error).__name__])[0][:200]


@contextlib.contextmanager
def without_logs() -> Iterator[None]:
    """Drops what orbax logs inside the block, and for the rest of the process if the block fails.

    Messages of other code pass.
    """
    loggers = [logging.getLogger(name) for name in ("absl", "asyncio")]
    earlier_hook = sys.unraisablehook

    def is_from_other_code(record: logging.LogRecord) -> bool:
        text = logging.Formatter("%(pathname)s %(message)s").format(record)
        # Where asyncio reports an abandoned task, it names orbax's code or the format of its store.
        return "orbax" not in text and "OCDBT" not in text

    def ignore_abandoned(caught: Any) -> None:
        """Ignores tasks that finish after the first failure has closed the event loop."""
        if str(caught.exc_value) != "Event loop is closed":
            earlier_hook(caught)

    for logger in loggers:
        logger.addFilter(is_from_other_code)
    sys.unraisablehook = ignore_abandoned
    yield  # no `finally`: after a failure the abandoned tasks are still to log
    sys.unraisablehook = earlier_hook
    for logger in loggers:
        logger.removeFilter(is_from_other_code)
