"""Transcription of the files, folders and standard input of a command line.

Each piece's result is written before the next is decoded, so memory stays bounded. A run that
writes to a folder keeps a `journal`, by which it goes on after an interruption. Several runs may
share a folder: each locks its journal, and the file of results that it is writing.
"""

import contextlib
import dataclasses
import functools
import os
import shutil
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TextIO

from ...core.files import locks, own_files, whole_file
from ...core.guards import texts
from ...core.guards.interruption import exit_on_sigterm
from ..audio import channel_choice
from . import _live, _sides, formats, inputs, terminal
from .engine import Engine, Result
from .formats import Recording
from .journal import BatchJournal
from .options import Options
from .pipeline import Pipeline, Source

_INTERRUPTIONS = (KeyboardInterrupt, SystemExit)  # Ctrl-C, and SIGTERM under `exit_on_sigterm`


@dataclasses.dataclass(frozen=True)
class Plan:
    """What a command line is to transcribe, as `make_plan` has found and checked it."""

    paths: list[Path]  # as they were given
    files: list[inputs.Input]  # without those whose results are kept
    options: Options
    prefix: str
    keeps_results: bool  # whether a person may have written or corrected some files of results

    @property
    def shares_output(self) -> bool:
        """Whether the results of several recordings may go to standard output."""
        return self.options.output is None and (len(self.paths) > 1 or self.paths[0].is_dir())


def make_plan(paths: Iterable[Path], options: Options, *, prefix: str = "") -> Plan:
    """Finds the recordings, and names the files of results that will not be replaced.

    It needs no recognizer, whose first loading may take minutes.

    Args:
        paths: files, folders, or `-` for standard input.
        options: how to read, and what to write.
        prefix: stands before each error message.

    Raises:
        ValueError: if the options are inconsistent, or there is no recording to transcribe.
    """
    options.check_output()
    paths = list(paths)
    plan = Plan(paths, inputs.find(paths), options, prefix, keeps_results=False)
    if plan.shares_output and options.format in formats.SUBTITLES:
        raise ValueError("subtitles of several recordings need a file each: add `--output FOLDER`.")
    if not any(path == inputs.STANDARD_INPUT or os.path.exists(path) for path in paths):
        raise ValueError(f"{', '.join(map(str, paths))}: there is no such file; correct the path.")
    if options.output is None:
        return plan

    _check_names(plan.files)
    by_output = {_results_path(options, file.name): file for file in plan.files}
    users_files = [] if options.overwrite else own_files.find_users_files(by_output)
    if len(users_files) == len(by_output):
        raise ValueError(own_files.describe(users_files))
    if users_files:  # they stay, and the other recordings are still transcribed
        texts.show(f"{prefix}{own_files.describe(users_files)}", file=sys.stderr)
    for path in users_files:
        del by_output[path]
    options.output.mkdir(parents=True, exist_ok=True)
    return dataclasses.replace(plan, files=[*by_output.values()], keeps_results=bool(users_files))


def run(
    plan: Plan, engine: Engine, *, part_seconds: float = 0.32, model_identity: str | None = None
) -> int:
    """Transcribes recordings and writes the results; a failure in one does not stop the others.

    Args:
        plan: the recordings and the options.
        engine: the recognizer.
        part_seconds: audio per step of a recognizer that streams.
        model_identity: a text that changes whenever the recognizer or its search does. If given, a
            run with `options.output` resumes the same one if that was interrupted.

    Returns:
        The exit status: 0, or 2 if a recording could not be read, or was skipped because a person
        may have written or corrected its file of results.

    Raises:
        ValueError: if another process is transcribing the same paths into the same folder.
    """
    files, options, prefix = plan.files, plan.options, plan.prefix
    outputs = [_results_path(options, file.name) for file in files if options.output is not None]

    # Plain text grows on the terminal's last line, where a progress line would overwrite it.
    prints_text = options.output is None and options.format == "txt" and not options.is_listed
    is_line_taken = options.stream or (prints_text and sys.stdout.isatty())
    progress = terminal.Progress(is_shown=not is_line_taken)

    journal = None
    if options.output is not None and model_identity is not None and not options.stream:
        settings = model_identity, dataclasses.replace(options, overwrite=False)
        journal = BatchJournal(options.output, (plan.paths, options.suffix), settings)
        recorded = functools.partial(journal.transcribe, engine.transcribe)
        engine = dataclasses.replace(engine, transcribe=recorded)
    pipeline = Pipeline(
        engine, vad=options.vad, nbest=options.nbest, prompt=options.prompt, progress=progress.show
    )

    def transcribe(chosen: list[inputs.Input]) -> Iterator[Recording]:
        sources = (_open(file, engine.sample_rate, options) for file in chosen)
        if options.stream:
            return (_follow(pipeline, live, options, part_seconds) for live in sources)
        return pipeline.read_all(sources, options.channel)

    if options.output is None:
        texts.show(formats.HEADS.get(options.format, ""), end="")
    status = 2 if plan.keeps_results else 0
    with (
        exit_on_sigterm(),
        _keeping(journal, prefix),
        own_files.recording(outputs, overwrite=options.overwrite),
    ):
        remaining = files
        if journal is not None:
            remaining = _find_remaining(files, journal, options, prefix)
        pairs = zip(remaining, transcribe(remaining), strict=True)
        for number, (file, recording) in enumerate(pairs, start=len(files) - len(remaining) + 1):
            progress.begin(f"{number} of {len(files)}, {file.path}", file.path)
            if not _write(recording, options, progress, prefix, is_named=plan.shares_output):
                status = 2
            elif journal is not None:
                journal.note_finished(file, _results_path(options, file.name))
    return status


