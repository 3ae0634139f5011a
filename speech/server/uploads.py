"""Decodes the file of a request, which is data from a stranger.

All of it is decoded before any is transcribed. That takes a small share of the time, and a file
that is too long or unreadable gets its error before the answer has begun.
"""

import contextlib
import dataclasses
import shutil
import tempfile
import warnings
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import IO

import numpy as np

from ...core.guards import limits
from ..audio import containers, reading
from .errors import ApiError, ClientGoneError

_PREFIX = "gossamer-upload-"  # of temporary files
_MEMORY_BYTES = 4_000_000  # of samples, about a minute at 16 kHz; more go to a temporary file


@dataclasses.dataclass(frozen=True)
class Sound:
    """The decoded samples of an upload."""

    samples: IO[bytes]  # float32, with the channels interleaved
    num_channels: int
    seconds: float

    def blocks(self, gone: Future[None]) -> Iterator[np.ndarray]:
        """Yields ``[samples, channels]``; raises `ClientGoneError` once `gone` is done."""
        block_bytes = containers.BLOCK * self.num_channels * np.dtype(np.float32).itemsize
        self.samples.seek(0)
        while content := self.samples.read(block_bytes):
            if gone.done():
                raise ClientGoneError
            yield np.frombuffer(bytearray(content), np.float32).reshape(-1, self.num_channels)


def ignore_warnings() -> None:
    """Silences the warnings about uploads that are cut off, for the whole process.

    Python remembers each warning that it has shown, and each of these names another temporary
    file. So they would take ever more memory.
    """
    warnings.filterwarnings("ignore", message=f".*{_PREFIX}", category=UserWarning)


def decode(upload: IO[bytes], sample_rate: int, max_seconds: float, gone: Future[None]) -> Sound:
    """Decodes a file of any format that holds its own sound. The caller closes `Sound.samples`.

    Args:
        upload: the file, at its beginning. Its name and its declared type play no part.
        sample_rate: of the result, in Hz.
        max_seconds: most sound to accept, summed over the channels.
        gone: is done once the client has left.

    Raises:
        ApiError: if it is unreadable or too long.
        ClientGoneError: once `gone` is done.
    """
    with tempfile.NamedTemporaryFile(prefix=_PREFIX) as copy, contextlib.ExitStack() as on_error:
        shutil.copyfileobj(upload, copy)  # ffmpeg needs a path
        copy.flush()
        samples = on_error.enter_context(tempfile.SpooledTemporaryFile(_MEMORY_BYTES))
        num_samples, num_channels = 0, 1
        try:
            for block in _read(Path(copy.name), sample_rate, max_seconds):
                if gone.done():
                    raise ClientGoneError
                samples.write(block.astype(np.float32, copy=False).tobytes())
                num_samples, num_channels = num_samples + len(block), block.shape[1]
        except containers.TooLongError:
            raise ApiError(
                413,
                f"file: has more than {max_seconds:g} s of sound, summed over its channels; send "
                "it in parts, or start the server with a higher `--max-seconds`.",
                param="file",
                code="audio_too_long",
            ) from None
        except containers.AudioError as error:
            message = str(error).replace(copy.name, "file")
            raise ApiError(400, message, param="file", code="invalid_audio") from None
        on_error.pop_all()
    return Sound(samples, num_channels, num_samples / sample_rate)


def _read(path: Path, sample_rate: int, max_seconds: float) -> Iterator[np.ndarray]:
    """Yields blocks ``[samples, channels]``; raises `TooLongError` as early as it is known."""
    with containers.open_audio(path, upload_seconds=max_seconds) as file:
        if file.channels > limits.UPLOAD_CHANNELS:
            raise containers.AudioError(
                f"{path}: has {file.channels} channels; send at most {limits.UPLOAD_CHANNELS}."
            )
        # The length of an MP3 file is an estimate, and a stream has none.
        is_known = file.frames < containers.MOST_FRAMES and file.format != "MP3"
        if is_known and file.frames * file.channels > max_seconds * file.samplerate:
            raise containers.TooLongError
        num_values = 0
        for block in reading.convert(path, file, sample_rate):
            num_values += block.size
            if num_values > max_seconds * sample_rate:
                raise containers.TooLongError
            yield block
