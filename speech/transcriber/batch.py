"""Transcription of files, folders and standard input to one of the formats.

Recordings of any length are cut at pauses, and each piece's result is written before the next is
decoded, so memory stays bounded.
"""

import contextlib
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import numpy as np

from ...core._guards import texts
from ...core.files import whole_file
from ..audio import pauses
from ..transcript import Transcript, Word, join_words
from . import formats, inputs, terminal
from .formats import Part, Recording
from .options import Options
from .transcriber import Search, Transcriber


class Reader(NamedTuple):
    """A recognizer."""

    sample_rate: int
    read: Callable[[np.ndarray], tuple[list[Transcript], list[Word]]]
    """From ``[samples]`` to transcripts, the best first, and the words of the best."""
    max_seconds: float = 12.0  # longest audio decoded at once
    follow: Callable[[], terminal.Follower] | None = None  # starts a stream
    frame_seconds: float = 0.0  # of streams


def open_transducer(
    transcriber: Transcriber, search: Search, *, stream: bool, part_seconds: float = 0.32
) -> Reader:
    """Wraps a `Transcriber` as a `Reader`.

    Args:
        transcriber: the recognizer.
        search: decoding options.
        stream: whether to decode incrementally.
        part_seconds: audio per streaming step.

    Raises:
        ValueError: if `stream` and the recognizer needs whole recordings.
    """
    frame_seconds = transcriber.manifest["frame_seconds"]

    def read(waveform: np.ndarray) -> tuple[list[Transcript], list[Word]]:
        encoded = transcriber.encode(waveform)
        found = transcriber.search(encoded, search)
        transcripts = [transcriber.transcript(each) for each in found]
        log_probs = transcriber._score(encoded, found[0])
        return transcripts, join_words(transcripts[0].labels, frame_seconds, log_probs)

    def follow() -> terminal.Follower:
        return transcriber.stream(search, part_seconds=part_seconds)

    if stream:
        follow()  # refuses a model that cannot stream
    reader = Reader(transcriber.sample_rate, read, transcriber.longest_seconds, None, frame_seconds)
    return reader._replace(follow=follow) if stream else reader


def run(paths: Iterable[Path], reader: Reader, options: Options, *, prefix: str = "") -> int:
    """Transcribes recordings; a failure in one does not stop the others.

    Args:
        paths: files, folders, or `-` for standard input.
        reader: the recognizer.
        options: what to write.
        prefix: of error messages.

    Returns:
        The exit status: 0, or 2 if something could not be read.

    Raises:
        ValueError: if the options are inconsistent, or a folder holds no recordings.
    """
    options.check_output()
    paths = list(paths)
    found = inputs.find(paths)
    is_named = len(paths) > 1 or paths[0].is_dir()
    if options.output is not None:
        options.output.mkdir(parents=True, exist_ok=True)
        _check_names(found)
    elif is_named and options.format in formats.SUBTITLES:
        raise ValueError("subtitles of several recordings need a file each: add `--output FOLDER`.")
    write = _choose_format(options, is_named=is_named and options.output is None)
    is_text = options.output is None and options.format == "txt" and not options.is_listed
    is_free = not (is_text and sys.stdout.isatty()) and not options.stream
    progress = terminal.Progress(is_shown=is_free)
    if options.output is None:
        texts.show(formats.HEADS.get(options.format, ""), end="")
    failures = 0
    for number, entry in enumerate(found, start=1):
        progress.begin(f"{number} of {len(found)}, {entry.path}")
        last = "\n"
        try:
            channels = _read_channels(entry.path, reader, options, progress.show)
            with _open_results(options, entry.name) as file:
                for last in write(Recording(entry.path, entry.name, channels)):
                    progress.clear()
                    texts.show(last, end="", file=file)
        except BrokenPipeError:
            raise
        except (ValueError, OSError) as error:
            progress.clear()
            if options.output is None and not last.endswith("\n"):
                texts.show()
            texts.show(f"{prefix}{error}", file=sys.stderr)
            failures += 1
    progress.clear()
    return 2 if failures else 0