def _find_remaining(
    files: list[inputs.Input], journal: BatchJournal, options: Options, prefix: str
) -> list[inputs.Input]:
    """Finds the recordings that an interrupted run has not finished; tells if there was one."""
    remaining = [
        file for file in files if not journal.is_finished(file, _results_path(options, file.name))
    ]
    if journal.is_resumed:
        finished = f"{len(files) - len(remaining)} of {len(files)} recordings are finished"
        texts.show(f"{prefix}going on with an interrupted run; {finished}.", file=sys.stderr)
    return remaining


@contextlib.contextmanager
def _keeping(journal: BatchJournal | None, prefix: str) -> Iterator[None]:
    """Keeps the journal of a run, if it has one, and tells of it at Ctrl-C and SIGTERM."""
    if journal is None:
        yield
        return
    try:
        with journal:
            yield
    except _INTERRUPTIONS:
        texts.show(f"{prefix}interrupted; the same command goes on from here.", file=sys.stderr)
        raise


def _write(
    recording: Recording,
    options: Options,
    progress: terminal.Progress,
    prefix: str,
    *,
    is_named: bool,
) -> bool:
    """Decodes a recording and writes its results; False if that failed.

    The failure, and loud sound that gave no words, are told on standard error after `prefix`.
    """
    skipped: list[tuple[float, float]] = []

    def note_skipped(results: Iterable[Result]) -> Iterator[Result]:
        for result in results:
            skipped.extend(result.skipped)
            yield result

    recording = recording._replace(channels=list(map(note_skipped, recording.channels)))
    text, notices = "\n", []
    try:
        with _open_results(options, recording.name) as output:
            for text in formats.render(recording, options, is_named=is_named):
                progress.clear()
                texts.show(text, end="", file=output)
    except BrokenPipeError:
        skipped.clear()  # nobody reads on
        raise
    except (ValueError, OSError) as error:
        notices.append(str(error))
        return False
    finally:  # also at Ctrl-C, which is how a live stream ends
        if skipped:
            notices.append(terminal.describe_skipped(recording.path, skipped))
        progress.clear()
        if notices and options.output is None and not text.endswith("\n"):
            texts.show()  # ends the line that was cut off
        for notice in notices:
            texts.show(f"{prefix}{notice}", file=sys.stderr)
    return True


def _open(file: inputs.Input, sample_rate: int, options: Options) -> Source:
    """Opens a recording whose samples are read on demand."""
    open_tracks = functools.partial(
        inputs.open_tracks,
        file.path,
        sample_rate,
        stream=options.stream,
        raw=options.raw,
        audio_stream=options.audio_stream,
    )
    return Source(file.path, file.name, open_tracks)


def _follow(pipeline: Pipeline, source: Source, options: Options, part_seconds: float) -> Recording:
    """Transcribes a recording as a live stream, with the results of all channels in one series."""
    is_piped, channel = source.path == inputs.STANDARD_INPUT, options.channel
    # With `one_line` the final text holds the terminal's last line, which would be overwritten.
    is_line_free = sys.stderr.isatty() and not (options.one_line and sys.stdout.isatty())
    provisional = options.provisional or (is_piped and is_line_free)

    def results() -> Iterator[Result]:
        if channel is None:
            blocks = _sides.join_tracks(source.open_tracks())
            follow = pipeline.follow_all
        else:
            blocks = channel_choice.take_one(source.open_tracks(), source.path, channel)
            follow = functools.partial(pipeline.follow, channel=channel)
        if is_piped:
            blocks = _live.mark_stalls(blocks, pipeline.sample_rate)
        with terminal.ProvisionalLine() as line:
            for result in follow(blocks, part_seconds=part_seconds, provisional=provisional):
                if result.is_provisional:
                    line.show(result.words)
                else:
                    line.clear()
                    yield result

    return Recording(source.path, source.name, [results()])


@contextlib.contextmanager
def _open_results(options: Options, name: str) -> Iterator[TextIO]:
    """Opens standard output, or a file in `options.output` that gets its name when complete.

    An interruption leaves what was written so far under that name with ``.part`` after it. Such
    a file is replaced or removed only by a text that begins with all of it.
    """
    if options.output is None:
        yield sys.stdout
        return
    path = _results_path(options, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    with (
        locks.sole_writer_of_file(path),
        whole_file.draft(path) as draft,
        draft.open("w", encoding="utf-8") as file,
    ):
        file.write(formats.HEADS.get(options.format, ""))
        head_size = file.tell()
        try:
            yield file
        except _INTERRUPTIONS:
            if file.tell() > head_size:
                file.flush()
                unfinished = _name_unfinished(path, draft)
                unfinished.touch(draft.stat().st_mode)  # as private as the results
                shutil.copyfile(draft, unfinished)
            raise
    unfinished = _name_unfinished(path, path)
    if os.path.isfile(unfinished):  # unlike `Path`, this accepts a name that is too long
        unfinished.unlink()


def _name_unfinished(path: Path, written: Path) -> Path:
    """Finds the first of PATH.part, PATH.2.part, ... that is free or holds a start of `written`."""
    unfinished, number = path.with_name(f"{path.name}.part"), 1
    while os.path.lexists(unfinished) and not _begins_with(written, unfinished):
        number += 1
        unfinished = path.with_name(f"{path.name}.{number}.part")
    return unfinished


def _begins_with(whole: Path, start: Path) -> bool:
    """Tells whether a file begins with the contents of another one, which is not empty."""
    is_shorter = start.is_file() and 0 < start.stat().st_size <= whole.stat().st_size
    return is_shorter and whole.read_bytes().startswith(start.read_bytes())


def _results_path(options: Options, name: str) -> Path:
    """Returns the file in `options.output` for the recording of this name."""
    assert options.output is not None
    return options.output / f"{name}.{options.suffix}"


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
