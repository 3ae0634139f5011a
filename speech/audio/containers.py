"""Opens real-world audio files, treating container headers as hints.

libsndfile is tried first.  A WAV file whose length field was never filled in takes its length from
the file size.  Files that were joined, as by `cat`, are read one after another, and so are the
streams of a chained Ogg file.  Other formats (M4A, AMR, WMA, video) are decoded by ffmpeg, if
installed.  Where sound is left out, a warning says so.
"""

import contextlib
import functools
import io
import math
import os
import pathlib
import tempfile
from collections.abc import Iterator, Sequence
from typing import BinaryIO

import numpy as np

from ...core.guards import extras, user_warnings
from ...core.guards.paths import as_bytes
from . import _ffmpeg, _lengths, joined_files, mp3, ogg_chains, sphere, streams
from ._ffmpeg import TooLongError as TooLongError  # which `open_audio` raises
from .blocks import (
    MOST_FRAMES,
    AudioError,
    Joined,
    OpenRecording,
    Part,
    Sequential,
    read_blocks,
)
from .file_bytes import Spliced

with extras.needed("speech"):
    import soundfile

_NEGLIGIBLE_SECONDS = 0.2  # two of the longest frames of MP3, by which its lengths may differ
_MPEG_FORMAT_TAGS = (b"\x50\0", b"\x55\0")  # in the first chunk of WAV
_HEAD_BYTES = 22  # up to the end of that tag


@contextlib.contextmanager
def open_audio(
    path: pathlib.Path,
    *,
    audio_stream: int | None = None,
    upload_seconds: float | None = None,
    whole: bool = True,
) -> Iterator[OpenRecording]:
    """Opens a recording; warns if it is truncated, or some of it cannot be read.

    Args:
        path: a file of any format that libsndfile or an installed ffmpeg reads.
        audio_stream: the audio stream (track), counted from 1. By default it is the one that
            players choose, and a notice is logged if there are others.
        upload_seconds: if given, the file comes from a stranger. It must not refer to other files,
            and ffmpeg decodes little more than this much sound.
        whole: False reads as releases up to 0.6.0 did, which took libsndfile's word for the end.

    Yields:
        The open file, for `read_blocks`.

    Raises:
        AudioError: if the file is not readable audio.
        TooLongError: if ffmpeg finds an upload too long. The caller measures all others.
    """
    if not os.path.isfile(path):
        raise AudioError(f"{path}: there is no such file; correct the path.")
    with contextlib.ExitStack() as stack:
        file, reason = None, "libsndfile reads only the first audio stream"
        try:
            if audio_stream in (None, 1):
                file = _open_whole(path, stack) if whole else _open_as_released(path, stack)
        except TypeError:  # of a name in .raw
            raise AudioError(
                f"{path}: not readable as audio: of no known format; convert it to FLAC or WAV."
            ) from None
        except OSError as error:
            raise AudioError(f"{path}: not readable as audio: {error.strerror}.") from None
        except soundfile.LibsndfileError as error:
            reason = error.error_string.strip()
        is_ogg = file is not None and file.format == "OGG"
        if is_ogg and audio_stream is None:
            with path.open("rb") as source:
                streams.log_unread(path, ogg_chains.count_audio_streams(source), 1)
        if isinstance(file, soundfile.SoundFile) and is_ogg and ogg_chains.is_chained(path):
            joined = stack.enter_context(tempfile.TemporaryFile())
            _join_links(path, file, joined, upload_seconds)
            joined.seek(0)
            file = stack.enter_context(soundfile.SoundFile(joined))
        if file is None:
            decoded = stack.enter_context(tempfile.TemporaryFile())
            file = _open_decoded(path, decoded, audio_stream, upload_seconds, reason)
            stack.enter_context(file)
            _warn(path, joined_files.describe_undecoded(path))
        yield file


