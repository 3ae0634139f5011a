"""Opens real-world audio files, treating container headers as hints.

libsndfile is tried first.  A WAV file whose length field was never filled in takes its length from
the file size.  The streams of a chained Ogg file are joined.  Other formats (M4A, AMR, WMA, video)
are decoded by ffmpeg, if installed.
"""

import contextlib
import io
import math
import os
import pathlib
import struct
import tempfile
import warnings
from collections.abc import Iterator
from typing import BinaryIO

import numpy as np
import soundfile

from ...core.guards.paths import as_bytes
from . import _ffmpeg, _lengths, ogg_chains, sphere
from ._ffmpeg import TooLongError as TooLongError
from ._lengths import UNKNOWN as UNKNOWN

MOST_FRAMES = 1 << 40  # a greater length means unknown
BLOCK = 1 << 16  # frames that are read at once


class AudioError(ValueError):
    """A file that cannot be read as speech; the message names it and the remedy."""


class Sequential(soundfile.SoundFile):
    """A recording read front to back, for sources that cannot seek or have no known length."""

    def seekable(self) -> bool:
        """Returns False."""
        return False


@contextlib.contextmanager
def open_audio(
    path: pathlib.Path, *, audio_stream: int | None = None, upload_seconds: float | None = None
) -> Iterator[soundfile.SoundFile]:
    """Opens a recording; warns if it is truncated.

    Args:
        path: a file of any format that libsndfile or an installed ffmpeg reads.
        audio_stream: 1-based index, as in a video; by default the one that players choose.
        upload_seconds: if given, the file comes from a stranger. It must not refer to other files,
            and ffmpeg decodes little more than this much sound.

    Yields:
        The open file; a `Sequential` one where it cannot seek or its length is unknown.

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
                file = _open_plain(path, stack)
        except TypeError:  # of a name in .raw
            raise AudioError(
                f"{path}: not readable as audio: of no known format; convert it to FLAC or WAV."
            ) from None
        except soundfile.LibsndfileError as error:
            reason = error.error_string.strip()
        if file is not None and file.format == "OGG" and ogg_chains.is_chained(path):
            joined = stack.enter_context(tempfile.TemporaryFile())
            _join_links(path, file, joined, upload_seconds)
            joined.seek(0)
            file = stack.enter_context(soundfile.SoundFile(joined))
        if file is None:
            decoded = stack.enter_context(tempfile.TemporaryFile())
            file = _open_decoded(path, decoded, audio_stream, upload_seconds, reason)
            stack.enter_context(file)
        yield file


def read_blocks(
    file: soundfile.SoundFile, first: int, last: int | None, size: int = BLOCK
) -> Iterator[np.ndarray]:
    """Reads a range of frames in blocks, without trusting the header's length.

    Args:
        file: from `open_audio`, at its beginning.
        first: first frame.
        last: end frame, exclusive; None reads to the end.
        size: frames per block.

    Yields:
        ``[frames, channels]`` float32; fewer frames if the recording ends early.
    """
    position = 0
    # A file that cannot seek is read from its start, and the frames before `first` are dropped.
    if first and file.seekable():
        position = file.seek(first)
    while last is None or position < last:
        wanted = size if last is None else min(size, last - position)
        block = file.read(wanted, dtype="float32", always_2d=True)
        yield block[max(0, first - position) :]
        position += len(block)
        if len(block) < wanted:
            break


def _open_plain(path: pathlib.Path, stack: contextlib.ExitStack) -> soundfile.SoundFile:
    """Opens a format that libsndfile supports."""
    name = as_bytes(path)
    file = stack.enter_context(soundfile.SoundFile(name))
    if cut := _lengths.describe_cut(path, file):
        warnings.warn(f"{path}: is cut off {cut}.", stacklevel=4)
    start, _, data_bytes = _lengths.find_wave_data(path)
    if file.frames == 0 and 0 < data_bytes < UNKNOWN:  # the writer never filled in the length
        return stack.enter_context(soundfile.SoundFile(_with_length(path, start, data_bytes)))
    if file.frames > MOST_FRAMES or not file.seekable():
        return stack.enter_context(Sequential(name))
    return file


def _with_length(path: pathlib.Path, start: int, length: int) -> BinaryIO:
    """Makes an in-memory copy of a WAV file with its missing data length filled in."""
    content = path.read_bytes()
    return io.BytesIO(content[: start - 4] + struct.pack("<I", length) + content[start:])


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
                warnings.warn(
                    f"{path}: its stream {number} is damaged or no sound, and is left out.",
                    stacklevel=4,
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
