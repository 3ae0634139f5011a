"""Decodes what libsndfile cannot, such as M4A and video, with FFmpeg's libraries from PyAV.

The sound keeps the timeline that a player shows. FFmpeg gets the bytes of one file and no protocol,
so a playlist or a reference within a file opens neither another file nor a network address.
"""

import contextlib
import functools
import pathlib
from collections.abc import Iterable, Iterator
from typing import BinaryIO

import numpy as np

from ....core.guards import extras, limits, paths, texts, user_warnings
from . import _packets, _timeline, headerless, lost_sound
from .blocks import MOST_FRAMES, AudioError, Part, check_rate
from .file_bytes import Spliced
from .streams import Labels

with extras.needed("speech"):
    import av
    from av.codec.codec import UnknownCodecError
    from av.container import InputContainer
    from av.error import FFmpegError
    from av.stream import Disposition

# The demuxers that may parse an upload, of the hundreds that FFmpeg has.
_UPLOAD_FORMATS = (
    "aac,ac3,aiff,amr,ape,asf,au,avi,caf,dts,eac3,flac,flv,matroska,mov,mp3,mpeg,mpegts,ogg,w64,"
    "wav,wv"
)
_MIN_LOGGED_GAP_SECONDS = 1  # a call that lost some packets has shorter ones
# The labels of audio streams that a player offers in place of the main one.
_ROLES = {
    Disposition.dub: "dub",
    Disposition.comment: "commentary",
    Disposition.visual_impaired: "audio description",
    Disposition.descriptions: "audio description",
}
_NO_LANGUAGE = ("", "und", "mul", "mis", "zxx")  # ISO 639-2's codes that name none


class Media:
    """A file that FFmpeg reads, which may be one of several that were joined.

    Args:
        path: of the whole file.
        source: that file, opened.
        span: the bytes of this one.
        is_upload: whether it comes from a stranger, and must have a usual format.

    Attributes:
        labels: of each audio stream.
        num_streams: of audio.
        default_stream: the audio stream that players choose, counted from 1.
        seconds: the duration that the file claims, if any.

    Raises:
        AudioError: if FFmpeg does not know the format or its sample rate, or it is a playlist.
    """

    def __init__(self, path: pathlib.Path, source: BinaryIO, span: range, *, is_upload: bool):
        self._path, self._source, self._span, self._is_upload = path, source, span, is_upload
        with self._open() as container:
            if (name := container.format.name) in headerless.WITHOUT_RATE:
                raise self._unreadable(
                    "it has no header that tells its sample rate; convert it, as by "
                    f"`ffmpeg -f {name} -sample_rate 16000 -i FILE out.flac`"
                )
            self.labels = [_read_labels(stream) for stream in container.streams.audio]
            is_default = [labels.is_default for labels in self.labels]
            self.num_streams = len(self.labels)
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
            clock = _timeline.Clock(container, self._origin)
            frames = _packets.decode(container, stream, self._splice(), faults, clock.watch)
            yield from _timeline.render(self._stamp(frames, clock), like, size)
        if faults:
            lost_sound.report(self._path, f"is damaged or cut off: {faults[0]}")

    def _stamp(
        self, frames: Iterable[av.AudioFrame], clock: _timeline.Clock
    ) -> Iterator[av.AudioFrame]:
        """Gives the frames their times; refuses impossible ones, and logs the first long gap."""
        has_logged = False
        for number, frame in enumerate(frames):
            check_rate(self._path, frame.sample_rate)
            gap = clock.stamp(frame)
            start = _timeline.get_time(frame)
            self._check_hours(start)
            # Demuxers skip damaged bytes without an error, so only the gap shows them. A late start
            # is no damage, and fragmented MP4 has it after the first frame.
            if number > 1 and gap > _MIN_LOGGED_GAP_SECONDS and not has_logged:
                has_logged = True
                user_warnings.log(
                    f"{texts.one_line(self._path)}: has no sound for {gap:.1f} s after "
                    f"{start - gap:.1f} s. Unless the recording paused there, it is damaged."
                )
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


def _read_labels(stream: av.AudioStream) -> Labels:
    role = next((name for flag, name in _ROLES.items() if flag in stream.disposition), None)
    language = (stream.language or "").lower()
    is_default = Disposition.default in stream.disposition
    return Labels(is_default, role, None if language in _NO_LANGUAGE else language)


@functools.cache
def _list_audio_decoders() -> str:
    """Lists the decoders that may run; FFmpeg would otherwise decode video as it opens a file."""
    names = []
    for name in av.codecs_available:
        with contextlib.suppress(UnknownCodecError):  # it is only an encoder
            if av.Codec(name, "r").type == "audio":
                names.append(name)
    return ",".join(names)
