"""Terminal input and output of transcription: streamed samples and results."""

import json
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from ...core.guards import texts
from ..audio.files import duration
from ..transcript import Transcript, Word, join_characters, join_texts
from . import _cues

PIECE = 800  # samples that a stream is given at once
_MAX_REPORTED_SPANS = 3  # of skipped sound, so that the notice stays one short line
_TOUCHING_SECONDS = 0.1  # such spans with less between them are told as one
_USUAL_COLUMNS = 80  # of a terminal that does not tell its width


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
        whole = len(piece) // 2 * 2  # a read may end within a sample
        yield np.frombuffer(piece[:whole], "<i2").astype(np.float32) / 32768
        rest = piece[whole:]


def pieces(waveform: np.ndarray) -> list[np.ndarray]:
    """Splits a waveform into stream-sized pieces."""
    return np.array_split(waveform, range(PIECE, len(waveform), PIECE))


class ProvisionalLine:
    """The provisional words of a stream on standard error; a context manager.

    A terminal gets one line that is drawn over and over. A log gets a line for each change, after
    the second at which its last word ends.
    """

    def __init__(self) -> None:
        self._is_drawn = False

    def __enter__(self) -> "ProvisionalLine":
        return self

    def __exit__(self, *_exception: object) -> None:
        self.clear()

    def show(self, words: Sequence[Word]) -> None:
        """Shows words in place of the last ones."""
        text = texts.visible(join_texts(word.text for word in words))
        if not sys.stderr.isatty():
            if words:
                _draw(f"{words[-1].end:.2f} s  {text}\n")
            return
        # A line that wraps could not be erased, so only the latest words are shown.
        room = _count_columns() - 1
        while _cues.width(text) > room:
            text = text[1:]
        _draw(f"\r\033[K\033[2m{text}\033[0m")  # faint, unlike the final text
        self._is_drawn = True

    def clear(self) -> None:
        """Clears the line for the final text."""
        if self._is_drawn:
            _draw("\r\033[K")
        self._is_drawn = False


def _count_columns() -> int:
    try:
        return os.get_terminal_size(sys.stderr.fileno()).columns or _USUAL_COLUMNS
    except (OSError, ValueError):
        return _USUAL_COLUMNS


class Progress:
    """A progress line on standard error, if that is a terminal.

    Args:
        is_shown: False where it would interleave with text output.
    """

    def __init__(self, *, is_shown: bool):
        self._is_live = is_shown and sys.stderr.isatty()
        self._name = ""
        self._total: float | None = None

    def begin(self, name: str, path: Path | None = None) -> None:
        """Starts the next recording; its duration is shown too if the file `path` tells it."""
        self._name = texts.one_line(name)
        self._total = duration.estimate_seconds(path) if path and self._is_live else None

    def show(self, seconds: float) -> None:
        """Shows how much of the current recording was processed."""
        if self._total is None or seconds > self._total:
            self._print(f"{self._name}, {seconds / 60:.0f} min")
        else:
            self._print(f"{self._name}, {_clock(seconds)} of {_clock(self._total)}")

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


def describe_skipped(path: Path, spans: Sequence[tuple[float, float]]) -> str:
    """Describes the loud sound of a recording that gave no words; `spans` are in seconds."""
    joined: list[tuple[float, float]] = []  # spans of several channels or pieces may touch
    for start, end in sorted(spans):
        if joined and start <= joined[-1][1] + _TOUCHING_SECONDS:
            earlier_start, earlier_end = joined.pop()
            start, end = earlier_start, max(earlier_end, end)
        joined.append((start, end))
    total = sum(end - start for start, end in joined)
    times = ", ".join(
        f"{_clock(start)}-{_clock(end)}" for start, end in joined[:_MAX_REPORTED_SPANS]
    )
    if len(joined) > _MAX_REPORTED_SPANS:
        times += f" and {len(joined) - _MAX_REPORTED_SPANS} more"
    return (
        f"{texts.one_line(path)}: {max(total, 1):.0f} s of loud sound gave no words ({times}); "
        "if that is speech, try `--no-vad`."
    )


def _clock(seconds: float) -> str:
    """Formats a time as players show it: ``M:SS``, or ``H:MM:SS``."""
    minutes, whole = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{whole:02}" if hours else f"{minutes}:{whole:02}"


def _draw(text: str) -> None:
    """Writes to standard error as it is, since `texts.show` would disarm the escape codes."""
    sys.stderr.write(text)
    sys.stderr.flush()
