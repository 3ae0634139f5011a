"""One thread runs the engine for all requests, and fills its batches from them by turns.

This is round-robin scheduling: each waiting request gives one piece, until the batch is full. So a
short recording waits for a turn of each other request, not for their ends. A batch never waits to
fill up; what arrives while the engine is busy goes into the next one.
"""

import collections
import dataclasses
import threading
from collections.abc import Sequence
from concurrent import futures

from ..pipeline.engine import Engine, Piece, Result
from . import notices
from .errors import ClientGoneError


@dataclasses.dataclass(eq=False)
class _Call:
    """Pieces of one request, whose thread waits for all their results."""

    pieces: Sequence[Piece]
    num_taken: int = 0  # pieces that have been put into a batch
    results: list[Result] = dataclasses.field(default_factory=list)
    warnings: list[str] = dataclasses.field(default_factory=list)  # of the engine, about them
    done: futures.Future[list[Result]] = dataclasses.field(default_factory=futures.Future)


class Batcher:
    """Lends an engine, which need not be thread-safe, to many threads; `close` ends it."""

    def __init__(self, engine: Engine):
        self._engine = engine
        self._changed = threading.Condition()  # guards the next two
        self._turns: collections.deque[_Call] = collections.deque()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="engine", daemon=True)
        self._thread.start()

    @property
    def num_waiting(self) -> int:
        """Number of requests with pieces that are in no batch yet."""
        with self._changed:
            return len(self._turns)

    def transcribe(self, pieces: Sequence[Piece], gone: futures.Future[None]) -> list[Result]:
        """Waits for the best result of each piece; the engine gets them in their order.

        What the engine warns of in these pieces is told to `notices`, in the calling thread.

        Args:
            pieces: of one request, at least one.
            gone: is done once nobody wants the results.

        Raises:
            ClientGoneError: as soon as `gone` is done. Pieces that still wait are dropped.
        """
        if gone.done():
            raise ClientGoneError
        call = _Call(pieces)
        with self._changed:
            self._turns.append(call)
            self._changed.notify()
        either: list[futures.Future] = [call.done, gone]
        futures.wait(either, return_when=futures.FIRST_COMPLETED)
        if not call.done.done():
            self._withdraw(call)
            raise ClientGoneError
        for message in call.warnings:
            notices.tell(message)
        return call.done.result()

    def close(self) -> None:
        """Decodes the pieces that wait, and ends the thread."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        self._thread.join()

    def _run(self) -> None:
        while batch := self._take_batch():
            self._decode(batch)

    def _take_batch(self) -> list[tuple[_Call, Piece]]:
        """Waits for pieces, and takes one of each call by turns; empty after `close`."""
        batch = []
        with self._changed:
            self._changed.wait_for(lambda: self._turns or self._is_closed)
            while self._turns and len(batch) < self._engine.batch_size:
                call = self._turns.popleft()
                batch.append((call, call.pieces[call.num_taken]))
                call.num_taken += 1
                if call.num_taken < len(call.pieces):
                    self._turns.append(call)
        return batch

    def _decode(self, batch: list[tuple[_Call, Piece]]) -> None:
        """Hands each call its results, and the error or the warnings that its own pieces cause."""
        calls = list(dict.fromkeys(call for call, _ in batch))
        pieces = [piece for _, piece in batch]
        contexts_before = [dataclasses.replace(piece.context) for piece in pieces]
        answered, failure = [], None
        with notices.collect() as warnings:
            try:
                answered = list(zip(batch, self._engine.transcribe(pieces, 1), strict=True))
            except Exception as error:
                failure = error

        if len(calls) > 1 and (failure is not None or warnings):
            # Any of them may be the cause, so each is decoded again alone, from where it stood.
            for piece, context in zip(pieces, contexts_before, strict=True):
                vars(piece.context).update(vars(context))
            for suspect in calls:
                self._decode([(call, piece) for call, piece in batch if call is suspect])
            return
        # From here on, a failure or a warning belongs to the batch's only call.
        if failure is not None:
            self._withdraw(calls[0])
            calls[0].done.set_exception(failure)
            return
        calls[0].warnings += warnings
        for (call, _), result in answered:
            call.results.append(result)
            if len(call.results) == len(call.pieces):
                call.done.set_result(call.results)

    def _withdraw(self, call: _Call) -> None:
        """Drops the pieces of a call that are in no batch yet."""
        with self._changed:
            if call in self._turns:
                self._turns.remove(call)
