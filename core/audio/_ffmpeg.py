"""Decodes what libsndfile cannot, such as M4A and video, with FFmpeg's libraries from PyAV.

The sound keeps the timeline that a player shows. FFmpeg gets the bytes of one file and no protocol,
so a playlist or a reference within a file opens neither another file nor a network address.
"""

import contextlib
import functools
import itertools
import pathlib
from collections.abc import Iterable, Iterator
from typing import BinaryIO, cast

import numpy as np

from ..guards import extras, limits, paths, texts, user_warnings
from . import _packets
from .blocks import MOST_FRAMES, AudioError, Part, check_rate
from .file_bytes import Spliced

with extras.needed("speech"):
    import av
    from av.codec.codec import UnknownCodecError
    from av.container import InputContainer
    from av.error import FFmpegError
    from av.format import Flags

# The demuxers that may parse an upload, of the hundreds that FFmpeg has.
_UPLOAD_FORMATS = (
    "aac,ac3,aiff,amr,ape,asf,au,avi,caf,dts,eac3,flac,flv,matroska,mov,mp3,mpeg,mpegts,ogg,w64,"
    "wav,wv"
)
# These have no timestamps. FFmpeg makes some up, which are wrong once the sample rate changes.
_UNTIMED_FORMATS = ("aac", "ac3", "eac3", "loas")
_FULL_SCALE = np.float32(32768)  # of 16-bit samples
_MAX_LAG_SECONDS = 0.05  # Codec delays and rounded timestamps are shorter; more is a gap.
_MIN_JUMP_SECONDS = 10  # of a clock that was set anew, as in ffmpeg's `-dts_delta_threshold`
_MIN_LOGGED_GAP_SECONDS = 1  # a call that lost some packets has shorter ones


