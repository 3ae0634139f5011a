"""Unrounded weights on their way to another peer, a few arrays at a time.

Each stage between two programs copies a message, so one with all weights would take several copies
of them at once.
"""

import threading
import time
from typing import NamedTuple

import numpy as np

from .calls import Calls, Declined, Fetch, FetchMore, Weights, patience

BATCH_BYTES = 2**24  # of a message, unless one array is larger


class _Transfer(NamedTuple):
    weights: Weights
    end: float  # of the time for which they are kept


class Sender:
    """Keeps the weights that others have begun to fetch, so that all arrays are of one moment."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: dict[str, _Transfer] = {}

    def begin(self, receiver: str, weights: Weights) -> Weights:
        """Returns the weights with their first arrays."""
        with self._lock:
            for other, _ in self._open.values():
                # At the end of a run all peers ask at once, and one copy will do.
                if (other.standing.summary.checksums == weights.standing.summary.checksums).all():
                    weights = weights._replace(params=other.params)
            end = time.monotonic() + patience(sum(x.nbytes for x in weights.params))
            self._open[receiver] = _Transfer(weights._replace(opt_state=None), end)
            return weights._replace(params=self._take(receiver, 0))

    def go_on(self, receiver: str, request: FetchMore) -> list[np.ndarray] | Declined:
        """Returns the next arrays."""
        with self._lock:
            if receiver not in self._open:
                return Declined("the weight transfer timed out")
            return self._take(receiver, request.first)

    def forget_overdue(self) -> None:
        """Frees the weights that were kept for peers that have died meanwhile."""
        with self._lock:
            now = time.monotonic()
            self._open = {name: x for name, x in self._open.items() if now < x.end}

    def _take(self, receiver: str, first: int) -> list[np.ndarray]:
        rest = self._open[receiver].weights.params[first:]
        ends = np.cumsum([x.nbytes for x in rest])
        # As many arrays as fit a message, and at least one.
        number = max(1, int(np.searchsorted(ends, BATCH_BYTES, "right")))
        if number == len(rest):
            del self._open[receiver]
        return rest[:number]


def fetch(calls: Calls, peer: str, request: Fetch, seconds: float) -> Weights | None:
    """Fetches all weights of a peer; None if it declines, or a message is lost or too late."""
    try:
        return complete(calls, peer, calls.ask(peer, request, seconds), seconds)
    except OSError:
        return None


def complete(calls: Calls, peer: str, begun: Weights | Declined, seconds: float) -> Weights | None:
    """Fetches the arrays that the first reply of a peer lacks; None if that fails."""
    if isinstance(begun, Declined):
        return None
    arrays = list(begun.params)
    while len(arrays) < len(begun.standing.summary.checksums):  # which has one for each array
        try:
            more = calls.ask(peer, FetchMore(len(arrays)), seconds)
        except OSError:
            return None
        if isinstance(more, Declined):
            return None
        arrays += more
    return begun._replace(params=arrays)
