"""The channels of a live stream, each decoded by itself, as the sides of a call must be.

A file's first minute tells whether its channels hold the same speech; a stream cannot wait that
long. So every channel is decoded, and an utterance is dropped if its channel has only overheard
another one.

Decoding a channel pulls samples until its utterance ends, and meanwhile the other side's words must
come out. So each channel has a thread. The threads take turns at every piece of audio, which keeps
the order of results reproducible, and the recognizer is never called twice at once.
"""

import collections
import contextlib
import contextvars
import itertools
import queue
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Literal

import numpy as np

from ..audio import channel_choice
from ..audio.voice_activity import STALL
from .engine import Result
from .terminal import PIECE

Follow = Callable[[Iterable[np.ndarray], int], Iterator[Result]]
"""Transcribes the blocks ``[samples]`` of the channel with the given number."""

_HISTORY_SECONDS = 35.0  # of audio kept for comparing channels; longer than any recognizer's piece
_MARGIN_SECONDS = 0.5  # around an utterance's words, so that the source of an echo is included


def follow_all(blocks: Iterable[np.ndarray], sample_rate: int, follow: Follow) -> Iterator[Result]:
    """Transcribes live blocks ``[samples, channels]``; yields each result once it is ready."""
    blocks = iter(blocks)
    if (first := next(blocks, None)) is None:
        return
    blocks = itertools.chain([first], blocks)
    if first.shape[1] == 1:
        yield from follow((block if block is STALL else block[:, 0] for block in blocks), 1)
        return

    history, sides = _History(sample_rate), {}

    def advance(piece: np.ndarray | None) -> Iterator[Result]:
        for index, side in sides.items():
            samples = piece if piece is None or piece is STALL else piece[:, index]
            yield from itertools.filterfalse(history.is_overheard, side.feed(samples))

    with contextlib.ExitStack() as stack:
        for piece in _cut(blocks):
            if piece is not STALL:
                # Until a channel has audio of its own, decoding it would only cost time.
                for index in range(piece.shape[1]):
                    if index not in sides and _has_own_audio(piece, index):
                        side = _Side(follow, index + 1, start=history.seconds)
                        sides[index] = stack.enter_context(contextlib.closing(side))
                history.append(piece)
            yield from advance(piece)
        yield from advance(None)


def join_tracks(tracks: Sequence[Iterator[np.ndarray]]) -> Iterator[np.ndarray]:
    """Puts the channels of all tracks side by side; silence follows a track that ends early."""
    if len(tracks) == 1:
        yield from tracks[0]
        return
    channels = channel_choice.split_tracks(tracks, "", None).values()
    yield from channel_choice.join(channels, PIECE)


def _cut(blocks: Iterable[np.ndarray]) -> Iterator[np.ndarray]:
    """Cuts long blocks into pieces, so that no channel gets far ahead of the others."""
    for block in blocks:
        if block is STALL:
            yield STALL
        for start in range(0, len(block), PIECE):
            yield block[start : start + PIECE]


def _has_own_audio(piece: np.ndarray, index: int) -> bool:
    """Returns whether a channel is neither digital silence nor equal to an earlier channel."""
    samples = piece[:, [index]]
    return bool(samples.any() and not (piece[:, :index] == samples).all(axis=0).any())


class _History:
    """The latest audio of all channels."""

    def __init__(self, sample_rate: int):
        self._rate = sample_rate
        self._pieces: collections.deque[np.ndarray] = collections.deque()
        self._start = self._end = 0  # of the pieces in the stream, in samples

    @property
    def seconds(self) -> float:
        """The length of the stream so far."""
        return self._end / self._rate

    def append(self, piece: np.ndarray) -> None:
        """Adds the next piece ``[samples, channels]``, and forgets old ones."""
        self._pieces.append(piece)
        self._end += len(piece)
        while self._end - self._start > _HISTORY_SECONDS * self._rate:
            self._start += len(self._pieces.popleft())

    def is_overheard(self, result: Result) -> bool:
        """Returns whether the words of a result belong to another channel than its own."""
        if not result.words:
            return False
        span = result.words[0].start - _MARGIN_SECONDS, result.words[-1].end + _MARGIN_SECONDS
        first, last = (max(0, round(seconds * self._rate) - self._start) for seconds in span)
        samples = np.concatenate(self._pieces)[first:last]
        return channel_choice.is_overheard(samples, result.channel - 1, self._rate)


class _AbandonedError(Exception):
    """Ends the thread of a channel whose results nobody reads any more."""


class _Side:
    """The decoding of one channel, in a thread that only runs during `feed`.

    Args:
        follow: transcribes the channel.
        channel: its number, from 1.
        start: the time of its first sample in the stream, in seconds.
    """

    def __init__(self, follow: Follow, channel: int, start: float):
        self._inputs: queue.SimpleQueue[np.ndarray | _AbandonedError | None] = queue.SimpleQueue()
        self._outputs: queue.SimpleQueue[Result | BaseException | Literal["idle"]]
        self._outputs = queue.SimpleQueue()

        def work() -> None:
            try:
                for result in follow(self._receive(), channel):
                    self._outputs.put(result.after(start))
                self._outputs.put("idle")
            except BaseException as error:  # which `feed` raises in the caller's thread
                self._outputs.put(error)

        context = contextvars.copy_context()
        self._thread = threading.Thread(target=context.run, args=(work,), daemon=True)
        self._thread.start()

    def feed(self, samples: np.ndarray | None) -> Iterator[Result]:
        """Passes on the next ``[samples]``, or None at the end; yields the finished results."""
        self._inputs.put(samples)
        while not isinstance(output := self._outputs.get(), str):
            if isinstance(output, BaseException):
                raise output
            yield output

    def close(self) -> None:
        """Ends the thread, without decoding an unfinished utterance."""
        self._inputs.put(_AbandonedError())
        self._thread.join()

    def _receive(self) -> Iterator[np.ndarray]:
        while (samples := self._inputs.get()) is not None:
            if isinstance(samples, _AbandonedError):
                raise samples
            yield samples
            self._outputs.put("idle")
