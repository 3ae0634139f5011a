"""Reads many segments of one recording in one pass.

Opening a file for each segment would take quadratic time: an MP3 file is searched whole as it is
opened, and FFmpeg's formats are decoded from their beginning.
"""

import collections
import contextlib
import pathlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ..guards import extras, user_warnings
from . import lost_sound, reading
from .blocks import MOST_FRAMES, AudioError, Joined, OpenRecording, Window
from .containers import open_audio

with extras.needed("speech"):
    import soundfile

# By which the stated length of a whole recording may be off. Toolkits round it, some to tenths.
_ROUNDING_SECONDS = 0.1
# By which a segment may reach beyond an MP3 file. Programs disagree on its length by some frames.
_MP3_EXCESS_SECONDS = 0.5
_LOSSY_FORMATS = ("OGG", "MP3")  # of libsndfile, whose decoders carry a state over a seek


class Segment(NamedTuple):
    """A part of a recording; `reading.read` describes the fields."""

    start: float | None
    end: float | None
    channel: int | None


def read(
    path: pathlib.Path,
    segments: Sequence[Segment],
    sample_rate: int,
    *,
    max_seconds: float,
    whole: bool,
    checks_end: bool,
) -> Iterator[tuple[int, np.ndarray | AudioError]]:
    """Yields each segment's index with its samples or its `AudioError`, in order of start time.

    Args:
        path: the recording.
        segments: in any order; they may overlap.
        sample_rate: Hz of the results.
        max_seconds: longest segment to accept.
        whole: see `reading.read`.
        checks_end: whether to reject a segment that reaches the end of a truncated file, or lies
            well beyond the end of an MP3 file; and to accept a rounded length of the full file.
    """
    pending = collections.deque(sorted(range(len(segments)), key=lambda i: segments[i].start or 0))
    losses: list[str] = []  # reports of audio that the file lacks, such as a truncated end
    has_refused = False
    # Each pass opens the file once; the `break` below starts another pass.
    while pending:
        with contextlib.ExitStack() as stack:
            try:
                with lost_sound.collect(losses):
                    file = _allow_seeking(stack.enter_context(open_audio(path, whole=whole)), stack)
            except AudioError as error:
                yield from ((index, error) for index in pending)
                return
            while pending:
                index = pending.popleft()
                try:
                    with lost_sound.collect(losses):
                        known = losses if checks_end else None
                        result = _read_one(
                            path, file, segments[index], sample_rate, max_seconds, known
                        )
                except AudioError as error:
                    result, has_refused = error, True
                yield index, result
                # libsndfile's decoder is not reused after an error, nor for a lossy format, where
                # its state would carry over a seek into the next segment.
                is_failed = isinstance(result, AudioError)
                if isinstance(file, soundfile.SoundFile) and (
                    is_failed or file.format in _LOSSY_FORMATS
                ):
                    break  # to open it anew, which costs little here
    # With `checks_end`, the error of a rejected segment takes the place of this warning.
    if losses and not (checks_end and has_refused):
        user_warnings.warn(f"{losses[0]}.")


def _allow_seeking(file: OpenRecording, stack: contextlib.ExitStack) -> OpenRecording:
    """Wraps a recording in a `Window` if it can only be read from its beginning."""
    if isinstance(file, Joined):
        # `Joined.read_from` decodes a part from its start if it is resampled or of unknown length.
        can_seek = file.frames < MOST_FRAMES and len({x.samplerate for x in file.parts}) == 1
    else:
        can_seek = isinstance(file, soundfile.SoundFile) and file.seekable()
    return file if can_seek else stack.enter_context(contextlib.closing(Window(file)))


def _read_one(
    path: pathlib.Path,
    file: OpenRecording,
    segment: Segment,
    sample_rate: int,
    max_seconds: float,
    losses: list[str] | None,
) -> np.ndarray:
    """Reads one segment of an open recording.

    `losses` has the reports of missing audio, and reading may add to it. Unless it is None, the
    segment's end is checked, as `checks_end` of `read` describes.
    """
    start, end, channel = segment
    # `reading.read_part` expects the file at its beginning.
    if isinstance(file, soundfile.SoundFile) and file.tell():
        file.seek(0)
    if losses is None:
        return reading.read_part(path, file, sample_rate, start, end, channel, max_seconds)

    # A `Window` buffers all that `_ends_by` decodes, so an overlong segment is left to fail below.
    is_from_start = not start and end is not None and end <= max_seconds
    if (
        is_from_start
        and end
        and _ends_by(file, end)
        and not _ends_by(file, end - _ROUNDING_SECONDS)
    ):
        end = None  # `end` is just the file's length, rounded up.
    waveform = reading.read_part(path, file, sample_rate, start, end, channel, max_seconds)
    reached = (start or 0) + len(waveform) / sample_rate
    # A segment that reaches the end of a truncated file may lack words of its transcript.
    if (end is None or _ends_by(file, reached + _ROUNDING_SECONDS)) and losses:
        raise AudioError(f"{losses[0]}; copy it again, or leave it out.")
    if end is not None and end > reached + _MP3_EXCESS_SECONDS:
        raise reading.cannot_cut(path, start, end, reached)
    return waveform


def _ends_by(file: OpenRecording, seconds: float) -> bool:
    """Tells whether a recording has no sound after a time."""
    frame = round(seconds * file.samplerate)
    return file.ends_by(frame) if isinstance(file, Window) else file.frames <= frame
