"""Puts decoded audio frames at the times that their file gives them, as a player does.

FFmpeg's `aresample` follows the timestamps: it fills gaps with silence, and drops samples that
overlap, such as the encoder's padding between clips that were joined without re-encoding. It knows
nothing of a clock that is set anew, so `Clock` first makes the timestamps continuous.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator
from fractions import Fraction
from typing import cast

import numpy as np

from ....core.guards import extras

with extras.needed("speech"):
    import av
    from av.container import InputContainer
    from av.format import Flags

# These have no timestamps. FFmpeg makes some up, which are wrong once the sample rate changes.
_UNTIMED_FORMATS = ("aac", "ac3", "eac3", "loas")
# The limits of a continuous clock are those of the program ffmpeg, see its `-dts_delta_threshold`.
_MAX_FORWARD_SECONDS = 10
_MAX_BACKWARD_SECONDS = 0.1
# Codec delays and rounded timestamps are off by less than 0.05 s; such sound stays as it is.
_FOLLOW_TIMESTAMPS = {"min_comp": "0.05", "min_hard_comp": "0.05", "first_pts": "0"}
_MAX_FILLED_SECONDS = 1  # `aresample` holds the silence of a gap in memory all at once
_FULL_SCALE = np.float32(32768)  # of 16-bit samples


class Clock:
    """Turns the timestamps of one audio stream into seconds since the start of its file.

    Where transport streams were joined, or a recorder reconnected, the timestamps jump, and the
    sound goes on without a pause. A jump forward is a real pause if another stream plays meanwhile.

    Args:
        container: the open file.
        origin: the timestamp of its start, in seconds.
    """

    def __init__(self, container: InputContainer, origin: float):
        self._is_timed = container.format.name not in _UNTIMED_FORMATS
        self._may_jump_forward = bool(container.format.flags & Flags.ts_discont.value)
        self._origin = origin
        self._start, self._end = -np.inf, 0.0  # of the previous frame, in seconds
        # By stream index, the first and the last timestamp since its latest jump, in seconds.
        self._played: dict[int, tuple[float, float]] = {}

    def watch(self, packet: av.Packet) -> None:
        """Notes how far the stream of a packet has played."""
        if packet.pts is None or not self._may_jump_forward:
            return
        timestamp = float(packet.pts * packet.time_base)
        first, last = self._played.get(packet.stream_index, (timestamp, timestamp))
        has_jumped = abs(timestamp - last) > _MAX_FORWARD_SECONDS
        self._played[packet.stream_index] = (timestamp if has_jumped else first, timestamp)

    def stamp(self, frame: av.AudioFrame) -> float:
        """Gives the next frame its time since the start; returns the seconds of the gap before it.

        The result is negative if the frame overlaps the previous one.
        """
        start = self._end
        if self._is_timed and frame.time is not None:
            if self._has_jumped(frame.time):
                self._origin = frame.time - self._end
            start = frame.time - self._origin
        gap = start - self._end
        self._start, self._end = start, start + frame.samples / frame.sample_rate
        _set_time(frame, start)
        return gap

    def _has_jumped(self, timestamp: float) -> bool:
        if timestamp < self._origin + self._start - _MAX_BACKWARD_SECONDS:
            return True
        expected = self._origin + self._end
        if not self._may_jump_forward or timestamp <= expected + _MAX_FORWARD_SECONDS:
            return False
        middle = (expected + timestamp) / 2  # streams are interleaved only roughly by time
        return not any(first < middle < last for first, last in self._played.values())


def render(frames: Iterable[av.AudioFrame], like: av.AudioFrame, size: int) -> Iterator[np.ndarray]:
    """Yields the sound of frames with continuous timestamps, from time 0 on.

    Args:
        frames: after `Clock.stamp`.
        like: has the sample rate and the channels of the result.
        size: the number of samples in a block, at most.

    Yields:
        ``[samples, channels]`` float32, with the precision of 16 bits.
    """
    num_samples = 0  # yielded so far
    for (resumes_at, *_), stretch in itertools.groupby(frames, _make_stretch_key()):
        silent_samples = round(resumes_at * like.sample_rate) - num_samples
        for first in range(0, silent_samples, size):
            length = min(size, silent_samples - first)
            yield np.zeros((length, like.layout.nb_channels), np.float32)
            num_samples += length
        for block in _resample(stretch, num_samples / like.sample_rate, like, size):
            yield block
            num_samples += len(block)


def _make_stretch_key() -> Callable[[av.AudioFrame], tuple[float, str, str, int]]:
    """Makes a function whose result changes where a frame needs a new resampler.

    That is after a long pause, and where a broadcast changes its format. The result begins with the
    time at which the latest long pause ended.
    """
    resumes_at = end = 0.0

    def key(frame: av.AudioFrame) -> tuple[float, str, str, int]:
        nonlocal resumes_at, end
        start = get_time(frame)
        if start - end > _MAX_FILLED_SECONDS:
            resumes_at = start
        end = start + frame.samples / frame.sample_rate
        return resumes_at, frame.format.name, frame.layout.name, frame.sample_rate

    return key


def _resample(
    frames: Iterable[av.AudioFrame], start: float, like: av.AudioFrame, size: int
) -> Iterator[np.ndarray]:
    """Yields the blocks of frames of one format, from the time `start` on."""
    resampler = av.AudioResampler(
        "s16", like.layout, like.sample_rate, size, options=_FOLLOW_TIMESTAMPS, threads=1
    )
    for frame in itertools.chain(frames, [None]):  # None asks for the rest
        if frame is not None:
            _set_time(frame, get_time(frame) - start)
        for block in resampler.resample(frame):
            yield block.to_ndarray().reshape(block.samples, -1) / _FULL_SCALE


def get_time(frame: av.AudioFrame) -> float:
    """Returns the seconds at which a frame begins, which every frame has after `Clock.stamp`."""
    return cast(float, frame.time)


def _set_time(frame: av.AudioFrame, seconds: float) -> None:
    frame.time_base = Fraction(1, frame.sample_rate)
    frame.pts = round(seconds * frame.sample_rate)
