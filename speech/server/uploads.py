"""Decodes the file of a request, which is data from a stranger.

All of it is decoded before any is transcribed. That takes a small share of the time, and a file
that is too long or unreadable gets its error before the answer has begun.
"""

import contextlib
import dataclasses
import math
import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import IO

import numpy as np

from ...core.guards import limits
from ..audio.files import containers, duration, reading, tracks
from ..audio.files.blocks import BLOCK, MOST_FRAMES, AudioError, OpenRecording
from . import notices
from .errors import ApiError, ClientGoneError
from .settings import Limits
from .space import Claim

_MEMORY_BYTES = 4_000_000  # of samples, about a minute at 16 kHz; more go to a temporary file
_SAMPLE_BYTES = np.dtype(np.float32).itemsize

# The only temporary files with a name, which would outlive a process that ends at once.
_copies: set[Path] = set()


class _TooLongError(Exception):
    """An upload holds more sound than is allowed."""


@dataclasses.dataclass(frozen=True)
class Track:
    """Where the samples of one audio stream are in `Sound.samples`."""

    offsets: range  # of its bytes
    num_channels: int

    @property
    def num_samples(self) -> int:
        """The length of each channel."""
        return len(self.offsets) // (self.num_channels * _SAMPLE_BYTES)


@dataclasses.dataclass(frozen=True)
class Sound:
    """The decoded samples of an upload."""

    samples: IO[bytes]  # float32, one track after the other, with its channels interleaved
    tracks: list[Track]
    seconds: float  # of the longest track

    def open_tracks(self, gone: Future[None]) -> list[Iterator[np.ndarray]]:
        """Returns each track's blocks ``[samples, channels]``, which stop once `gone` is done."""
        return [self._read(track, gone) for track in self.tracks]

    def _read(self, track: Track, gone: Future[None]) -> Iterator[np.ndarray]:
        block_bytes = BLOCK * track.num_channels * _SAMPLE_BYTES
        for offset in track.offsets[::block_bytes]:
            if gone.done():
                raise ClientGoneError
            self.samples.seek(offset)  # the tracks are read in turns
            content = self.samples.read(min(block_bytes, track.offsets.stop - offset))
            yield np.frombuffer(bytearray(content), np.float32).reshape(-1, track.num_channels)


def count_most_bytes(bounds: Limits, sample_rate: int) -> int:
    """Counts the temporary bytes of the largest request: the upload, its copy, and samples."""
    sample_bytes = math.ceil(bounds.max_seconds * sample_rate) * _SAMPLE_BYTES
    return 2 * bounds.max_bytes + sample_bytes


def remove_copies() -> None:
    """Removes the files that are being decoded, before the process ends without unwinding."""
    for path in _copies.copy():
        path.unlink(missing_ok=True)


def decode(
    upload: IO[bytes], sample_rate: int, max_seconds: float, gone: Future[None], claim: Claim
) -> Sound:
    """Decodes a file of any format that holds its own sound. The caller closes `Sound.samples`.

    A warning about the file, such as that it is cut off, is told to `notices`.

    Args:
        upload: the file, at its beginning; it gets closed. Its name and its type play no part.
        sample_rate: of the result, in Hz.
        max_seconds: most sound to accept, summed over the channels.
        gone: is done once the client has left.
        claim: holds the size of the upload, and afterwards that of the samples.

    Raises:
        ApiError: if it is unreadable or too long, or there is no room for it.
        ClientGoneError: once `gone` is done.
    """
    with _copy(upload, claim) as path, contextlib.ExitStack() as on_error:
        samples = on_error.enter_context(tempfile.SpooledTemporaryFile(_MEMORY_BYTES))

        def decode_track(number: int | None) -> Track:
            start, num_channels = samples.tell(), 1
            seconds_left = max_seconds - start / _SAMPLE_BYTES / sample_rate
            with containers.open_audio(path, audio_stream=number, is_upload=True) as file:
                for block in _read(path, file, sample_rate, seconds_left):
                    if gone.done():
                        raise ClientGoneError
                    claim.grow(block.size * _SAMPLE_BYTES)
                    samples.write(block.astype(np.float32, copy=False).tobytes())
                    num_channels = block.shape[1]
            return Track(range(start, samples.tell()), num_channels)

        try:
            with notices.collect() as warnings:
                decoded = tracks.open_each(path, decode_track, is_upload=True)
            _check_channels(path, sum(track.num_channels for track in decoded))
        except _TooLongError:
            raise ApiError(
                413,
                f"file: has more than {max_seconds:g} s of sound, summed over its channels; send "
                "it in parts, or start the server with a higher `--max-seconds`.",
                param="file",
                code="audio_too_long",
            ) from None
        except AudioError as error:
            message = str(error).replace(str(path), "file")
            raise ApiError(400, message, param="file", code="invalid_audio") from None
        on_error.pop_all()  # the samples stay open for the caller
    claim.resize(samples.tell())  # the copy is gone
    for message in warnings:
        notices.tell(message.replace(str(path), "file"))
    return Sound(samples, decoded, max(track.num_samples for track in decoded) / sample_rate)


@contextlib.contextmanager
def _copy(upload: IO[bytes], claim: Claim) -> Iterator[Path]:
    """Moves an upload to a temporary file with a name, since the reader needs a path."""
    upload_bytes = claim.num_bytes
    # Until the upload is closed, it and its copy both take room.
    claim.grow(upload_bytes)
    with tempfile.NamedTemporaryFile(prefix=notices.UPLOAD_PREFIX) as copy:
        path = Path(copy.name)
        _copies.add(path)
        try:
            with upload:
                shutil.copyfileobj(upload, copy)
            copy.flush()
            claim.resize(upload_bytes)
            yield path
        finally:
            _copies.discard(path)


def _check_channels(path: Path, num_channels: int) -> None:
    if num_channels > limits.UPLOAD_CHANNELS:
        raise AudioError(
            f"{path}: has {num_channels} channels; send at most {limits.UPLOAD_CHANNELS}."
        )


def _read(
    path: Path, file: OpenRecording, sample_rate: int, max_seconds: float
) -> Iterator[np.ndarray]:
    """Yields blocks ``[samples, channels]``; raises `_TooLongError` as early as it is known."""
    _check_channels(path, file.channels)
    # The length of an MP3 file may be an estimate, and a stream has none.
    is_known = file.frames < MOST_FRAMES and file.format != "MP3"
    if is_known and file.frames * file.channels > max_seconds * file.samplerate:
        raise _TooLongError
    # The duration that such a file claims may be rounded up.
    if not is_known and (duration.estimate_seconds(path, is_upload=True) or 0) > max_seconds + 1:
        raise _TooLongError
    num_values = 0
    for block in reading.convert(path, file, sample_rate):
        num_values += block.size
        if num_values > max_seconds * sample_rate:
            raise _TooLongError
        yield block