class Media:
    """A file that FFmpeg reads, which may be one of several that were joined.

    Args:
        path: of the whole file.
        source: that file, opened.
        span: the bytes of this one.
        is_upload: whether it comes from a stranger, and must have a usual format.

    Attributes:
        num_streams: of audio.
        default_stream: the audio stream that players choose, counted from 1.
        seconds: the duration that the file claims, if any.

    Raises:
        AudioError: if FFmpeg does not know the format, or it is a playlist.
    """

    def __init__(self, path: pathlib.Path, source: BinaryIO, span: range, *, is_upload: bool):
        self._path, self._source, self._span, self._is_upload = path, source, span, is_upload
        with self._open() as container:
            streams = container.streams.audio
            is_default = [x.disposition.default in x.disposition for x in streams]
            self.num_streams = len(streams)
            self.default_stream = is_default.index(True) + 1 if any(is_default) else 1
            self.seconds = container.duration / av.time_base if container.duration else None
            # FFmpeg's start may leave out a video, which is not decoded, but its packet tells.
            self._origin = (container.start_time or 0) / av.time_base
            first = next(_packets.demux(container, faults=[]), None)
            if first is not None and first.pts is not None:
                self._origin = min(self._origin, max(0.0, float(first.pts * first.time_base)))

    def as_part(self, number: int) -> Part:
        """Makes the audio stream `number`, counted from 1, readable; raises `AudioError`."""
        if not self.num_streams:
            raise self._unreadable("it has no audio stream; check that it is the right file")
        if not 1 <= number <= self.num_streams:
            count = self.num_streams
            raise self._unreadable(f"it has {count} audio stream(s), from 1 on, and no {number}")
        self._check_hours(self.seconds or 0)
        # Only a decoded frame tells the rate and the channels for sure, as with HE-AAC.
        with self._open() as container:
            stream = container.streams.audio[number - 1]
            if stream.codec_context is None:
                raise self._unreadable("FFmpeg has no decoder for it; convert it to FLAC or WAV")
            first = next(_packets.decode(container, stream, self._splice(), faults=[]), None)
        if first is None:
            raise self._unreadable("FFmpeg finds no sound in it; convert it to FLAC or WAV")
        read = functools.partial(self._read, number, first)
        return Part(first.sample_rate, first.layout.nb_channels, MOST_FRAMES, read)

    def _read(self, number: int, like: av.AudioFrame, _: int, size: int) -> Iterator[np.ndarray]:
        """Yields all blocks ``[size, channels]`` of a stream, in the rate and layout of `like`."""
        faults: list[str] = []
        with self._open() as container:
            stream = container.streams.audio[number - 1]
            frames = _packets.decode(container, stream, self._splice(), faults)
            if container.format.name not in _UNTIMED_FORMATS:
                frames = self._add_gaps(container, frames)
            for kind, run in itertools.groupby(frames, _describe):
                if kind is None:
                    yield from _make_silence(sum(cast(Iterable[float], run)), like, size)
                else:
                    check_rate(self._path, kind[-1])
                    yield from _convert(cast(Iterable[av.AudioFrame], run), like, size)
        if faults:
            user_warnings.warn(f"{self._path}: is damaged or cut off: {faults[0]}.")

    def _add_gaps(
        self, container: InputContainer, frames: Iterable[av.AudioFrame]
    ) -> Iterator[av.AudioFrame | float]:
        """Yields the frames, and before each late one the seconds of silence that precede it."""
        may_jump = container.format.flags & Flags.ts_discont.value
        origin, position, has_logged = self._origin, 0.0, False  # the times are in seconds
        for frame in frames:
            lag = 0.0 if frame.time is None else frame.time - origin - position
            if may_jump and abs(lag) > _MIN_JUMP_SECONDS:  # as where transport streams were joined
                origin += lag
            elif lag > _MAX_LAG_SECONDS:
                self._check_hours(position + lag)
                # Demuxers skip damaged bytes without an error, so only the gap shows them.
                if position and lag > _MIN_LOGGED_GAP_SECONDS and not has_logged:
                    has_logged = True
                    user_warnings.log(
                        f"{texts.one_line(self._path)}: has no sound for {lag:.1f} s after "
                        f"{position:.1f} s. Unless the recording paused there, it is damaged."
                    )
                position += lag
                yield lag
            position += frame.samples / frame.sample_rate
            yield frame

    @contextlib.contextmanager
    def _open(self) -> Iterator[InputContainer]:
        file = self._splice()
        file.name = paths.plain_name(f"file{self._path.suffix}")  # tells formats without a header
        options = {"protocol_whitelist": "none", "codec_whitelist": _list_audio_decoders()}
        if self._is_upload:
            options["format_whitelist"] = _UPLOAD_FORMATS
        try:
            with av.open(file, "r", container_options=options) as container:
                yield container
        except FFmpegError as error:
            raise self._unreadable(
                f"FFmpeg says: {error.strerror}; convert it to FLAC or WAV, or, if it is a "
                "playlist, give the recordings themselves"
            ) from None

    def _splice(self) -> Spliced:
        return Spliced(self._source, [self._span])

    def _check_hours(self, seconds: float) -> None:
        if (hours := int(seconds // 3600)) >= limits.HOURS:
            raise self._unreadable(
                f"it claims {hours} hours; cut it into parts below {limits.HOURS}"
            )

    def _unreadable(self, reason: str) -> AudioError:
        return AudioError(f"{self._path}: not readable as audio: {reason}.")


def _describe(frame: av.AudioFrame | float) -> tuple[str, str, int] | None:
    """Returns what a converter takes as constant, and a broadcast may change; None for a gap."""
    if isinstance(frame, float | int):
        return None
    return frame.format.name, frame.layout.name, frame.sample_rate


def _convert(
    frames: Iterable[av.AudioFrame], like: av.AudioFrame, size: int
) -> Iterator[np.ndarray]:
    """Converts frames of one kind to float32 blocks ``[size, channels]``, as 16-bit samples."""
    converter = av.AudioResampler("s16", like.layout, like.sample_rate, size, threads=1)
    for frame in itertools.chain(frames, [None]):  # None asks for the rest
        for block in converter.resample(frame):
            yield block.to_ndarray().reshape(block.samples, -1) / _FULL_SCALE


def _make_silence(seconds: float, like: av.AudioFrame, size: int) -> Iterator[np.ndarray]:
    length = round(seconds * like.sample_rate)
    for start in range(0, length, size):
        yield np.zeros((min(size, length - start), like.layout.nb_channels), np.float32)


@functools.cache
def _list_audio_decoders() -> str:
    """Lists the decoders that may run; FFmpeg would otherwise decode video as it opens a file."""
    names = []
    for name in av.codecs_available:
        with contextlib.suppress(UnknownCodecError):  # it is only an encoder
            if av.Codec(name, "r").type == "audio":
                names.append(name)
    return ",".join(names)
