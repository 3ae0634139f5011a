"""When a peer makes its offers, and how each counts once though messages are lost or doubled.

How often a peer exchanges follows from the link: it makes its next offer when the last one has been
answered, or is overdue. An answer that is lost is asked for again, as long as its peer may return,
so that the sum of all weights is restored.
"""

import concurrent.futures
import contextlib
import itertools
import math
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from ..exchange import Deadline
from .calls import Answer, Calls, Declined, Exchange, Receipt, Reply, patience
from .member import Member

_MOST_OPEN = 2  # offers
_CODING_SHARE = 0.1  # of a peer's time, at most, that coding may take from its gradients
_RETRY_SECONDS = 2.0
_MEMORY_SECONDS = 300.0  # for which both peers of an exchange try to complete it
_RECEIPT_BYTES = 2**22  # of weights, from which a kept reply is worth a message that frees it
_LOST = Declined("its messages to or from other peers are being lost")
_CROSSED = Declined("its averaging requests collide with simultaneous requests from other peers")


class _Kept(NamedTuple):
    """The reply to the last offer of another peer."""

    number: int
    reply: Reply
    end: float  # of the time for which it is kept


class Exchanges:
    """The offers of a `Member`, and its replies to those of others."""

    def __init__(self, calls: Calls, member: Member):
        self._calls, self._member = calls, member
        self._generator = np.random.default_rng()
        self._numbers = itertools.count()
        self._interval, self._last_offer = 0.0, -math.inf
        self._failure: Exception | None = None
        # All coding is done by one thread, since malloc keeps the most memory that each has needed.
        self._coder = concurrent.futures.ThreadPoolExecutor(1, "gossamer coder")

        self._lock = threading.Condition()  # guards what follows
        self._deadline = Deadline(factor=5.0, floor=1.0)
        self._open: dict[str, float] = {}  # since when an offer waits for its answer, by peer
        self._lost: set[str] = set()  # peers that are asked again for an answer
        self._unsettled: dict[str, int] = {}  # the number of the offer under way, by peer
        self._settled: dict[str, int] = {}  # that of the last one whose half was applied
        self._is_closed = False

        self._replying = threading.Lock()
        self._kept: dict[str, _Kept] = {}
        self._answered: dict[str, int] = {}  # the number of each peer's last offer that got a half

    def raise_failure(self) -> None:
        """Raises, in the user's loop, what has ended an exchange."""
        if self._failure is not None:
            raise self._failure

    def offer_if_due(self, peers: list[str]) -> None:
        """Begins an exchange with one of `peers`, if one is due; it waits for nothing."""
        coded_bytes = self._member.num_bytes / 7  # 4.5 of 32 bits: the codes and the probes
        self._member.watchdog.look(bool(peers), self._interval + patience(2 * coded_bytes))
        if partner := self._choose(peers):
            threading.Thread(target=self._exchange, args=(partner,), daemon=True).start()

    def reply(self, sender: str, request: Exchange) -> Reply:
        """Answers an offer. One that comes twice gets its first reply again."""
        with self._replying:
            now = time.monotonic()
            self._kept = {name: x for name, x in self._kept.items() if now < x.end}
            kept = self._kept.get(sender)
            if kept is not None and request.number <= kept.number:
                return kept.reply if request.number == kept.number else _LOST
            if request.offer is None:  # is noted too, so that the offer is void if it still comes
                reply = _LOST
            elif self._crosses(sender, request):
                reply = _CROSSED
            else:
                reply = self._code(self._member.answer, request.offer)[0]
                if isinstance(reply, Answer):
                    self._answered[sender] = request.number
            self._kept[sender] = _Kept(request.number, reply, now + _MEMORY_SECONDS)
            return reply

    def take_receipt(self, sender: str, receipt: Receipt) -> None:
        """Frees a reply that has arrived."""
        with self._replying:
            if (kept := self._kept.get(sender)) and kept.number == receipt.number:
                self._kept[sender] = kept._replace(reply=_LOST)

    def close(self) -> None:
        """Waits for answers until they are overdue, and asks for no lost ones any more."""
        with self._lock:
            self._is_closed = True
            self._lock.notify_all()
            self._lock.wait_for(lambda: not self._open, self._deadline.seconds)

    def _crosses(self, sender: str, request: Exchange) -> bool:
        """Returns whether an offer must give way to one that this peer made to its sender.

        Answers to both would count one difference twice, and carry the weights past their mean.
        """
        with self._lock:
            if request.last_answered < self._settled.get(sender, -1):
                return True  # This peer's weights have a half that the offered ones lack.
            if request.last_answered == self._unsettled.get(sender):
                return True  # The offered weights have a half that is still on its way here.
            # Of two offers without an answer, that of the lesser name counts.
            return sender in self._open and self._calls.name < sender

    def _choose(self, peers: list[str]) -> str | None:
        """Returns a random peer for an offer, if one is due."""
        now = time.monotonic()
        if not peers or now - self._last_offer < self._interval:
            return None
        with self._lock:
            ages = [now - since for since in self._open.values()]
            # An offer that has hung does not hold back the next ones.
            ages = [age for age in ages if age < patience(self._member.num_bytes)]
            # An overdue offer allows a second one, but no third: the halves of three would together
            # overshoot.
            if len(ages) >= _MOST_OPEN or (ages and min(ages) < self._deadline.seconds):
                return None
            free = [peer for peer in peers if peer not in self._open and peer not in self._lost]
            if not free:
                return None
            partner = free[self._generator.integers(len(free))]
            self._open[partner] = self._last_offer = now
            return partner

    def _exchange(self, partner: str) -> None:
        """Makes an offer and settles its half, in a thread of its own."""
        try:
            self._offer_and_settle(partner)
        except Exception as failure:  # The user's loop raises it.
            self._failure = failure
        finally:
            with self._lock:
                self._open.pop(partner, None)
                self._unsettled.pop(partner, None)
                self._lost.discard(partner)
                self._lock.notify_all()

    def _offer_and_settle(self, partner: str) -> None:
        start = time.monotonic()
        with self._replying:  # so that no answer comes between the weights and this number
            made, offering_seconds = self._code(self._member.offer)
            last_answered = self._answered.get(partner, -1)
        if made is None:
            return
        # The inquiry is the exchange without its offer, by which a lost reply is asked for.
        inquiry = Exchange(self._member.digest, next(self._numbers), None, last_answered)
        settle = made[1]
        with self._lock:
            self._unsettled[partner] = inquiry.number
        sent = self._calls.send(partner, inquiry._replace(offer=made[0]))
        del made  # The offer is not kept while it travels.
        try:
            reply = self._calls.receive(sent)
        except OSError:
            reply = self._ask_again(partner, inquiry)
        else:
            with self._lock:
                self._deadline.observe(time.monotonic() - start)
        del sent
        if isinstance(reply, Declined) and reply == _CROSSED:
            # Its coding took time too, which counts even if all offers of this peer give way.
            self._interval = max(self._interval, 2 * offering_seconds / _CODING_SHARE)
            return
        if self._member.num_bytes > _RECEIPT_BYTES:
            self._calls.send(partner, Receipt(inquiry.number))
        _, settling_seconds = self._code(settle, reply)
        if isinstance(reply, Answer):
            with self._lock:
                self._settled[partner] = inquiry.number
        # As much again goes into answers to the offers of others.
        self._interval = 2 * (offering_seconds + settling_seconds) / _CODING_SHARE

    def _code(self, function: Callable[..., Any], *arguments: Any) -> tuple[Any, float]:
        """Runs a function in the coder's thread; returns its result and its processor seconds."""

        def run() -> tuple[Any, float]:
            begin = time.thread_time()
            return function(*arguments), time.thread_time() - begin

        return self._coder.submit(run).result()

    def _ask_again(self, partner: str, inquiry: Exchange) -> Reply:
        """Asks for the half that a peer may have applied without getting its answer through."""
        with self._lock:
            del self._open[partner]
            self._lost.add(partner)
            self._lock.notify_all()
        end = time.monotonic() + _MEMORY_SECONDS
        while time.monotonic() < end:
            if partner in self._calls.transport.peers:
                with contextlib.suppress(OSError):
                    return self._calls.ask(partner, inquiry)
            with self._lock:
                if self._lock.wait_for(lambda: self._is_closed, _RETRY_SECONDS):
                    break
        return _LOST
