"""Decides how long a run goes on while its periodic saves fail."""

import time

from ..guards import user_warnings

# Both must be exceeded. The time is the default interval of `Checkpointer`, which users accept to
# lose; the count spares a run whose saves are so far apart that each meets an outage of its own.
_TOLERATED_SECONDS = 600.0
_TOLERATED_COUNT = 2


class FailedSaves:
    """The saves that have failed since the last one that succeeded.

    Attributes:
        last_error: the error of the latest of them.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Notes that a save has succeeded."""
        self._times: list[float] = []
        self.last_error = OSError("another process has failed to save several times in a row")

    def note(self, step: int, error: OSError) -> None:
        """Logs a failed save."""
        self._times.append(time.monotonic())
        self.last_error = error
        user_warnings.log(f"could not save step {step} ({error}); the next save tries again.")

    def are_lasting(self) -> bool:
        """Whether saves have failed so often and for so long that the run should stop."""
        are_many = len(self._times) > _TOLERATED_COUNT
        return are_many and self._times[-1] - self._times[0] > _TOLERATED_SECONDS
