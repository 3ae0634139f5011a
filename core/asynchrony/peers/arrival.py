"""How a peer enters a run: with the weights of a living peer, or with its own."""

import collections
import threading
import time
from collections.abc import Container

from . import layout, transfers
from .calls import Calls, Fetch, Greeting, Presence, Weights
from .layout import Description
from .standing import FAR

_GREETING_SECONDS = 10.0  # for the replies to one round of greetings
_ROUND_SECONDS = 0.5  # between two rounds
_UNREACHABLE_SECONDS = 90.0  # twice the time in which Ray notices a dead machine


class Arrival:
    """Finds the weights that a peer starts from, whose own have had `progress` updates.

    It keeps its own if they have had more than those of all peers that have started; those then
    take them in their next meetings. Peers that arrive together should not each begin a run. So a
    peer greets all others, and gives way to one that wants to start with more updates, or with as
    many and a lesser name. Of two such peers, at least one hears of the other: in its reply or by
    its greeting.
    """

    def __init__(self, progress: int):
        self._progress = progress
        self._lock = threading.Lock()
        self._wants_to_start = False
        self._is_first = False
        self._rivals: dict[str, int] = {}  # the progress of those who want to start, in this round

    def hear_greeting(self, sender: str, greeting: Greeting) -> tuple[bool, bool]:
        """Notes a rival, and returns whether this peer wants to start and whether it was first."""
        with self._lock:
            self._rivals[sender] = greeting.progress
            return self._wants_to_start, self._is_first

    def fetch(
        self, calls: Calls, description: Description, request: Fetch, seconds: float
    ) -> Weights | None:
        """Returns the weights of a living peer; None for a peer that keeps its own.

        Args:
            calls: of this peer.
            description: of its own weights.
            request: for the weights.
            seconds: that their transfer may take.
        """
        self._wants_to_start = True
        try:
            return self._fetch(calls, description, request, seconds)
        except BaseException:
            self._wants_to_start = False  # so that others do not wait for it
            raise

    def _fetch(
        self, calls: Calls, description: Description, request: Fetch, seconds: float
    ) -> Weights | None:
        end = time.monotonic() + _UNREACHABLE_SECONDS
        failed = collections.Counter[str]()  # tries by peer; its weights may be spoilt
        while True:
            with self._lock:
                self._rivals.clear()
            others = calls.transport.find_peers()
            present = self._greet(calls, others, failed)
            for peer, presence in present.items():
                _check(description, presence.description or description, peer)
            if donors := [peer for peer, presence in present.items() if self._is_donor(presence)]:
                # `_greet` ends at the donor that it prefers, so of equals the last one is taken.
                donor = min(reversed(donors), key=failed.__getitem__)
                if weights := _try_to_fetch(calls, donor, request, seconds, len(others) > 1):
                    return weights
                failed[donor] += 1
            # A peer that is silent might have better weights, so all must have replied.
            elif len(present) == len(others) and self._begins(calls.name, present):
                return None
            if time.monotonic() > end:
                raise ConnectionError(
                    "timed out while joining the training run: no weights came from the peers "
                    f"{', '.join(others)}. Check that all peers can reach each other on all ports. "
                    "Stop any unresponsive peers, or pass a different `name` to `join` to start a "
                    "separate run."
                )
            time.sleep(_ROUND_SECONDS)

    def _greet(
        self, calls: Calls, others: list[str], failed: Container[str]
    ) -> dict[str, Presence]:
        """Collects the others' replies, up to the nearest donor that trains and has not failed."""
        present = {}
        for peer, presence in calls.ask_all(others, Greeting(self._progress), _GREETING_SECONDS):
            present[peer] = presence
            if self._is_donor(presence) and presence.updates and peer not in failed:
                break
        return present

    def _is_donor(self, presence: Presence) -> bool:
        return presence.description is not None and presence.progress >= self._progress

    def _begins(self, name: str, present: dict[str, Presence]) -> bool:
        with self._lock:
            self._rivals |= {peer: x.progress for peer, x in present.items() if x.wants_to_start}
            # The least rank begins: most updates first, then the lesser name.
            ranks = [(-progress, rival) for rival, progress in self._rivals.items()]
            self._is_first = all((-self._progress, name) < rank for rank in ranks)
            return self._is_first


def _check(mine: Description, theirs: Description, peer: str) -> None:
    if found := layout.differences(mine, theirs, f"at {peer}"):
        raise ValueError(
            "all peers in a training run must have the same parameter structure and settings, but "
            f"{found}. Run the same script on every machine, or pass a different `name` to `join` "
            "to start a separate run."
        )


def _try_to_fetch(
    calls: Calls, donor: str, request: Fetch, seconds: float, has_choice: bool
) -> Weights | None:
    """Fetches a donor's weights, unless they are not finite, or have strayed and `has_choice`."""
    weights = transfers.fetch(calls, donor, request, seconds)
    if weights is None or not weights.standing.is_finite:
        return None
    return None if has_choice and weights.standing.relative_drift > FAR else weights
