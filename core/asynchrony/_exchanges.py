"""The exchanges of a peer, which run beside its gradients.

A peer is a `exchange.Member` without a log. Its shared copy of the weights takes each update of
the user's loop, and meanwhile the halves that come and go. `mix` returns that copy.

How often a peer exchanges follows from the link: it makes its next offer when the last one has been
answered. An offer that is overdue allows a second one to another peer, but no third, since the
halves of three would together overshoot. An answer that is lost is asked for again, as long as its
peer may return, so that the sum of all weights is restored.
"""

import functools
import math
import threading
import time
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from . import _calls, _lattice, exchange
from ._lattice import CodedHalf, Leaves
from .exchange import Deadline, Member, Offer

_MOST_OPEN = 2  # offers
_CODING_SHARE = 0.1  # of a peer's time, at most, that coding may take from its gradients
_RETRY_SECONDS = 2.0
_MEMORY_SECONDS = 300.0  # for which both peers of an exchange try to complete it


class Exchanges:
    """A peer's shared weights, its offers, and its answers.

    Args:
        calls: of the peer.
        weights: to start from.
        digest: of their description, which other peers must share.
        bits: for each weight in a message, 4 or 32.
    """

    def __init__(self, calls: _calls.Calls, weights: list[Any], digest: str, bits: int):
        self._calls, self.digest, self._bits = calls, digest, bits
        self._dtypes = tuple(jnp.result_type(x) for x in weights)
        start = _copy_as(weights, tuple(jnp.promote_types(x, jnp.float32) for x in self._dtypes))
        self._member = Member(
            calls.name,
            0,
            start,
            start,
            _take_update,
            lambda *entry, **event: None,
            respond=functools.partial(_lattice.answer, bits=bits),
        )
        self.num_bytes = sum(x.nbytes for x in start)
        self._generator = np.random.default_rng()
        self._spreads = _lattice.first_spreads(start, bits)
        self._deadline = Deadline(factor=5.0, floor=1.0)
        self._interval = self._rehearse(start) / _CODING_SHARE
        self._last_offer = -math.inf

        self._lock = threading.Condition()  # guards the deadline and what follows
        self._open: dict[str, float] = {}  # since when an offer waits for its answer, by peer
        self._lost: set[str] = set()  # peers that are asked again for an answer
        self._answered: dict[str, float] = {}  # when, by peer
        self._is_closed = False
        self._failure: Exception | None = None

    def mix(self, weights: list[Any], peers: list[str]) -> Leaves:
        """Takes an update, and may offer the result to one of `peers`; it waits for nothing."""
        if self._failure is not None:
            raise self._failure
        partner = self._choose(peers)
        self._member.advance(weights, offers=partner is not None)
        if partner is not None:
            arguments = partner, self._member.offer(), self._draw_signs()
            threading.Thread(target=self._exchange, args=arguments, daemon=True).start()
        return self.narrow(self._member.snapshot)

    def weights(self) -> Leaves:
        """The shared weights as of now, in float32 or better."""
        return self._member.state()[0]

    def narrow(self, weights: list[Any]) -> Leaves:
        """A copy in the user's dtypes, which the user's step may donate."""
        return _copy_as(weights, self._dtypes)

    def answer(self, offer: Offer) -> CodedHalf | None:
        """The half for the offer of another peer."""
        half, _ = self._member.answer(offer)
        now = time.monotonic()
        with self._lock:
            self._answered[str(offer.learner)] = now
            for peer in [x for x, then in self._answered.items() if now - then > _MEMORY_SECONDS]:
                del self._answered[peer]
                self._member.forget(peer)
        return jax.device_get(half)

    def close(self) -> None:
        """Waits for answers until they are overdue, and asks for no lost ones any more."""
        with self._lock:
            self._is_closed = True
            self._lock.notify_all()
            self._lock.wait_for(lambda: not self._open, self._deadline.seconds)

    def _choose(self, peers: list[str]) -> str | None:
        """A random peer for an offer, if one is due."""
        now = time.monotonic()
        if now - self._last_offer < self._interval:
            return None
        with self._lock:
            ages = [now - since for since in self._open.values()]
            ages = [age for age in ages if age < _calls.patience(self.num_bytes)]
            if len(ages) >= _MOST_OPEN or any(age < self._deadline.seconds for age in ages):
                return None
            free = [peer for peer in peers if peer not in self._open and peer not in self._lost]
            if not free:
                return None
            partner = free[self._generator.integers(len(free))]
            self._open[partner] = self._last_offer = now
            return partner

    def _exchange(self, partner: str, offer: Offer, signs: np.ndarray) -> None:
        """Makes an offer and settles its half, in a thread of its own."""
        try:
            exchange.check_finite(offer.weights)
            coded = _lattice.encode(offer.weights, self._spreads, signs, bits=self._bits)
            half = self._ask(partner, offer._replace(weights=jax.device_get(coded)))
            if half is not None:
                self._member.settle(_lattice.decode(half, self.weights(), signs, bits=self._bits))
                self._spreads = _lattice.next_spreads(self._spreads, half)
        except Exception as failure:  # The user's loop raises it.
            self._failure = failure
        finally:
            with self._lock:
                self._open.pop(partner, None)
                self._lost.discard(partner)
                self._lock.notify_all()

    def _ask(self, partner: str, offer: Offer) -> CodedHalf | None:
        start = time.monotonic()
        try:
            half = self._calls.ask(partner, _calls.Exchange(offer, self.digest))
        except OSError:
            return self._ask_again(partner, offer._replace(weights=None))
        with self._lock:
            self._deadline.observe(time.monotonic() - start)
        return half

    def _ask_again(self, partner: str, inquiry: Offer) -> CodedHalf | None:
        """The half that a peer may have taken from its weights without getting it through."""
        with self._lock:
            del self._open[partner]
            self._lost.add(partner)
            self._lock.notify_all()
        end = time.monotonic() + _MEMORY_SECONDS
        while time.monotonic() < end:
            if partner in self._calls.post.peers:
                try:
                    return self._calls.ask(partner, _calls.Exchange(inquiry, self.digest))
                except OSError:
                    pass
            with self._lock:
                if self._lock.wait_for(lambda: self._is_closed, _RETRY_SECONDS):
                    break
        return None

    def _draw_signs(self) -> np.ndarray:
        return self._generator.random(_lattice.BLOCK) < 0.5

    def _rehearse(self, weights: Leaves) -> float:
        """Compiles an exchange, so that no update waits for that; returns its seconds."""
        signs, bits, seconds = self._draw_signs(), self._bits, []
        for _ in range(3):
            wall, busy = time.perf_counter(), time.process_time()
            offer = jax.device_get(_lattice.encode(weights, self._spreads, signs, bits=bits))
            half = jax.device_get(_lattice.answer(weights, offer, bits=bits)[1])
            jax.block_until_ready(_lattice.decode(half, weights, signs, bits=bits))
            # Other programs lengthen the one time, and several cores the other.
            seconds.append(min(time.perf_counter() - wall, time.process_time() - busy))
        return min(seconds)


def _take_update(updated: Leaves, read: Leaves, shared: Leaves, _: Any) -> tuple[Leaves, Leaves]:
    """The `update` of a `Member`, whose optimizer's state is the weights that were last read."""
    shared = _add_change(updated, read, shared)
    return shared, shared


@jax.jit
def _add_change(updated: Leaves, read: Leaves, shared: Leaves) -> Leaves:
    """The user's new weights, plus what exchanges have changed since the user read the old ones.

    What a narrow dtype such as bfloat16 has rounded away is added too. A peer that is alone
    gets its weights back exactly.
    """

    def add(new: jax.Array, old: jax.Array, now: jax.Array) -> jax.Array:
        # Without the barrier XLA may skip the rounding.
        as_read = jax.lax.optimization_barrier(old.astype(new.dtype)).astype(now.dtype)
        return new.astype(now.dtype) + (now - as_read)

    return list(map(add, updated, read, shared))


@functools.partial(jax.jit, static_argnums=1)
def _copy_as(weights: list[Any], dtypes: tuple[Any, ...]) -> Leaves:
    return [jnp.array(x, dtype, copy=True) for x, dtype in zip(weights, dtypes, strict=True)]
