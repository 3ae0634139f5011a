"""Open recordings, which are read in blocks: those of libsndfile, and those made of parts."""

import collections
import dataclasses
import pathlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ..guards import extras, limits

with extras.needed("speech"):
    import soundfile

MOST_FRAMES = 1 << 40  # a greater length means unknown
BLOCK = 1 << 16  # frames that are read at once


class AudioError(ValueError):
    """A file that cannot be read as speech; the message names it and the remedy."""


class Sequential(soundfile.SoundFile):
    """A recording read front to back, for sources that cannot seek or have no known length."""

    def seekable(self) -> bool:
        """Returns False."""
        return False


class Part(NamedTuple):
    """A stretch of a recording that is decoded by itself."""

    samplerate: int  # Hz
    channels: int
    frames: int  # at least `MOST_FRAMES` if unknown
    read: Callable[[int, int], Iterator[np.ndarray]]  # blocks, given first frame and block size


@dataclasses.dataclass(frozen=True)
class Joined:
    """Parts that follow each other, at the highest of their sample rates and channel counts.

    Its attributes have the names and meanings that `soundfile.SoundFile` gives them.
    """

    path: pathlib.Path
    parts: Sequence[Part]
    format: str
    subtype: str

    def __post_init__(self):
        for part in self.parts:
            check_rate(self.path, part.samplerate)

    @property
    def samplerate(self) -> int:
        """Frames per second."""
        return max(part.samplerate for part in self.parts)

    @property
    def channels(self) -> int:
        """Samples per frame."""
        return max(part.channels for part in self.parts)

    @property
    def frames(self) -> int:
        """The length; at least `MOST_FRAMES` if that of a part is unknown."""
        rate = self.samplerate
        return sum(round(part.frames * rate / part.samplerate) for part in self.parts)

    def read_from(self, first: int, size: int) -> Iterator[np.ndarray]:
        """Yields blocks ``[frames, channels]`` of about `size` frames, from frame `first` on."""
        rate, channels = self.samplerate, self.channels
        to_skip = first  # frames that are still to be passed over
        for part in self.parts:
            # A part that is resampled or of unknown length is decoded from its start, and the loop
            # below drops the frames to skip. Any other part seeks, or is skipped entirely.
            if part.samplerate != rate:
                source_blocks = part.read(0, max(1, size * part.samplerate // rate))
                blocks = resample(self.path, source_blocks, part.samplerate, rate)
            elif part.frames >= MOST_FRAMES:
                blocks = part.read(0, size)
            elif to_skip < part.frames:
                blocks, to_skip = part.read(to_skip, size), 0
            else:
                blocks, to_skip = (), to_skip - part.frames
            for block in blocks:
                block, to_skip = block[to_skip:], max(0, to_skip - len(block))
                if part.channels != channels:
                    block = block.mean(axis=1, keepdims=True).repeat(channels, axis=1)
                yield block


class Window:
    """Gives random access, with non-decreasing start positions, to a recording that cannot seek.

    It decodes the recording once, and buffers the blocks from the latest start position on, so
    reads may overlap. Its attributes mirror those of `soundfile.SoundFile`.
    """

    def __init__(self, file: "OpenRecording"):
        self.samplerate: int = file.samplerate
        self.channels: int = file.channels
        self.frames: int = file.frames
        self.format: str = file.format
        self.subtype: str = file.subtype
        self._blocks = read_blocks(file, 0, None)
        self._kept: collections.deque[np.ndarray] = collections.deque()
        self._start = self._end = 0  # the frames of the kept blocks
        self._error: Exception | None = None  # which ended the decoding

    def read_from(self, first: int, size: int) -> Iterator[np.ndarray]:
        """Yields blocks ``[frames, channels]`` from frame `first` on; `size` is ignored."""
        # Drop the blocks that end by `first`, since no later read starts before it.
        while self._kept or self._decode():
            if self._start + len(self._kept[0]) > first:
                break
            self._start += len(self._kept.popleft())
        index = 0
        while index < len(self._kept) or self._decode():
            offset = first - self._start if index == 0 else 0
            yield self._kept[index][offset:]
            index += 1
        if self._error is not None:
            raise self._error

    def ends_by(self, frame: int) -> bool:
        """Whether the recording has at most `frame` frames; decodes up to there to find out."""
        while self._end <= frame and self._decode():
            pass
        return self._end <= frame

    def close(self) -> None:
        """Ends the decoding."""
        self._blocks.close()

    def _decode(self) -> bool:
        """Decodes and buffers one more block; returns False at the end or after an error."""
        try:
            block = next(self._blocks, None)
        except (AudioError, soundfile.LibsndfileError) as error:
            block, self._error = None, error
        if block is not None:
            self._kept.append(block)
            self._end += len(block)
        return block is not None


OpenRecording = soundfile.SoundFile | Joined | Window


def read_blocks(
    file: OpenRecording, first: int, last: int | None, size: int = BLOCK
) -> Generator[np.ndarray]:
    """Reads a range of frames in blocks, without trusting the header's length.

    Args:
        file: from `open_audio`, at its beginning.
        first: first frame.
        last: end frame, exclusive; None reads to the end.
        size: frames per block.

    Yields:
        ``[frames, channels]`` float32; fewer frames if the recording ends early.
    """
    if isinstance(file, Joined | Window):
        position = first
        for block in file.read_from(first, size):
            yield block if last is None else block[: last - position]
            position += len(block)
            if last is not None and position >= last:
                break
        return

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


def check_rate(path: pathlib.Path, file_rate: int) -> None:
    """Raises `AudioError` for an implausible sample rate."""
    low, high = limits.SAMPLE_RATES
    if not low <= file_rate <= high:
        raise AudioError(
            f"{path}: claims {file_rate:,} samples per second, not {low:,} to {high:,}; "
            "correct its header, or convert it."
        )


def resample(
    path: pathlib.Path, blocks: Iterable[np.ndarray], file_rate: int, sample_rate: int
) -> Iterator[np.ndarray]:
    """Converts blocks ``[frames, channels]`` from `file_rate` to `sample_rate`."""
    try:
        import soxr  # an exported recognizer works without, on recordings of its own rate
    except ImportError:
        raise AudioError(
            f"{path}: has {file_rate} samples per second instead of {sample_rate}; convert it, or "
            "install soxr."
        ) from None
    resampler, block = None, np.zeros((0, 1), np.float32)
    for block in blocks:
        if resampler is None:
            channels = block.shape[1]
            resampler = soxr.ResampleStream(file_rate, sample_rate, channels, quality="HQ")
        yield resampler.resample_chunk(np.ascontiguousarray(block))
    if resampler is not None:
        # An empty last block flushes the samples that the resampler's filter still holds.
        yield resampler.resample_chunk(block[:0], last=True)
