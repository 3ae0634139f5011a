"""Reuses the memory of batches that nothing refers to any more.

The allocator returns large arrays to the system, which then clears each page of the next batch at
its first use. In a virtual machine that took a third of the loader's time.
"""

import collections
import math
import weakref
from typing import Any

import numpy as np

_MAX_FREE_BUFFERS = 8  # more become free at once only if a script has collected batches


class BufferPool:
    """A source of float32 arrays. Threads may share one, and a process gets an empty one."""

    def __init__(self) -> None:
        self._free: collections.deque[np.ndarray] = collections.deque(maxlen=_MAX_FREE_BUFFERS)

    def __reduce__(self) -> Any:
        return BufferPool, ()

    def empty(self, shape: tuple[int, ...]) -> np.ndarray:
        """Returns an uninitialized array, whose memory is reused once it and its views are gone."""
        size = math.prod(shape)
        try:
            buffer = self._free.pop()
        except IndexError:
            buffer = None
        if buffer is None or len(buffer) < size:  # So all buffers grow to the largest shape.
            buffer = np.empty(size, np.float32)
        # `array` must live as long as any view of it. A view of `buffer[:size]` would refer
        # straight to `buffer`, but NumPy does not look through the memoryview `buffer.data`.
        array = np.frombuffer(buffer.data, np.float32, size)
        weakref.finalize(array, self._free.append, buffer)
        return array.reshape(shape)
