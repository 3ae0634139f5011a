"""Ends a process that waits too long for others: a collective has no time limit of its own."""

import math
import os
import sys
import threading
import time

from ..guards.texts import show


class Watchdog:
    """A context that ends the process after `seconds` without a `reset`; None sets no limit."""

    def __init__(self, seconds: float | None):
        self._seconds, self._left = seconds, threading.Event()
        self.reset()

    def reset(self) -> None:
        """Starts the time anew."""
        self._deadline = time.monotonic() + (self._seconds or math.inf)

    def pause(self) -> None:
        """Stops the time until the next `reset`."""
        self._deadline = math.inf

    def __enter__(self) -> "Watchdog":
        if self._seconds is not None:
            threading.Thread(target=self._watch, daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._left.set()

    def _watch(self) -> None:
        while not self._left.wait(1.0):
            if time.monotonic() > self._deadline:
                show(
                    f"gossamer: no step has finished for {self._seconds:g} s, so a process has "
                    "stalled; the same command resumes from the last checkpoint, and "
                    "`--learners.patience` allows more time.",
                    file=sys.stderr,
                )
                os._exit(1)  # the main thread cannot be interrupted in a collective
