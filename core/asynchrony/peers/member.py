"""One peer's part in the meetings with others: it offers, answers, settles, or starts again.

`exchange` defines the arithmetic. Each meeting begins with a judgment of the two standings, and
a peer that loses it fetches the winner's weights, which its next update returns with their count.
"""

import collections
import threading
from collections.abc import Callable, Sequence

import jax
import numpy as np

from . import halves, lattice, standing, transfers
from .calls import Answer, Calls, Declined, Fetch, Offer, Reply, Weights, patience
from .halves import Part
from .shared_weights import SharedWeights, wide
from .standing import Refusal, Standing
from .status import Watchdog, say
from .summary import estimate_distances, summarize
from .version_vector import Counter

Place = Callable[[Sequence[np.ndarray]], list[jax.Array]]  # puts weights where the loop has them
_BUSY = Declined("the other peers are busy replacing their weights")
_ROUNDING = 1e-5  # a distance, as a share of the weights, below which nothing needs to move


class Member:
    """The weights of a peer that has started. `update` is for the loop, the rest for any thread.

    Args:
        calls: of the peer.
        counter: of its updates.
        arrays: to start from.
        donor: whose weights these are; None if they are the peer's own.
        digest: of their description, which other peers must share.
        bits: for each weight in a message, 4 or 32.

    Attributes:
        tally: of exchanges that were "completed", "refused" or "failed", and of "restarts".
        distance: see `Status`.
    """

    def __init__(
        self,
        calls: Calls,
        counter: Counter,
        arrays: Sequence[jax.Array],
        donor: Standing | None,
        *,
        digest: str,
        bits: int,
    ):
        self._calls, self._counter, self.digest, self._bits = calls, counter, digest, bits
        self._shapes = [x.shape for x in arrays]
        self.num_bytes = sum(x.size * wide(x.dtype).itemsize for x in arrays)
        self.tally, self.watchdog = collections.Counter[str](), Watchdog()
        self.distance: float | None = None
        self._generator = np.random.default_rng()
        # By large array that differed in the last exchange: the spreads of its blocks.
        self._spreads: dict[int, np.ndarray] = {}

        self._meeting = threading.RLock()  # one at a time, which bounds their memory too
        self._fetching: threading.Thread | None = None  # a winner's weights
        self._fetched: Weights | None = None  # until the next update
        self._shared = SharedWeights(arrays)
        if donor is None:
            self._running_spread = standing.first_spread(summarize(self._shared.read() or []))
        else:
            self._adopt(donor)

    def update(self, arrays: Sequence[jax.Array], place: Place) -> list[jax.Array]:
        """Counts an update, and returns its weights with what meetings have brought."""
        if (fetched := self._fetched) is None:
            self._counter.count_update()
            return self._shared.update(arrays)
        with self._meeting:
            arrays = place(fetched.params)
            # The step's own weights are dropped, with the changes that waited for them.
            self._shared = SharedWeights(arrays, loop_donates=self._shared.loop_donates)
            self._adopt(fetched.standing)
            self._fetched = None
        return arrays

    def weights(self) -> Weights | Declined:
        """Returns the weights as of now."""
        with self._meeting:
            version, updates = self._counter.version, self._counter.updates
            if self._is_restarting() or (arrays := self._shared.read()) is None:
                return _BUSY
            own = Standing(
                self._calls.name, version, updates, summarize(arrays), self._running_spread
            )
            return Weights(own, arrays)

    def last_word(self) -> Weights | Declined:
        """Returns the weights; a peer that is starting again first waits for its new ones."""
        if (fetching := self._fetching) is not None:
            fetching.join()
        if self._fetched is None:
            return self.weights()
        self._counter.adopt(self._fetched.standing.version)
        return self._fetched

    def offer(self) -> tuple[Offer, Callable[[Reply], None]] | None:
        """Returns an offer, and what takes the reply to it; None if there are no weights to offer.

        Raises:
            FloatingPointError: if the weights are not finite.
        """
        with self._meeting:
            if isinstance(own := self.weights(), Declined):
                return None
            standing.check_finite(own.standing)
            signs, parts = lattice.draw_signs(self._generator), {}
            for index, array in enumerate(own.params):
                # A large array is offered only once an answer has said how far it differs.
                if array.size <= halves.SMALL or index in self._spreads:
                    spreads = self._spreads.get(index) if self._bits == 4 else None
                    parts[index] = halves.offer(array, spreads, signs)
            offered, num_restarts = own.standing, self.tally["restarts"]

        def settle(reply: Reply) -> None:
            with self._meeting:
                if self.tally["restarts"] == num_restarts:  # or it is about weights that are gone
                    self._settle(offered, signs, reply)

        return Offer(offered, signs, parts), settle

    def answer(self, offer: Offer) -> Reply:
        """Moves half the way to the weights of an offer, if the two peers may average."""
        with self._meeting:
            if isinstance(weights := self.weights(), Declined):
                return weights
            own, theirs = weights.standing, offer.standing
            if refusal := standing.judge(own, theirs):
                self._take_refusal(refusal)
                return refusal
            distances = estimate_distances(own.summary, theirs.summary)  # [arrays]; 0 if equal
            parts = {
                index: halves.answer(weights.params[index], part, offer.signs)
                for index, part in offer.parts.items()
                if distances[index] > 0
            }
            del weights  # a copy less, while the halves are decoded
            # An array that has one sign on both peers, as a variance does, must keep it.
            signs = np.where(own.summary.signs == theirs.summary.signs, own.summary.signs, 0)
            answer = Answer(own.version, distances, signs, parts)
            self._complete(own, answer._replace(version=theirs.version), offer.signs, subtract=True)
            return answer

    def visit(self, theirs: Standing) -> Standing | Declined:
        """Counts the updates of a peer that this one could average with, or else judges them."""
        with self._meeting:
            if isinstance(own := self.weights(), Declined):
                return own
            self.compare(own.standing, theirs)
            return own.standing

    def compare(self, own: Standing, theirs: Standing) -> None:
        """Counts another peer's updates if the two may average, and else takes the refusal."""
        with self._meeting:
            if refusal := standing.judge(own, theirs):
                self._take_refusal(refusal)
            else:
                self._counter.hear(theirs.version)

    def _settle(self, offered: Standing, signs: np.ndarray, reply: Reply) -> None:
        if isinstance(reply, Declined):
            self.tally["failed"] += 1
            self.watchdog.note_failure(reply.reason)
        elif isinstance(reply, Refusal):
            self._take_refusal(reply)
        else:
            self._complete(offered, reply, signs, subtract=False)
            self._expect_spreads(reply.distances, reply.parts)

    def _complete(self, own: Standing, answer: Answer, signs: np.ndarray, subtract: bool) -> None:
        """Applies the half of an exchange; `answer` has the other peer's version."""
        has_moved = False
        for index, part in answer.parts.items():
            change = halves.decode(part, signs).reshape(self._shapes[index])
            if change.any():
                has_moved = True
                # One peer adds what the other subtracts, so the sum of their weights stays.
                change *= -1 if subtract else 1
                self._shared.add(index, change, int(answer.signs[index]))
        self._counter.hear(answer.version)
        self._running_spread = standing.after_exchange(self._running_spread, own, answer.distances)
        self.tally["completed"] += 1
        self.distance = standing.relative_distance(answer.distances, own.summary)
        if has_moved or self.distance < _ROUNDING:
            self.watchdog.note_success()
        else:
            self.watchdog.note_failure(
                "its exchanges with other peers complete without changing any weights"
            )

    def _expect_spreads(self, distances: np.ndarray, parts: dict[int, Part]) -> None:
        """Prepares the next offer, without large arrays that were equal, as frozen ones are."""
        for index, (shape, distance) in enumerate(zip(self._shapes, distances, strict=True)):
            size = int(np.prod(shape))
            if distance == 0 or size <= halves.SMALL:
                self._spreads.pop(index, None)
            elif index in parts and index in self._spreads:
                self._spreads[index] = halves.next_spreads(self._spreads[index], parts[index])
            else:
                self._spreads[index] = halves.expect(size, distance)

    def _take_refusal(self, refusal: Refusal) -> None:
        """Tells the user; if this peer is the loser, it begins to fetch the winner's weights."""
        self.tally["refused"] += 1
        self.watchdog.note_failure(f"the weights of {refusal.loser} {refusal.reason}")
        if refusal.were_apart:
            self._running_spread = standing.widen(self._running_spread)
        if refusal.loser != self._calls.name:
            say(
                f"this peer skipped an averaging step: it refused the weights of {refusal.loser}, "
                f"which {refusal.reason}."
            )
        elif refusal.reason != standing.NOT_FINITE and not self._is_restarting():
            say(
                f"this peer is discarding its weights, which {refusal.reason}; it takes those of "
                f"peer {refusal.winner} instead."
            )
            self._fetching = threading.Thread(target=self._fetch, args=(refusal,), daemon=True)
            self._fetching.start()

    def _fetch(self, refusal: Refusal) -> None:
        """Fetches a winner's weights. If that fails, the next meeting is refused again."""
        try:
            seconds = patience(self.num_bytes)
            theirs = transfers.fetch(self._calls, refusal.winner, Fetch(self.digest), seconds)
            if theirs is not None and standing.may_be_taken(theirs.standing, refusal):
                self.tally["restarts"] += 1
                self._fetched = theirs
        finally:
            self._fetching = None

    def _is_restarting(self) -> bool:
        return self._fetching is not None or self._fetched is not None

    def _adopt(self, donor: Standing) -> None:
        self._counter.adopt(donor.version)
        self._running_spread = standing.inherit(donor, self._counter.updates)
