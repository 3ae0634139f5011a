"""Reports a long wait, and ends the process after a timeout, which a collective does not have."""

import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable

from ..guards.texts import show

# The first report comes after this, or after half of the timeout. Each later one comes after twice
# the wait, so that a run whose steps are simply slow gets only a few.
_REPORT_SECONDS = 60.0
_LIBRARY_FOLDERS = "site-packages", "dist-packages", os.path.dirname(os.__file__)


class Watchdog:
    """A context that ends the process after `seconds` without a `reset`; None sets no limit.

    Its messages name `option` as the way to allow more time. It calls `rescue` before it ends the
    process. In a notebook or at a prompt it only reports: somebody is there to interrupt, and would
    lose all variables with the process.
    """

    def __init__(
        self,
        seconds: float | None,
        option: str = "--learners.patience",
        rescue: Callable[[], None] = lambda: None,
    ):
        """Starts the clock for the calling thread; it is watched once the context is entered."""
        self._seconds, self._option, self._rescue = seconds, option, rescue
        self._may_exit = not _is_interactive()
        self._left = threading.Event()  # set when the context exits
        self._watched_thread = threading.get_ident()
        self.reset()

    def reset(self, seconds: float | None = None) -> None:
        """Restarts the clock; `seconds` replaces the timeout until the next call."""
        self._clock = time.monotonic(), seconds or self._seconds or math.inf

    def pause(self) -> None:
        """Stops the clock until the next `reset`."""
        self._clock = math.inf, math.inf

    def __enter__(self) -> "Watchdog":
        if self._seconds is not None:
            threading.Thread(target=self._watch, daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._left.set()

    def _watch(self) -> None:
        """The watchdog thread: checks the clock each second, reports long waits, and times out."""
        longest_reported = 0.0
        while not self._left.wait(1.0):
            started, timeout = self._clock
            waited = time.monotonic() - started
            if waited > timeout and self._may_exit:
                self._end_process(timeout)
            first_report_seconds = min(_REPORT_SECONDS, timeout / 2)
            # Each further report needs twice the wait, so that a run of slow steps gets only a few.
            if waited > max(first_report_seconds, 2 * longest_reported):
                longest_reported = waited
                limit = f"; the timeout is {timeout:g} s" if self._may_exit else ""
                show(
                    f"gossamer: this process has waited {waited:.0f} s for a step, at "
                    f"{self._locate()}{limit}.",
                    file=sys.stderr,
                )

    def _end_process(self, timeout: float) -> None:
        """Reports the stall, gives `rescue` a limited time to run, and exits the process."""
        try:
            show(
                f"gossamer: no step has finished for {timeout:g} s, so a process has stalled. This "
                f"one is at {self._locate()}; the same command resumes from the last checkpoint, "
                f"and `{self._option}` allows more time.",
                file=sys.stderr,
            )
            rescuing = threading.Thread(target=self._rescue, daemon=True)
            rescuing.start()
            rescuing.join(max(timeout, _REPORT_SECONDS))  # It may hang for the same reason.
        finally:
            os._exit(1)  # the main thread cannot be interrupted in a collective

    def _locate(self) -> str:
        """Names the line of the user's code that waits, which shows the host with a hung loader."""
        stack = traceback.extract_stack(sys._current_frames().get(self._watched_thread))
        user_frames = [
            frame
            for frame in stack
            if not any(folder in frame.filename for folder in _LIBRARY_FOLDERS)
        ]
        frame = (user_frames or stack)[-1]
        return f"{frame.filename}:{frame.lineno} in {frame.name}"


def _is_interactive() -> bool:
    """Whether this is the kernel of a notebook, or an interpreter with a prompt."""
    ipython = sys.modules.get("IPython")
    return hasattr(sys, "ps1") or (ipython is not None and ipython.get_ipython() is not None)
