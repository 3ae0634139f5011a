"""From the samples of a channel to its transcribed parts, for a recognizer of any family."""

import collections
import dataclasses
import itertools
import queue
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

import numpy as np

from ..audio import pauses, voice_activity
from ..transcript import Transcript, Word, join_words
from . import terminal
from .formats import Part, _SpokenPart

Item = TypeVar("Item")

_PAUSE, _LIVE_PAUSE = 2.0, 0.6  # s without speech that end an utterance: of a file, of a stream
_STALL = 1.0  # s without samples that do so


@dataclasses.dataclass(frozen=True, eq=False)
class Piece:
    """Speech that is short enough for one pass of a recognizer."""

    waveform: np.ndarray  # [samples]
    context: dict[str, Any]  # shared by the pieces of a channel, for the recognizer's own notes


@dataclasses.dataclass(frozen=True)
class Heard:
    """The result for one piece."""

    transcripts: list[Transcript]  # the best first
    words: list[Word]  # of the best
    language: str | None = None

    def after(self, seconds: float) -> "Heard":
        """The same, of a piece that begins so many seconds later."""
        words = [x._replace(start=seconds + x.start, end=seconds + x.end) for x in self.words]
        return Heard([each.after(seconds) for each in self.transcripts], words, self.language)


_NOTHING = Heard([Transcript("", [], 0.0)], [])


@dataclasses.dataclass(frozen=True)
class Engine:
    """A recognizer with its search."""

    sample_rate: int
    max_seconds: float  # of a piece
    transcribe: Callable[[Sequence[Piece]], list[Heard]]
    batch: int = 1  # pieces that it takes at once
    follow: Callable[[], terminal.Follower] | None = None  # starts a stream with partial results
    frame_seconds: float = 0.0  # of such streams


class Pipeline:
    """Transcribes channels; their pieces share batches, also those of different recordings.

    Args:
        engine: the recognizer.
        vad: whether only what a detector takes for speech is transcribed.
    """

    def __init__(self, engine: Engine, *, vad: bool = True):
        self.engine, self._vad = engine, vad
        self._waiting: list[tuple[Piece, list[Heard]]] = []  # each with the place of its result

    def read(
        self,
        blocks: Iterable[np.ndarray],
        channel: int = 1,
        show: Callable[[float], Any] = lambda seconds: None,
    ) -> Iterator[Part]:
        """The parts of a channel of a file, at least one; `show` is told the seconds done."""
        rate, context = self.engine.sample_rate, {}
        found = voice_activity.utterances(blocks, rate, _PAUSE) if self._vad else [(0, blocks)]
        submitted = (
            ((first + offset) / rate, self._submit(Piece(waveform, context)))
            for first, utterance in found
            for offset, waveform in pauses.split(
                utterance, rate, max_seconds=self.engine.max_seconds
            )
        )

        def collect(jobs: Iterator[tuple[float, list[Heard]]]) -> Iterator[Part]:
            yield _place(channel, 0.0, _NOTHING)
            for start, result in jobs:
                show(start)
                self._complete(result)
                yield _place(channel, start, result[0])

        return collect(ahead(submitted, self.engine.batch - 1))

    def follow(self, blocks: Iterable[np.ndarray], channel: int = 1) -> Iterator[Part]:
        """The parts of a live channel, each as soon as a pause or a stall of the sender ends it."""
        engine, rate, context = self.engine, self.engine.sample_rate, {}
        if self._vad:
            found = voice_activity.utterances(blocks, rate, _LIVE_PAUSE)
        else:
            found = pauses.split_stream(
                (x for block in blocks for x in terminal.pieces(block)), rate
            )
        for first, utterance in found:
            if engine.follow is not None:
                text = terminal.follow(engine.follow(), utterance, rate, first / rate)
                heard = Heard([text], join_words(text.labels, engine.frame_seconds))
                yield _place(channel, first / rate, heard)
                continue
            for offset, waveform in pauses.split(utterance, rate, max_seconds=engine.max_seconds):
                self._complete(result := self._submit(Piece(waveform, context)))
                yield _place(channel, (first + offset) / rate, result[0])

    def _submit(self, piece: Piece) -> list[Heard]:
        if not len(piece.waveform):
            return [_NOTHING]
        self._waiting.append((piece, []))
        return self._waiting[-1][1]

    def _complete(self, result: list[Heard]) -> None:
        try:
            while not result:
                jobs = [job for job in self._waiting if not job[1]][: self.engine.batch]
                found = self.engine.transcribe([piece for piece, _ in jobs])
                for (_, place), heard in zip(jobs, found, strict=True):
                    place.append(heard)
        finally:  # after an error too, which then costs the others of its batch nothing
            self._waiting = [job for job in self._waiting if not job[1] and job[1] is not result]


def ahead(items: Iterator[Item], number: int) -> Iterator[Item]:
    """The same items, of which so many more are made beforehand, the first ones at once."""
    ready = collections.deque(itertools.islice(items, number))

    def rest() -> Iterator[Item]:
        for item in items:
            ready.append(item)
            yield ready.popleft()
        yield from ready

    return rest()


def mark_stalls(blocks: Iterable[np.ndarray]) -> Iterator[np.ndarray]:
    """The blocks of a live channel, which a thread receives; a sender's stall ends an utterance."""
    received: queue.Queue[Any] = queue.Queue(maxsize=2000)

    def receive() -> None:
        try:
            for block in blocks:
                received.put(block)
            received.put(None)
        except Exception as error:
            received.put(error)

    threading.Thread(target=receive, daemon=True).start()
    while True:
        try:
            item = received.get(timeout=_STALL)
        except queue.Empty:
            yield voice_activity.STALL
            item = received.get()
        if item is None:
            return
        if isinstance(item, Exception):
            raise item
        yield item


def _place(channel: int, start: float, heard: Heard) -> Part:
    heard = heard.after(start)
    part = _SpokenPart(channel, start, heard.transcripts, heard.words)
    part.language = heard.language
    return part
