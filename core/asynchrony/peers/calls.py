"""What peers ask of each other."""

import concurrent.futures
import pickle
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from .halves import Part
from .layout import Description
from .standing import Refusal, Standing
from .transport import STATUS, Serve, Transport
from .version_vector import VersionVector

# A transfer is given up after this time, and that of its bytes on a link of 1 Mbit/s.
_PATIENCE_SECONDS, _LEAST_BYTES_PER_SECOND = 30.0, 125_000


class Greeting(NamedTuple):
    """From a peer that wants to start; the reply is a `Presence`."""

    progress: int  # of its own weights


class Presence(NamedTuple):
    """How far a peer is."""

    wants_to_start: bool
    description: Description | None  # of its weights, once it has started
    progress: int
    updates: int  # its own


class Offer(NamedTuple):
    """Weights to average with."""

    standing: Standing
    signs: np.ndarray  # of the rotations
    parts: dict[int, Part]  # by array; without large ones that were equal in the last exchange


class Answer(NamedTuple):
    """Half of the difference to an `Offer`."""

    version: VersionVector
    distances: np.ndarray  # [arrays]
    signs: np.ndarray  # [arrays] of `Summary.signs`, where both peers have the same
    parts: dict[int, Part]


class Declined(NamedTuple):
    """The reply of a peer that cannot use its weights for this request."""

    reason: str  # as a warning tells it to the user of the other peer


Reply = Answer | Refusal | Declined  # to an offer


class Exchange(NamedTuple):
    """Makes an offer, whose number keeps it from counting twice; see `Reply`."""

    digest: str  # of the sender's description
    number: int
    offer: Offer | None  # None asks only for a reply that was lost
    last_answered: int = -1  # the number of the receiver's last offer that moved these weights


class Receipt(NamedTuple):
    """Tells a peer that it need not keep its reply; there is none to this."""

    number: int


class Visit(NamedTuple):
    """Compares standings without an exchange; the reply is the other `Standing`, or `Declined`."""

    digest: str
    standing: Standing


class Fetch(NamedTuple):
    """Asks for a peer's weights; the reply is `Weights` with the first arrays, or `Declined`."""

    digest: str
    with_opt_state: bool = False


class FetchMore(NamedTuple):
    """Asks for further arrays after a `Fetch`; the reply is a list of some, or `Declined`."""

    first: int  # the index of the first that is missing


class Weights(NamedTuple):
    """A peer's arrays, unrounded."""

    standing: Standing
    params: list[np.ndarray]
    opt_state: tuple[list[Any], Description] | None = None


class Farewell(NamedTuple):
    """From a peer that will make no more updates; there is no reply."""

    visit: Visit | None  # by which its last updates count


class Calls:
    """A peer's requests and replies.

    Args:
        name: this peer's.
        open_transport: given what serves messages, opens the transport.
        reply: ``reply(sender, request)``, which is called in a thread of its own.
        describe: gives a line of status for the head.
    """

    def __init__(
        self,
        name: str,
        open_transport: Callable[[Serve], Transport],
        reply: Callable[[str, Any], Any],
        describe: Callable[[], str],
    ):
        self.name, self._reply, self._describe = name, reply, describe
        self.bytes_sent = self.bytes_received = 0
        self._counting = threading.Lock()
        self.transport = open_transport(self._serve)

    def send(self, peer: str, request: Any) -> concurrent.futures.Future:
        """Sends a request; `receive` takes the result."""
        return self.transport.send(peer, self._seal(request))

    def receive(self, sent: concurrent.futures.Future, seconds: float | None = None) -> Any:
        """Returns the reply of a peer; raises an OSError if it is lost, or later than `seconds`."""
        return self._open(sent.result(seconds))[1]

    def ask(self, peer: str, request: Any, seconds: float | None = None) -> Any:
        """Sends a request, and waits for its reply as `receive` does."""
        return self.receive(self.send(peer, request), seconds)

    def ask_all(
        self, peers: Sequence[str], request: Any, seconds: float
    ) -> Iterator[tuple[str, Any]]:
        """Yields peers and their replies as they come, without those that are lost or too late."""
        replies = concurrent.futures.as_completed([self.send(x, request) for x in peers], seconds)
        try:
            for reply in replies:
                if reply.exception() is None:
                    yield self._open(reply.result())
        except TimeoutError:
            return

    def _serve(self, message: bytes) -> bytes:
        if message == STATUS:
            return self._describe().encode()
        return self._seal(self._reply(*self._open(message)))

    def _seal(self, content: Any) -> bytes:
        # This protocol writes an array without a copy of its own.
        message = pickle.dumps((self.name, content), protocol=5)
        with self._counting:
            self.bytes_sent += len(message)
        return message

    def _open(self, message: bytes) -> tuple[str, Any]:
        """Unpickles sender and content. Peers trust each other: Ray would run their code anyway."""
        with self._counting:
            self.bytes_received += len(message)
        return pickle.loads(message)


def patience(num_bytes: float) -> float:
    """Returns the seconds after which a transfer counts as hung."""
    return _PATIENCE_SECONDS + num_bytes / _LEAST_BYTES_PER_SECOND
