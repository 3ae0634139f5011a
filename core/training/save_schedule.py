"""Turns a checkpoint interval in seconds into a step on which all processes agree.

Each host's clock would choose another step. orbax's ``ContinuousCheckpointingPolicy`` asks the
coordinator in every step, a round trip that local steps exist to avoid. Here the first process
announces whether to save and at which step to ask again: seldom at first, and more often as the
checkpoint comes near.
"""

import time

import numpy as np
from jax.experimental import multihost_utils

from .. import processes

# Announcements are so far apart that the checkpoint is on time even if steps get this much slower.
_SLOWDOWN = 8
_ASK_SECONDS = 5.0  # Near the checkpoint, asking more often than this is not worth a round trip.


class SaveSchedule:
    """Chooses the last multiple of `stride` steps before each `interval`, in seconds, has passed.

    Attributes:
        next_step: the step at which all processes must call `decide`.
    """

    def __init__(self, interval: float, stride: int, step: int):
        self._interval, self._stride = interval, stride
        self._saved_time = self._asked_time = time.monotonic()
        self._asked_step = step
        self.next_step = step + 1
        self._is_first_step = True

    def decide(self, step: int, is_writing: bool) -> bool:
        """Returns whether to save this step; never while the last checkpoint `is_writing`."""
        now = time.monotonic()
        if self._is_first_step:  # Compiling says nothing about the speed, and is not worth saving.
            self._saved_time = self._asked_time = now
            self._is_first_step = False
        strides_done = (step - self._asked_step) / self._stride
        stride_seconds = max((now - self._asked_time) / strides_done, 1e-9)
        seconds_left = self._saved_time + self._interval - now
        is_due = seconds_left < stride_seconds and step % self._stride == 0 and not is_writing

        # The speed may change, so cover a part of the time left, and at most double the last gap.
        until_save = self._interval if is_due else seconds_left  # negative behind a slow write
        horizon = min(max(until_save / _SLOWDOWN, _ASK_SECONDS), abs(until_save) / 2)
        strides_ahead = max(1, int(min(horizon / stride_seconds, 2 * strides_done)))
        if processes.are_several():
            decision = np.array([is_due, strides_ahead], np.int32)
            is_due, strides_ahead = multihost_utils.broadcast_one_to_all(decision).tolist()

        self._asked_time, self._asked_step = now, step
        self.next_step = (step // self._stride + strides_ahead) * self._stride
        if is_due:
            self._saved_time = now
        return bool(is_due)