def may_end_early(path: pathlib.Path) -> bool:
    """Tells by the first bytes of a file whether `open_audio` may give more of it with `whole`.

    That is so for MP3, and for WAV and AIFF of another size than they declare. Joined files of
    other formats, such as FLAC, do not show it there.
    """
    try:
        with path.open("rb") as source:
            head, size = source.read(_HEAD_BYTES), source.seek(0, os.SEEK_END)
            if path.suffix.lower() == ".mp3" or mp3.is_at_start(source):
                return True
    except OSError:  # which reading the sound will report
        return False
    is_mpeg_in_wave = head[12:16] == b"fmt " and head[20:22] in _MPEG_FORMAT_TAGS
    return is_mpeg_in_wave or joined_files.read_size(head) not in (None, size)


def _open_whole(path: pathlib.Path, stack: contextlib.ExitStack) -> OpenRecording:
    """Opens a format that libsndfile supports, with all the sound that the file holds."""
    source = stack.enter_context(path.open("rb"))
    # MP3 comes first, since its decoder complains on standard error as it opens joined files.
    if mp3.is_at_start(source) and (recording := _open_mp3(path, source)):
        return recording
    spans = joined_files.split(path, source)
    if len(spans) > 1:
        with _open_span(source, spans[0]) as first:
            if _is_mpeg(first) and (recording := _open_mp3(path, source)):
                return recording
            return Joined(path, _find_parts(path, source, spans), first.format, first.subtype)
    file = stack.enter_context(soundfile.SoundFile(as_bytes(path)))
    if _is_mpeg(file):  # within WAV, after other bytes, or of a free bit rate
        return _open_mp3(path, source) or stack.enter_context(Sequential(as_bytes(path)))
    _warn(path, _lengths.describe_surplus(source, file))
    return _mend(path, source, file, stack)


def _open_as_released(path: pathlib.Path, stack: contextlib.ExitStack) -> soundfile.SoundFile:
    """Opens a format that libsndfile supports, up to where it ends; warns if more follows."""
    source = stack.enter_context(path.open("rb"))
    file = stack.enter_context(soundfile.SoundFile(as_bytes(path)))
    if file.format == "RF64" and file.frames == 0:  # which a run may have skipped as empty
        return file
    file = _mend(path, source, file, stack)
    if _is_mpeg(file) or len(joined_files.split(path, source)) > 1:
        whole = _open_whole(path, stack)
        seconds = file.frames / file.samplerate
        if whole.frames / whole.samplerate > seconds + _NEGLIGIBLE_SECONDS:
            _warn(
                path,
                f"is read only up to {seconds:.1f} s, as when this run began; a new run reads all",
            )
    return file


def _is_mpeg(file: soundfile.SoundFile) -> bool:
    return file.subtype.startswith("MPEG")


def _open_mp3(path: pathlib.Path, source: BinaryIO) -> Joined | None:
    """Opens the MPEG frames of a file; None if none are found."""
    layout = mp3.find_layout(path)
    if not layout.streams:
        return None
    _warn(path, mp3.describe_damage(layout))
    parts = [mp3.as_part(source, stream) for stream in layout.streams]
    return Joined(path, parts, "MP3", "MPEG_LAYER_III")


def _mend(
    path: pathlib.Path, source: BinaryIO, file: soundfile.SoundFile, stack: contextlib.ExitStack
) -> soundfile.SoundFile:
    """Opens a file anew if its header has no length, or it cannot seek; warns if it is cut off."""
    if cut := _lengths.describe_cut(path, source, file):
        _warn(path, f"is cut off {cut}")
    if file.frames == 0:
        whole_span = range(path.stat().st_size)
        return stack.enter_context(_open_span(source, whole_span))
    if file.frames > MOST_FRAMES or not file.seekable():
        return stack.enter_context(Sequential(as_bytes(path)))
    return file


