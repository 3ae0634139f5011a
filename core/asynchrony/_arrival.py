"""How a peer enters a run: with the weights of a living peer, or as the first one."""

import collections
import threading
import time
from collections.abc import Container

import numpy as np

from . import _calls, _layout
from ._calls import Calls, Standing, Weights
from ._layout import Description

_GREETING_SECONDS = 10.0  # for the replies to one round of greetings
_ROUND_SECONDS = 0.5  # between two rounds
_UNREACHABLE_SECONDS = 90.0  # twice the time in which Ray notices a dead machine


class Arrival:
    """Finds the weights that a peer starts from.

    Peers that arrive together must not each begin a run of their own. So a peer greets all others,
    and begins a run only if none has started and its name is the least of those that want to. Of
    two such peers, at least one hears of the other: in its reply or by its greeting.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._wants_to_start = False
        self._is_first = False
        self._rivals: set[str] = set()  # who wants to start too, as heard in this round

    def hear_greeting(self, sender: str) -> tuple[bool, bool]:
        """Whether this peer wants to start, and whether it has begun the run."""
        with self._lock:
            self._rivals.add(sender)
            return self._wants_to_start, self._is_first

    def fetch(
        self, calls: Calls, description: Description, request: _calls.Fetch, seconds: float
    ) -> tuple[str, Weights] | None:
        """A living peer and its weights; None for the peer that begins the run.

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
        self, calls: Calls, description: Description, request: _calls.Fetch, seconds: float
    ) -> tuple[str, Weights] | None:
        end = time.monotonic() + _UNREACHABLE_SECONDS
        failed = collections.Counter[str]()  # tries by peer; its weights may not be finite
        while True:
            with self._lock:
                self._rivals.clear()
            others = calls.post.find_peers()
            standings = _greet(calls, others, failed)
            started = [peer for peer, standing in standings.items() if standing.description]
            if started:
                donor = min(reversed(started), key=failed.__getitem__)
                _check(description, standings[donor].description or {}, donor)
                if (weights := _try_to_fetch(calls, donor, request, seconds)) is not None:
                    return donor, weights
                failed[donor] += 1
            elif len(standings) == len(others) and self._begins(calls.name, standings):
                return None
            if time.monotonic() > end:
                raise ConnectionError(
                    f"no weights came from the peers {', '.join(others)}; peers must reach each "
                    "other on all ports. Stop those that hang, or give this run another name."
                )
            time.sleep(_ROUND_SECONDS)

    def _begins(self, name: str, standings: dict[str, Standing]) -> bool:
        with self._lock:
            self._rivals |= {
                peer for peer, standing in standings.items() if standing.wants_to_start
            }
            self._is_first = all(name < rival for rival in self._rivals)
            return self._is_first


def _greet(calls: Calls, others: list[str], failed: Container[str]) -> dict[str, Standing]:
    """The standings of the others, up to the nearest that trains and has not `failed` to send."""
    standings = {}
    for peer, standing in calls.ask_all(others, _calls.Greeting(), _GREETING_SECONDS):
        standings[peer] = standing
        if standing.updates and peer not in failed:
            break
    return standings


def _check(mine: Description, theirs: Description, peer: str) -> None:
    if found := _layout.differences(mine, theirs, f"at {peer}"):
        raise ValueError(
            f"peers of a run must have the same weights and settings, but {found}; start the same "
            "script everywhere, or give this run another name."
        )


def _try_to_fetch(
    calls: Calls, donor: str, request: _calls.Fetch, seconds: float
) -> Weights | None:
    try:
        weights = calls.ask(donor, request, seconds)
    except OSError:
        return None
    return weights if is_usable(weights) else None


def is_usable(weights: Weights | None) -> bool:
    """Whether a peer has sent weights, and all are finite."""
    return weights is not None and all(np.isfinite(x).all() for x in weights.params)
