"""What peers ask of each other. Every message also carries the counts of updates.

Each peer counts its own updates, and keeps the highest count that it has heard of every other one,
living or dead. Their sum is the progress of the run. No message that is lost, late or doubled can
make it too high, and the next one makes up for it.
"""

import concurrent.futures
import pickle
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ._layout import Description
from ._post import Post, Serve
from .exchange import Offer

_EARLIER = ""  # stands for all peers of the run before it was resumed
# A transfer is given up after this time, and that of its bytes on a link of 1 Mbit/s.
_PATIENCE_SECONDS, _LEAST_BYTES_PER_SECOND = 30.0, 125_000


class Greeting(NamedTuple):
    """From a peer that wants to start; the reply is a `Standing`."""


class Standing(NamedTuple):
    """How far a peer is."""

    wants_to_start: bool
    description: Description | None  # of its weights, once it has started
    updates: int  # its own


class Exchange(NamedTuple):
    """An offer; the reply is a `_lattice.CodedHalf`, or None for a refusal."""

    offer: Offer
    digest: str  # of the sender's description


class Fetch(NamedTuple):
    """Asks for a peer's weights; the reply is `Weights`, or None before it has started."""

    digest: str
    with_opt_state: bool = False


class Weights(NamedTuple):
    """A peer's arrays, unrounded."""

    params: list[Any]
    opt_state: tuple[list[Any], Description] | None = None


class Farewell(NamedTuple):
    """From a peer that will make no more updates; there is no reply."""


class Calls:
    """A peer's requests and replies.

    Args:
        name: this peer's.
        progress: updates before the run was resumed.
        open_post: given what serves messages, opens the post.
        reply: ``reply(sender, request)``, which is called in a thread of its own.
    """

    def __init__(
        self,
        name: str,
        progress: int,
        open_post: Callable[[Serve], Post],
        reply: Callable[[str, Any], Any],
    ):
        self.name, self._reply = name, reply
        self._counts = {_EARLIER: progress, name: 0}
        self._counting = threading.Lock()
        self.post = open_post(self._serve)

    @property
    def progress(self) -> int:
        """The updates of all peers that this one has heard of."""
        with self._counting:
            return sum(self._counts.values())

    @property
    def updates(self) -> int:
        """The updates of this peer."""
        return self._counts[self.name]

    def count_update(self) -> None:
        """Counts an update of this peer."""
        with self._counting:
            self._counts[self.name] += 1

    def ask(self, peer: str, request: Any, seconds: float | None = None) -> Any:
        """The reply of a peer; raises an OSError if it is lost, or later than `seconds`."""
        return self._open(self.post.send(peer, self._seal(request)).result(seconds))[1]

    def ask_all(
        self, peers: Sequence[str], request: Any, seconds: float
    ) -> Iterator[tuple[str, Any]]:
        """Peers and their replies as they come, without those that are lost or too late."""
        message = self._seal(request)
        replies = concurrent.futures.as_completed(
            [self.post.send(peer, message) for peer in peers], seconds
        )
        try:
            for reply in replies:
                if reply.exception() is None:
                    yield self._open(reply.result())
        except TimeoutError:
            return

    def _serve(self, message: bytes) -> bytes:
        return self._seal(self._reply(*self._open(message)))

    def _seal(self, content: Any) -> bytes:
        with self._counting:
            counts = dict(self._counts)
        return pickle.dumps((self.name, counts, content))

    def _open(self, message: bytes) -> tuple[str, Any]:
        """Sender and content. Peers trust each other: Ray would run their code in any case."""
        sender, counts, content = pickle.loads(message)
        self._hear(counts)
        return sender, content

    def _hear(self, counts: Mapping[str, int]) -> None:
        with self._counting:
            for name, count in counts.items():
                self._counts[name] = max(self._counts.get(name, 0), count)


def patience(num_bytes: int) -> float:
    """Seconds after which a transfer counts as hung."""
    return _PATIENCE_SECONDS + num_bytes / _LEAST_BYTES_PER_SECOND
