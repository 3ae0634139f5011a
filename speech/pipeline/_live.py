"""Live sound, made independent of how its sender packs it.

A sender may deliver seconds of sound at once, and then nothing for as long. Such a wait is no pause
of the speaker. As in the playout buffer of a telephone, a sender has stalled only when all that it
has sent could have been played, and still nothing comes.
"""

import queue
import threading
import time
from collections.abc import Iterable, Iterator

import numpy as np

from ..audio.voice_activity import STALL

_STALL_SECONDS = 1.0  # by which the next samples must be overdue; a rule of thumb
# Any sender may take so long for its next block, as PulseAudio does by default, since the first
# blocks of a stream need not be as long as the later ones.
_USUAL_BURST_SECONDS = 2.0
_LONGEST_BURST_SECONDS = 30.0  # so that the end of a piped file does not wait for all its duration
_MAX_WAITING_BLOCKS = 2000  # received but not yet decoded


class PlayoutClock:
    """Tells until when a sender's next block is waited for; all times are in seconds."""

    def __init__(self) -> None:
        self._played_at = -np.inf  # when all sound so far would have been played

    def receive(self, duration: float, now: float) -> float:
        """Notes a block that has just come, and returns the deadline of the next one."""
        unplayed = max(self._played_at - now, 0.0) + duration
        unplayed = min(unplayed, _LONGEST_BURST_SECONDS)
        self._played_at = now + unplayed
        return now + max(unplayed, _USUAL_BURST_SECONDS) + _STALL_SECONDS


def mark_stalls(blocks: Iterable[np.ndarray], sample_rate: int) -> Iterator[np.ndarray]:
    """Passes on live blocks of samples, and inserts `STALL` where their sender has stalled.

    Reading a pipe blocks, so a thread does it. Its errors are raised here.
    """
    received: queue.Queue[tuple[np.ndarray, float] | Exception | None]
    received = queue.Queue(maxsize=_MAX_WAITING_BLOCKS)

    def receive() -> None:
        clock = PlayoutClock()
        try:
            for block in blocks:
                received.put((block, clock.receive(len(block) / sample_rate, time.monotonic())))
            received.put(None)
        except Exception as error:
            received.put(error)

    threading.Thread(target=receive, daemon=True).start()
    item = received.get()
    while item is not None:
        if isinstance(item, Exception):
            raise item
        block, deadline = item
        yield block
        try:
            item = received.get(timeout=max(deadline - time.monotonic(), 0.0))
        except queue.Empty:
            yield STALL
            item = received.get()


def repack(blocks: Iterable[np.ndarray], size: int) -> Iterator[np.ndarray]:
    """Regroups blocks ``[samples]`` to one size; a shorter one may precede `STALL` or the end."""
    rest = np.zeros(0, np.float32)
    for block in blocks:
        rest = np.concatenate([rest, block])
        while len(rest) >= size or (block is STALL and len(rest)):
            yield rest[:size]
            rest = rest[size:]
        if block is STALL:
            yield STALL
    if len(rest):
        yield rest
