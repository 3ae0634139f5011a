"""Transcription of the files, folders and standard input of a command line.

Each piece's result is written before the next is decoded, so memory stays bounded.
"""

import contextlib
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import numpy as np

from ...core.files import whole_file
from ...core.guards import texts
from ..audio import channel_choice
from ..transcriber.transcriber import Search, Transcriber
from ..transcript import Transcript, Word
from . import formats, inputs, terminal, transducer
from .engine import Engine, Piece, Result, one_by_one
from .formats import Part, Recording
from .options import Options
from .pipeline import Pipeline, Source, mark_stalls


def run(
    paths: Iterable[Path],
    reader: "Engine | Reader",
    options: Options,
    *,
    prefix: str = "",
    part_seconds: float = 0.32,
) -> int:
    """Transcribes recordings and writes the results; a failure in one does not stop the others.

    Args:
        paths: files, folders, or `-` for standard input.
        reader: the recognizer; a `Reader` is given all samples, whatever `options.vad` says.
        options: how to read, and what to write.
        prefix: stands before each error message.
        part_seconds: audio per step of a recognizer that streams.

    Returns:
        The exit status: 0, or 2 if something could not be read.

    Raises:
        ValueError: if the options are inconsistent, or a folder holds no recordings.
    """
    options.check_output()
    paths = list(paths)
    files = inputs.find(paths)
    shares_output = options.output is None and (len(paths) > 1 or paths[0].is_dir())
    if shares_output and options.format in formats.SUBTITLES:
        raise ValueError("subtitles of several recordings need a file each: add `--output FOLDER`.")
    if options.output is not None:
        options.output.mkdir(parents=True, exist_ok=True)
        _check_names(files)

    # Plain text grows on the terminal's last line, where a progress line would overwrite it.
    prints_text = options.output is None and options.format == "txt" and not options.is_listed
    is_line_taken = options.stream or (prints_text and sys.stdout.isatty())
    progress = terminal.Progress(is_shown=not is_line_taken)

    engine = reader if isinstance(reader, Engine) else _as_engine(reader)
    vad = options.vad and engine is reader
    nbest = options.nbest if engine is reader else 1  # a `Reader` has its own
    pipeline = Pipeline(engine, vad=vad, nbest=nbest, prompt=options.prompt, progress=progress.show)
    sources = (_open(file, engine.sample_rate, options) for file in files)
    if options.stream:
        recordings = (_follow(pipeline, live, options.channel, part_seconds) for live in sources)
    else:
        recordings = pipeline.read_all(sources, options.channel)

    if options.output is None:
        texts.show(formats.HEADS.get(options.format, ""), end="")
    status = 0
    for number, recording in enumerate(recordings, start=1):
        progress.begin(f"{number} of {len(files)}, {recording.path}")
        text = "\n"
        try:
            with _open_results(options, recording.name) as output:
                for text in formats.render(recording, options, is_named=shares_output):
                    progress.clear()
                    texts.show(text, end="", file=output)
        except BrokenPipeError:
            raise
        except (ValueError, OSError) as error:
            progress.clear()
            if options.output is None and not text.endswith("\n"):
                texts.show()  # ends the line that the failure cut off
            texts.show(f"{prefix}{error}", file=sys.stderr)
            status = 2
    progress.clear()
    return status


def _open(file: inputs.Input, sample_rate: int, options: Options) -> Source:
    """A recording whose samples are read on demand."""
    blocks = inputs.read(
        file.path,
        sample_rate,
        stream=options.stream,
        raw=options.raw,
        audio_stream=options.audio_stream,
    )
    return Source(file.path, file.name, blocks)


def _follow(
    pipeline: Pipeline, source: Source, channel: int | None, part_seconds: float
) -> Recording:
    """Transcribes one channel of a recording as a live stream."""

    def results() -> Iterator[Result]:
        blocks = channel_choice.take_one(source.blocks, source.path, channel)
        if source.path == inputs.STANDARD_INPUT:
            blocks = mark_stalls(blocks)
        yield from pipeline.follow(blocks, channel or 1, part_seconds)

    return Recording(source.path, source.name, [results()])


@contextlib.contextmanager
def _open_results(options: Options, name: str) -> Iterator[TextIO]:
    """Standard output, or a file in `options.output` that gets its name when it is complete."""
    if options.output is None:
        yield sys.stdout
        return
    path = options.output / f"{name}.{options.suffix}"
    path.parent.mkdir(parents=True, exist_ok=True)
    with whole_file.draft(path) as draft, draft.open("w", encoding="utf-8") as file:
        file.write(formats.HEADS.get(options.format, ""))
        yield file


def _check_names(files: list[inputs.Input]) -> None:
    """Refuses recordings whose files of results would replace each other."""
    taken: dict[str, Path] = {}
    for path, name in files:
        if name in taken:
            raise ValueError(
                f"{taken[name]} and {path} have the same name in `--output`; transcribe them one "
                "by one, or the folder that holds both."
            )
        taken[name] = path


# The rest serves programs of earlier releases, by converting to and from `Engine` and `Result`.


class Reader(NamedTuple):
    """A recognizer as a function of one waveform; new code uses `engine.Engine`."""

    sample_rate: int
    read: Callable[[np.ndarray], tuple[list[Transcript], list[Word]]]
    """From ``[samples]`` to transcripts, the best first, and the words of the best."""
    max_seconds: float = 12.0  # longest audio decoded at once
    follow: Callable[[], terminal.Follower] | None = None  # starts a stream
    frame_seconds: float = 0.0  # duration of an encoder frame of such streams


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
    engine = transducer.make_engine(transcriber, search)

    def read(waveform: np.ndarray) -> tuple[list[Transcript], list[Word]]:
        (result,) = engine.transcribe([Piece(waveform)], search.nbest)
        return result.transcripts, result.words

    def follow() -> terminal.Follower:
        return transcriber.stream(search, part_seconds=part_seconds)

    if stream:
        follow()  # refuses a model that cannot stream
    return Reader(
        engine.sample_rate,
        read,
        engine.max_seconds,
        follow if stream else None,
        engine.frame_seconds,
    )


def read_parts(
    blocks: Iterable[np.ndarray],
    reader: Reader,
    channel: int = 1,
    show: Callable[[float], Any] = lambda seconds: None,
) -> Iterator[Part]:
    """Transcribes one channel, without voice activity detection.

    Args:
        blocks: its samples in order, ``[samples]`` each.
        reader: the recognizer.
        channel: its number, from 1.
        show: progress callback, given the seconds processed so far.
    """
    pipeline = Pipeline(_as_engine(reader), vad=False, progress=show)
    if reader.follow is not None:
        results = pipeline.follow(blocks, channel, part_seconds=0.0)  # a `Reader` has its own
    else:
        results = itertools.islice(pipeline.read(blocks, channel), 1, None)  # the first is empty
    return (Part(channel, result.start, result.transcripts, result.words) for result in results)


def _as_engine(reader: Reader) -> Engine:
    """Adapts a `Reader`, the interface of earlier releases, to the pipeline's `Engine`.

    A reader fixes its n-best length and its streaming step itself, so the engine ignores both
    arguments.
    """
    follow = reader.follow
    return Engine(
        reader.sample_rate,
        reader.max_seconds,
        one_by_one(lambda waveform, _nbest: Result(*reader.read(waveform))),
        start_stream=None if follow is None else lambda _part_seconds: follow(),
        frame_seconds=reader.frame_seconds,
    )
