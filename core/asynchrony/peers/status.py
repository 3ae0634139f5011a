"""What a peer tells its user, and the head, about its exchanges."""

import dataclasses
import sys
import time

from ...guards.texts import show

_MOST_FRUITLESS = 20  # offers in a row; a peer that starts again or arrives declines a few
_QUIET_SECONDS = 60.0  # with company and without an exchange, besides the time that one needs


@dataclasses.dataclass(frozen=True)
class Status:
    """How a peer has fared so far; print it for one line.

    Attributes:
        progress: the updates of all peers, see `Peer.progress`.
        updates: of this peer.
        num_peers: the living peers, this one included.
        completed: exchanges, whether this peer made the offer or answered it.
        refused: exchanges in which the two peers' weights were too far apart, or not finite.
        failed: offers that were lost, or that the other peer could not answer.
        restarts: how often this peer has given up its weights for those of another.
        bytes_sent: in all messages.
        bytes_received: likewise.
        distance: to the other peer of the last exchange, as a share of the weights' magnitude in
            the median array that differs; None before the first one.
    """

    progress: int = 0
    updates: int = 0
    num_peers: int = 1
    completed: int = 0
    refused: int = 0
    failed: int = 0
    restarts: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    distance: float | None = None

    def __str__(self) -> str:
        distance = "unknown" if self.distance is None else f"{self.distance:.2%}"
        return (
            f"{self.progress:,} updates, {self.updates:,} own; {self.num_peers} peers; exchanges: "
            f"{self.completed:,} completed, {self.refused:,} refused, {self.failed:,} failed; "
            f"{self.bytes_sent / 1e6:,.1f} MB sent, {self.bytes_received / 1e6:,.1f} received; "
            f"distance {distance}"
        )


class Watchdog:
    """Warns once when a peer has company, but its exchanges come to nothing."""

    def __init__(self) -> None:
        self.note_success()

    def note_success(self) -> None:
        """Begins anew, after an exchange that did its work."""
        self._since, self._num_fruitless, self._has_warned = time.monotonic(), 0, False
        self._reason = "no answer has come from the other peers"

    def note_failure(self, reason: str) -> None:
        """Counts an offer that came to nothing."""
        self._num_fruitless += 1
        self._reason = reason

    def look(self, has_company: bool, exchange_seconds: float) -> None:
        """Warns if that is due; call it at every update, with the time that an exchange needs."""
        if not has_company:
            self.note_success()
            return
        is_overdue = time.monotonic() - self._since > _QUIET_SECONDS + exchange_seconds
        if (is_overdue or self._num_fruitless >= _MOST_FRUITLESS) and not self._has_warned:
            self._has_warned = True
            say(
                "this peer is not averaging its weights with the other peers in the run, so it "
                f"trains as if alone: {self._reason}. Check that all peers run the same script and "
                "can reach each other on all ports."
            )


def say(line: str) -> None:
    """Tells the user of a peer what has happened to it."""
    show(f"gossamer: {line}", file=sys.stderr)
