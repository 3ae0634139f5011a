"""Terminal input and output of transcription: streamed samples and results."""

import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from ...core.guards import texts
from ..transcript import Transcript, join_characters

PIECE = 800  # samples that a stream is given at once


class Follower(Protocol):
    """A streaming recognizer for one recording."""

    def feed(self, samples: np.ndarray) -> Transcript:
        """Consumes the next samples; returns the transcript so far."""
        ...

    def finish(self) -> Transcript:
        """Flushes the stream; returns the final transcript."""
        ...


def follow(
    stream: Follower, pieces: Iterable[np.ndarray], sample_rate: int, start: float = 0.0
) -> Transcript:
    """Feeds a stream, with partial results on standard error; returns the final transcript.

    Args:
        stream: the recognizer.
        pieces: the samples.
        sample_rate: of the samples, in Hz.
        start: time offset of the first piece, in seconds.
    """
    shown, seconds = "", start
    live = sys.stderr.isatty()
    for piece in pieces:
        seconds += len(piece) / sample_rate
        text = texts.visible(stream.feed(piece).text)
        if text != shown:
            line = f"\r\033[K{text}" if live else f"{seconds:.2f} s  {text}\n"
            _draw(line)
            shown = text
    transcript = stream.finish()
    if live and shown:
        _draw("\r\033[K")
    return transcript


def raw_samples(file: Any, head: bytes = b"") -> Iterator[np.ndarray]:
    """Yields little-endian 16-bit samples as they arrive in a pipe, after the bytes `head`."""
    rest = head
    while piece := file.read1(2 * PIECE):
        piece = rest + piece
        whole = len(piece) // 2 * 2
        yield np.frombuffer(piece[:whole], "<i2").astype(np.float32) / 32768
        rest = piece[whole:]


def pieces(waveform: np.ndarray) -> list[np.ndarray]:
    """Splits a waveform into stream-sized pieces."""
    return np.array_split(waveform, range(PIECE, len(waveform), PIECE))


class Progress:
    """A progress line on standard error, if that is a terminal.

    Args:
        is_shown: False where it would interleave with text output.
    """

    def __init__(self, *, is_shown: bool):
        self._is_live = is_shown and sys.stderr.isatty()
        self._name = ""

    def begin(self, name: str) -> None:
        """Starts the next recording."""
        self._name = texts.one_line(name)

    def show(self, seconds: float) -> None:
        """Shows how much of the current recording was processed."""
        self._print(f"{self._name}, {seconds / 60:.0f} min")

    def clear(self) -> None:
        """Clears the line for results."""
        self._print("")

    def _print(self, text: str) -> None:
        if self._is_live:
            _draw(f"\r\033[K{text}")


def format_line(
    path: Path,
    transcript: Transcript,
    *,
    times: bool,
    scored: bool,
    named: bool,
    channel: int | None = None,
) -> str:
    """Formats one hypothesis as a line, of JSON or of columns with tabs between them.

    Args:
        path: of the recording.
        transcript: the hypothesis.
        times: as JSON, with the second at which each word begins.
        scored: with the log probability.
        named: with the path, which JSON always has.
        channel: its number, for JSON.
    """
    if times:
        starts = [
            {"word": word.text, "seconds": round(word.start, 2)}
            for word in join_characters(transcript.labels)
        ]
        line = {"audio": str(path), "text": transcript.text, "words": starts}
        line |= {} if channel is None else {"channel": channel}
        return json.dumps(line | ({"score": round(transcript.score, 3)} if scored else {}))
    columns = [texts.one_line(path)] if named else []
    columns += [f"{transcript.score:.2f}"] if scored else []
    return "\t".join([*columns, transcript.text])


def _draw(text: str) -> None:
    """Writes to standard error as it is, since `texts.show` would disarm the escape codes."""
    sys.stderr.write(text)
    sys.stderr.flush()
