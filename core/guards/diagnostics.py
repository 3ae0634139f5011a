"""Keeps a diagnostic that reads another library's internals from breaking valid training."""

import functools
import logging
from collections.abc import Callable
from typing import Any, cast

LOGGER = logging.getLogger("gossamer.diagnostics")  # The test suite fails on any of its messages.


def optional[Function: Callable[..., Any]](fallback: object) -> Callable[[Function], Function]:
    """Makes a function log and return `fallback` if the internals that it reads have changed."""

    def decorate(read: Function) -> Function:
        """Wraps the diagnostic `read`, so that changed internals cannot make it raise."""

        @functools.wraps(read)
        def guarded(*arguments: Any, **keywords: Any) -> Any:
            """Returns the result of `read`, or logs its error and returns `fallback`."""
            try:
                return read(*arguments, **keywords)
            except (AttributeError, ImportError, LookupError, TypeError, ValueError) as error:
                LOGGER.info("skipped the diagnostic %s: %r", read.__qualname__, error)
                return fallback

        return cast(Function, guarded)

    return decorate