def read_parts(
    blocks: Iterable[np.ndarray],
    reader: Reader,
    channel: int = 1,
    show: Callable[[float], Any] = lambda seconds: None,
) -> Iterator[Part]:
    """Transcribes one channel.

    Args:
        blocks: its samples in order, ``[samples]`` each.
        reader: the recognizer.
        channel: its number, from 1.
        show: progress callback, given the seconds processed so far.
    """
    if reader.follow is not None:
        pieces = (piece for block in blocks for piece in terminal.pieces(block))
        for first, part in pauses.split_stream(pieces, reader.sample_rate):
            start = first / reader.sample_rate
            found = terminal.follow(reader.follow(), part, reader.sample_rate, start)
            yield _place(channel, start, [found], join_words(found.labels, reader.frame_seconds))
        return
    for first, waveform in pauses.split(blocks, reader.sample_rate, max_seconds=reader.max_seconds):
        start = first / reader.sample_rate
        show(start)
        yield _place(channel, start, *reader.read(waveform))


def _place(channel: int, start: float, transcripts: list[Transcript], words: list[Word]) -> Part:
    """The results of a piece, with times shifted by `start` seconds."""
    return Part(
        channel,
        start,
        [each.after(start) for each in transcripts],
        [word._replace(start=start + word.start, end=start + word.end) for word in words],
    )


def _read_channels(
    path: Path, reader: Reader, options: Options, show: Callable[[float], None]
) -> list[Iterator[Part]]:
    """Starts to transcribe a recording; an unreadable one fails here."""
    how = {"stream": options.stream, "raw": options.raw, "audio_stream": options.audio_stream}
    blocks = inputs.read(path, reader.sample_rate, **how)
    channels = _split_channels(blocks, path, options.channel, is_one=options.stream)
    return [read_parts(each, reader, number, show) for number, each in channels.items()]


def _split_channels(
    blocks: Iterator[np.ndarray], name: object, channel: int | None, *, is_one: bool
) -> dict[int, Iterator[np.ndarray]]:
    """The blocks of all channels or of one, by their numbers from 1."""
    first = next(blocks, np.zeros((0, 1), np.float32))
    number = first.shape[1]
    if channel is not None and not 1 <= channel <= number:
        raise ValueError(f"{name}: has {number} channel(s), so there is no {channel}.")
    chosen = range(1, number + 1) if channel is None else [channel]
    if is_one and len(chosen) > 1:
        raise ValueError(
            f"{name}: has {number} channels; choose one, as by `--channel 1` or `channel=1`."
        )
    copies = itertools.tee(itertools.chain([first], blocks), len(chosen))
    return {each: _take(copy, each - 1) for copy, each in zip(copies, chosen, strict=True)}


def _take(blocks: Iterable[np.ndarray], channel: int) -> Iterator[np.ndarray]:
    return (block[:, channel] for block in blocks)


def _choose_format(options: Options, *, is_named: bool) -> Callable[[Recording], Iterator[str]]:
    if options.is_listed:
        return lambda recording: formats.listed(
            recording, times=options.times, nbest=options.nbest, is_named=is_named
        )
    if options.format == "txt":
        return lambda recording: formats.plain(recording, is_named=is_named)
    return formats.FORMATS[options.format]


@contextlib.contextmanager
def _open_results(options: Options, name: str) -> Iterator[TextIO]:
    """Standard output, or a file that is written atomically."""
    if options.output is None:
        yield sys.stdout
        return
    path = options.output / f"{name}.{options.suffix}"
    path.parent.mkdir(parents=True, exist_ok=True)
    with whole_file.draft(path) as part, part.open("w", encoding="utf-8") as file:
        file.write(formats.HEADS.get(options.format, ""))
        yield file


def _check_names(found: list[inputs.Input]) -> None:
    """Refuses recordings whose results would replace each other."""
    taken: dict[str, Path] = {}
    for path, name in found:
        if name in taken:
            raise ValueError(
                f"{taken[name]} and {path} have the same name in `--output`; transcribe them one "
                "by one, or the folder that holds both."
            )
        taken[name] = path