def _find_parts(path: pathlib.Path, source: BinaryIO, spans: Sequence[range]) -> list[Part]:
    """Makes a part of each of some joined files; warns of those that cannot be opened."""

    def read(span: range, first: int, size: int) -> Iterator[np.ndarray]:
        with _open_span(source, span) as file:
            yield from read_blocks(file, first, None, size)

    parts, damaged = [], []
    for number, span in enumerate(spans, start=1):
        try:
            with _open_span(source, span) as file:
                read_span = functools.partial(read, span)
                parts.append(Part(file.samplerate, file.channels, file.frames, read_span))
        except soundfile.LibsndfileError:
            damaged.append(number)
    if damaged:
        _warn(
            path,
            f"of its {len(spans)} joined files, {len(damaged)} are damaged and left out, "
            f"from number {damaged[0]} on",
        )
    return parts


def _open_span(source: BinaryIO, span: range) -> soundfile.SoundFile:
    """Opens some bytes of a file as a recording by themselves."""
    pieces = _lengths.fill_in(source, span)
    file = soundfile.SoundFile(Spliced(source, pieces))
    if file.frames <= MOST_FRAMES and file.seekable():
        return file
    file.close()
    return Sequential(Spliced(source, pieces))


def _warn(path: pathlib.Path, fault: str | None) -> None:
    if fault is not None:
        user_warnings.warn(f"{path}: {fault}.")


def _join_links(
    path: pathlib.Path, first: soundfile.SoundFile, target: BinaryIO, upload_seconds: float | None
) -> None:
    """Decodes all streams of a chained Ogg file into one AU file, which may exceed 4 GB."""
    rate, channels = first.samplerate, first.channels
    max_frames = math.inf if upload_seconds is None else (upload_seconds + 1) * rate / channels
    with (
        path.open("rb") as chain,
        soundfile.SoundFile(target, "w", rate, channels, "PCM_16", format="AU") as joined,
    ):
        for number, content in enumerate(ogg_chains.split(chain), start=1):
            try:
                with soundfile.SoundFile(io.BytesIO(content.read())) as link:
                    check_link(path, number, link, rate, channels)
                    for block in read_blocks(link, 0, None):
                        joined.write(np.clip(block, -1.0, 1.0))
                        if joined.frames > max_frames:
                            raise TooLongError(f"it holds more than {upload_seconds:g} s")
            except soundfile.LibsndfileError:
                user_warnings.warn(
                    f"{path}: its stream {number} is damaged or no sound, and is left out."
                )


def check_link(
    path: pathlib.Path, number: int, link: soundfile.SoundFile, rate: int, channels: int
) -> None:
    """Refuses a stream of a chained Ogg file that does not go on as the first one began."""
    if (link.samplerate, link.channels) != (rate, channels):
        raise AudioError(
            f"{path}: its stream {number} has {link.channels} channel(s) at {link.samplerate} Hz, "
            f"and its first {channels} at {rate}; convert it by ffmpeg to FLAC or WAV."
        )


def _open_decoded(
    path: pathlib.Path,
    target: BinaryIO,
    audio_stream: int | None,
    upload_seconds: float | None,
    reason: str,
) -> soundfile.SoundFile:
    """Decodes with ffmpeg a file that libsndfile refused for `reason`."""
    remedy = sphere.find_remedy(path)
    if remedy is None and not _ffmpeg.is_installed():
        remedy = f"{reason}; convert it to FLAC or WAV, or install ffmpeg, which reads most formats"
    if remedy is None:
        try:
            _ffmpeg.decode(path, target, audio_stream, upload_seconds)
            target.seek(0)
            return soundfile.SoundFile(target)
        except TooLongError:
            raise
        except ValueError as error:
            remedy = str(error)
        except soundfile.LibsndfileError:
            remedy = "ffmpeg finds no sound in it; convert it to FLAC or WAV"
    raise AudioError(f"{path}: not readable as audio: {remedy}.") from None
