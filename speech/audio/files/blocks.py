"""Reads open recordings in blocks ``[frames, channels]``; a frame is one sample of each channel.

An open recording is a `soundfile.SoundFile`, a `Joined` of several separately decoded parts, such
as concatenated files, or a `Window` that buffers a recording that cannot seek.
"""

import collections
import dataclasses
import pathlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ....core.guards import extras, limits

with extras.needed("speech"):
    import soundfile

MOST_FRAMES = 1 << 40  # a greater length means unknown
BLOCK = 1 << 16  # frames that are read at once


class AudioError(ValueError):
    """A file that cannot be read as speech; the message names it and the remedy."""


class Sequential(soundfile.SoundFile):
    """A recording read front to back, for sources that cannot seek or have no known length."""

    def seekable(self) -> bool:
        """Returns False, which keeps soundfile from seeking after each read."""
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
        """Yields blocks ``[frames, channels]`` of about `size` frames, from frame `first` on.

        All parts are converted to the common sample rate and channel count. For parts of 100 and 50
        frames, `first` = 120 skips the first part, and reads the second from its frame 20.
        """
        rate, channels = self.samplerate, self.channels
        frames_to_skip = first
        for part in self.parts:
            if part.samplerate != rate:  # It cannot seek, since the resampler has a state.
                size_at_part_rate = max(1, size * part.samplerate // rate)
                blocks = resample(self.path, part.read(0, size_at_part_rate), part.samplerate, rate)
            elif part.frames >= MOST_FRAMES:  # It cannot seek, since its length is unknown.
                blocks = part.read(0, size)
            elif frames_to_skip < part.frames:
                blocks = part.read(frames_to_skip, size)
                frames_to_skip = 0
            else:  # The whole part lies before `first`.
                frames_to_skip -= part.frames
                continue
            for decoded in blocks:
                block = decoded[frames_to_skip:]  # in place of a seek
                frames_to_skip = max(0, frames_to_skip - len(decoded))
                if part.channels != channels:
                    mono = block.mean(axis=1, keepdims=True)
                    block = mono.repeat(channels, axis=1)
                yield block


class Window:
    """Gives random access, with non-decreasing start positions, to a recording that cannot seek.

    It decodes the recording once, and buffers the blocks from the latest start position on, so
    reads may overlap. Its attributes mirror those of `soundfile.SoundFile`. All blocks pass through
    `tap`, if there is one.
    """

    def __init__(self, file: "OpenRecording", tap: "Tap | None" = None):
        self.samplerate: int = file.samplerate
        self.channels: int = file.channels
        self.frames: int = file.frames
        self.format: str = file.format
        self.subtype: str = file.subtype
        blocks = read_blocks(file, 0, None)
        self._blocks = blocks if tap is None else tap(file, blocks)
        self._kept: collections.deque[np.ndarray] = collections.deque()  # the buffered blocks
        self._start = self._end = 0  # The buffer holds the frames from `_start` to before `_end`.
        self._error: Exception | None = None  # raised once a read has used up the buffer

    def read_from(self, first: int, size: int) -> Iterator[np.ndarray]:
        """Yields blocks ``[frames, channels]`` from frame `first` on; `size` is ignored.

        Buffered blocks come first, and further ones are decoded on demand. They stay buffered,
        since the next read may overlap this one. If decoding failed, its error is raised last.
        """
        self._discard_before(first)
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

    @property
    def has_failed(self) -> bool:
        """Whether the decoder has stopped with an error."""
        return self._error is not None

    def drain(self) -> None:
        """Decodes the rest of the recording, for the tap alone."""
        while self._decode():
            self._kept.clear()
        self._start = self._end

    def close(self) -> None:
        """Ends the decoding."""
        self._blocks.close()

    def _discard_before(self, frame: int) -> None:
        """Discards blocks, decoding more as needed, until the oldest buffered one holds `frame`."""
        while self._kept or self._decode():
            oldest_end = self._start + len(self._kept[0])
            if oldest_end > frame:
                break
            self._kept.popleft()
            self._start = oldest_end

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
Tap = Callable[[OpenRecording, Iterator[np.ndarray]], Generator[np.ndarray]]
"""Watches the blocks of a recording as they are decoded, and passes them on unchanged."""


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
