"""Reads many segments of one recording in one pass.

Opening a file for each segment would take quadratic time: an MP3 file is searched whole as it is
opened, and FFmpeg's formats are decoded from their beginning. A recording that cannot seek is read
through a `Window`, which decodes it once and buffers the audio that later segments may need.
"""

import collections
import contextlib
import functools
import pathlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ....core.guards import extras, user_warnings
from . import lost_sound, reading
from .blocks import MOST_FRAMES, AudioError, Joined, OpenRecording, Tap, Window
from .containers import open_audio

with extras.needed("speech"):
    import soundfile

# By which the stated length of a whole recording may be off. Toolkits round it, some to tenths.
_ROUNDING_SECONDS = 0.1
# By which a segment may end after its recording, as in Kaldi's `extract-segments`. Annotators pad
# the last segment, and programs disagree on the length of an MP3 file by some frames.
_OVERSHOOT_SECONDS = 0.5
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
    allows_overshoot: bool = True,
    notices_cut_frames: bool = True,
    tap: Tap | None = None,
) -> Iterator[tuple[int, np.ndarray | AudioError]]:
    """Yields each segment's index with its samples or its `AudioError`, in order of start time.

    Args:
        path: the recording.
        segments: in any order; they may overlap.
        sample_rate: Hz of the results.
        max_seconds: longest segment to accept.
        whole: False stops early in concatenated files, as releases up to 0.6.0 did.
        checks_end: whether to reject a segment that reaches the end of a truncated file, or lies
            well beyond the end of an MP3 file; and to accept a rounded length of the full file.
        allows_overshoot: whether a segment may end up to half a second after the recording.
        notices_cut_frames: whether a file that declares no length counts as truncated if its last
            frame is incomplete.
        tap: is shown all blocks of the recording, which is then decoded once, from front to back.
            It does not see the end if the decoder fails.
    """
    by_start = sorted(range(len(segments)), key=lambda index: segments[index].start or 0)
    pending = collections.deque(by_start)
    losses: list[str] = []  # `lost_sound.collect` adds reports of missing audio, as by truncation
    collect_losses = functools.partial(
        lost_sound.collect, losses, notices_cut_frames=notices_cut_frames
    )
    losses_to_check = losses if checks_end else None
    has_rejected = False
    # Each pass opens the file, and reads segments for as long as its decoder can be reused.
    while pending:
        with contextlib.ExitStack() as stack:
            try:
                with collect_losses():
                    file = stack.enter_context(open_audio(path, whole=whole))
                    file = _allow_seeking(file, stack, tap)
            except AudioError as error:
                yield from ((index, error) for index in pending)
                return
            while pending:
                index = pending.popleft()
                segment = segments[index]
                if allows_overshoot:
                    overshoot = _OVERSHOOT_SECONDS
                elif checks_end and not segment.start:  # It may mean the whole recording.
                    overshoot = _ROUNDING_SECONDS
                else:
                    overshoot = reading.TIME_ROUNDING
                try:
                    with collect_losses():
                        result = _read_one(
                            path,
                            file,
                            segment,
                            sample_rate,
                            max_seconds,
                            overshoot,
                            losses_to_check,
                        )
                except AudioError as error:
                    if tap and isinstance(file, Window) and file.has_failed:
                        # A decoder that seeks may still read what lies beside the damage.
                        tap = None
                        pending.appendleft(index)
                        break
                    result, has_rejected = error, True
                yield index, result
                if _needs_reopening(file, has_failed=isinstance(result, AudioError)):
                    break
            if tap and isinstance(file, Window):
                with lost_sound.collect([]):  # No segment lacks what is lost there.
                    file.drain()
    # With `checks_end`, the error of a rejected segment takes the place of this warning.
    if losses and not (checks_end and has_rejected):
        user_warnings.warn(f"{losses[0]}.")


def _needs_reopening(file: OpenRecording, *, has_failed: bool) -> bool:
    """Whether the next segment needs a fresh decoder, which is cheap with libsndfile.

    libsndfile's decoder is not reused after an error, nor for a lossy format, where its state would
    carry over a seek into the next segment.
    """
    return isinstance(file, soundfile.SoundFile) and (has_failed or file.format in _LOSSY_FORMATS)


def _allow_seeking(
    file: OpenRecording, stack: contextlib.ExitStack, tap: Tap | None
) -> OpenRecording:
    """Wraps a recording in a `Window` if it must be read from its beginning."""
    if tap:
        can_seek = False
    elif isinstance(file, Joined):
        # `Joined.read_from` decodes a part from its start if it is resampled or of unknown length.
        can_seek = file.frames < MOST_FRAMES and len({x.samplerate for x in file.parts}) == 1
    else:
        can_seek = isinstance(file, soundfile.SoundFile) and file.seekable()
    return file if can_seek else stack.enter_context(contextlib.closing(Window(file, tap)))


def _read_one(
    path: pathlib.Path,
    file: OpenRecording,
    segment: Segment,
    sample_rate: int,
    max_seconds: float,
    overshoot: float,
    losses: list[str] | None,
) -> np.ndarray:
    """Reads one segment of an open recording, as mono samples at `sample_rate`.

    `losses` has the reports of audio that the file lacks, and reading may add to it. With None, the
    segment is simply read. With a list, it must also be complete, so that it fits its transcript:
    it may neither reach the end of a truncated file, nor lie well beyond the end of any file.
    """
    start, end, channel = segment
    # `reading.read_part` expects the file at its beginning.
    if isinstance(file, soundfile.SoundFile) and file.tell():
        file.seek(0)
    waveform = reading.read_part(
        path, file, sample_rate, start, end, channel, max_seconds, overshoot
    )
    if losses is None:
        return waveform
    actual_end = (start or 0) + len(waveform) / sample_rate
    reaches_file_end = end is None or _ends_by(file, actual_end + _ROUNDING_SECONDS)
    if reaches_file_end and losses:
        raise AudioError(f"{losses[0]}; copy it again, or leave it out.")
    # `read_part` lets a segment run past the end of an MP3 file, whose length is imprecise.
    if end is not None and end > actual_end + _OVERSHOOT_SECONDS:
        raise reading.cannot_cut(path, start, end, actual_end)
    return waveform


def _ends_by(file: OpenRecording, seconds: float) -> bool:
    """Tells whether a recording has no sound after a time."""
    frame = round(seconds * file.samplerate)
    return file.ends_by(frame) if isinstance(file, Window) else file.frames <= frame
