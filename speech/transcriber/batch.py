"""Transcription of files, folders and standard input to one of the formats.

Recordings of any length are cut at pauses, and each piece's result is written before the next is
decoded, so memory stays bounded.
"""

import contextlib
import functools
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import numpy as np

from ...core.files import whole_file
from ...core.guards import texts
from ..audio import channel_choice
from ..transcript import Transcript, Word, join_words
from . import _pipeline, formats, inputs, terminal
from ._pipeline import Engine, Heard, Pipeline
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


def run(
    paths: Iterable[Path], reader: Reader | Engine, options: Options, *, prefix: str = ""
) -> int:
    """Transcribes recordings; a failure in one does not stop the others.

    Args:
        paths: files, folders, or `-` for standard input.
        reader: the recognizer; a `Reader` is given all samples, whatever `options.vad` says.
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
    pipeline = Pipeline(_as_engine(reader), vad=options.vad and isinstance(reader, Engine))
    started = (_start(entry.path, pipeline, options, progress.show) for entry in found)
    waiting = _pipeline.ahead(started, 0 if options.stream else pipeline.engine.batch - 1)
    for number, (entry, channels) in enumerate(zip(found, waiting, strict=True), start=1):
        progress.begin(f"{number} of {len(found)}, {entry.path}")
        last = "\n"
        try:
            if isinstance(channels, Exception):
                raise channels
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
    pipeline = Pipeline(_as_engine(reader), vad=False)
    if reader.follow is not None:
        return pipeline.follow(blocks, channel)
    return itertools.islice(pipeline.read(blocks, channel, show), 1, None)


def _as_engine(reader: Reader | Engine) -> Engine:
    if isinstance(reader, Engine):
        return reader
    return Engine(
        reader.sample_rate,
        reader.max_seconds,
        lambda pieces: [Heard(*reader.read(piece.waveform)) for piece in pieces],
        follow=reader.follow,
        frame_seconds=reader.frame_seconds,
    )


def _start(
    path: Path, pipeline: Pipeline, options: Options, show: Callable[[float], None]
) -> list[Iterator[Part]] | Exception:
    """The channels of a recording, which wait to be transcribed; or why it cannot be read."""
    how = {"stream": options.stream, "raw": options.raw, "audio_stream": options.audio_stream}
    blocks = inputs.read(path, pipeline.engine.sample_rate, **how)
    try:
        if not options.stream:
            return _read_channels(blocks, path, pipeline, options.channel, show)
        ((number, live),) = _split_channels(blocks, path, options.channel, is_one=True).items()
    except (ValueError, OSError) as error:
        return error
    return [
        pipeline.follow(
            _pipeline.mark_stalls(live) if path == inputs.STANDARD_INPUT else live, number
        )
    ]


def _read_channels(
    blocks: Iterator[np.ndarray],
    name: object,
    pipeline: Pipeline,
    channel: int | None,
    show: Callable[[float], Any] = lambda seconds: None,
) -> list[Iterator[Part]]:
    """The parts of one channel, or of all that are no copies."""
    if channel is None:
        blocks = channel_choice.merge_copies(blocks, pipeline.engine.sample_rate)
    channels = _split_channels(blocks, name, channel, is_one=False)
    return [pipeline.read(each, number, show) for number, each in channels.items()]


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
    if options.format == "txt" and options.stream and not options.one_line:
        return lambda recording: _utterances(recording, is_named=is_named)
    if options.format == "txt":
        return lambda recording: formats.plain(recording, is_named=is_named)
    if options.format in formats.SUBTITLES:
        sizes = {"line_length": options.line_length, "lines": options.lines}
        return functools.partial(formats.FORMATS[options.format], **sizes, wrap=options.wrap)
    return formats.FORMATS[options.format]


def _utterances(recording: Recording, *, is_named: bool) -> Iterator[str]:
    """A line for each part, for whoever follows a stream line by line."""
    for part in (part for part in recording.channels[0] if part.transcripts[0].text):
        yield from formats.plain(recording._replace(channels=[iter([part])]), is_named=is_named)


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
