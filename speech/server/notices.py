"""Brings each warning to the request that caused it.

Python's warnings belong to the whole process, and each is shown only once. A server has to tell
every client of its own. So while `route_warnings` is active, a warning goes to the list that
`collect` has opened in the same task or thread. So does a logged message about an upload.
"""

import contextlib
import contextvars
import logging
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ...core.guards import user_warnings

UPLOAD_PREFIX = "gossamer-upload-"  # of the temporary copies of uploads, which warnings name
_SPEECH_FOLDER = Path(__file__).parents[1]
_collected: contextvars.ContextVar[list[str]] = contextvars.ContextVar("notices")


@contextlib.contextmanager
def route_warnings() -> Iterator[None]:
    """Sends warnings about speech and uploads to `collect`, in all threads of the process."""
    with warnings.catch_warnings():
        # This also keeps Python from remembering each text, which would take ever more memory.
        warnings.simplefilter("always", UserWarning)
        show_in_log = warnings.showwarning

        def show(message: Warning | str, category: Any, filename: str, *others: Any) -> None:
            # Other warnings are about the installation, and may name paths of the server.
            origin = Path(user_warnings.find_origin(message, filename))
            is_of_speech = issubclass(category, UserWarning) and origin.is_relative_to(
                _SPEECH_FOLDER
            )
            is_for_client = is_of_speech or UPLOAD_PREFIX in str(message)
            if is_for_client and _collected.get(None) is not None:
                tell(str(message))
            else:
                show_in_log(message, category, filename, *others)

        warnings.showwarning = show
        logger = logging.getLogger("gossamer")
        logger.addFilter(_report_instead_of_logging)
        try:
            yield
        finally:
            logger.removeFilter(_report_instead_of_logging)


def _report_instead_of_logging(record: logging.LogRecord) -> bool:
    """Tells the current request's client of its upload; returns whether to log instead."""
    if UPLOAD_PREFIX not in record.getMessage():  # it may name paths of the server
        return True
    tell(record.getMessage().removeprefix("gossamer: "))
    return _collected.get(None) is None


@contextlib.contextmanager
def collect() -> Iterator[list[str]]:
    """Gives a list that receives the warnings of this task or thread, each text once."""
    messages: list[str] = []
    token = _collected.set(messages)
    try:
        yield messages
    finally:
        _collected.reset(token)


def tell(message: str) -> None:
    """Adds a warning for the client of the current request, if there is one."""
    messages = _collected.get(None)
    if messages is not None and message not in messages:
        messages.append(message)
