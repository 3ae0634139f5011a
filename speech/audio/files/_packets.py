"""Decodes the packets of an audio stream with PyAV, and finds out whether some are missing.

FFmpeg tells of some damage only in its log, which belongs to the whole process and stays off. So a
file that is cut off is known by its timestamps, or by its last bytes.
"""

import struct
from collections.abc import Callable, Iterator
from typing import BinaryIO, cast

from ....core.guards import extras
from . import _cut_frames, _lengths, lost_sound

with extras.needed("speech"):
    import av
    from av.container import InputContainer
    from av.error import FFmpegError
    from av.stream import Discard

_MIN_MISSING_SECONDS = 0.5  # at the end; muxers round a duration by a few frames
_MIN_SEARCH_BYTES = 1 << 16  # of a damaged transport stream, after which FFmpeg gives a search up
# Matroska's SimpleBlock, BlockGroup and Cluster, by RFC 9559, and what precedes a block's packet.
_BLOCK_MARKS, _BLOCK_HEADER_BYTES = (b"\xa3", b"\xa0", b"\x1f\x43\xb6\x75"), 4
_TRIM = struct.Struct("<II")  # the samples that are dropped at the start and the end of a packet


def decode(
    container: InputContainer,
    stream: av.AudioStream,
    file: BinaryIO,
    faults: list[str],
    watch: Callable[[av.Packet], None] = lambda packet: None,
) -> Iterator[av.AudioFrame]:
    """Yields the frames of a stream; passes over what is damaged, and notes it in `faults`.

    `file` has the bytes of the container, and a position of its own. `watch` is shown the packets
    of the other streams.
    """
    declared = 0.0  # in seconds
    if "mp4" in container.format.name:  # which declares the duration of each stream
        declared = float((stream.duration or 0) * stream.time_base)
        for other in container.streams:
            if other is not stream:
                other.discard = Discard.all
    elif container.duration and container.duration_estimation_method == "stream":
        declared = container.duration / av.time_base  # of the longest stream

    # CAF from a pipe declares no size, so its last packet has whatever bytes are left.
    is_open_ended = container.format.name == "caf" and _lengths.lacks_caf_size(file)

    end, previous = 0.0, {}  # in seconds; the last timestamp of each stream
    last = last_sound = None  # of all packets, and of those of `stream`
    for packet in demux(container, faults):
        if (start := packet.pts) is not None:
            # A slide lasts for seconds, and its packet may not say so.
            length = max(packet.duration or 0, start - previous.get(packet.stream_index, start))
            end = max(end, (start + length) * float(packet.time_base))
            previous[packet.stream_index], last = start, packet
        if packet.stream is not stream:
            watch(packet)
            continue
        if packet.size:
            last_sound = packet
        if packet.is_corrupt and not is_open_ended:
            faults.append("a packet is incomplete")
        _keep_length(container, packet)
        try:
            yield from cast(list[av.AudioFrame], packet.decode())
        except FFmpegError as error:
            faults.append(f"FFmpeg says: {error.strerror}")
    if end < declared - _MIN_MISSING_SECONDS:
        faults.insert(0, f"it ends after {end:.1f} of {declared:.1f} s")
    elif not declared and last is not None and _is_followed_by_block(container, last, file):
        faults.append("its last packet is incomplete")
    elif _ends_within_frame(container, last_sound, file):
        faults.append(lost_sound.WITHIN_FRAME)


def _ends_within_frame(container: InputContainer, last: av.Packet | None, file: BinaryIO) -> bool:
    """Tells whether a transport stream's last packet, or the audio's last frame, is incomplete."""
    if container.format.name == "mpegts" and _cut_frames.ends_within_transport_packet(file):
        return True
    if last is None:
        return False
    codec = cast(av.AudioStream, last.stream).codec_context.codec.canonical_name
    return _cut_frames.ends_within_frame(codec, bytes(last))


def _is_followed_by_block(container: InputContainer, packet: av.Packet, file: BinaryIO) -> bool:
    """Tells whether more data begin after a packet of Matroska; browsers declare no duration."""
    if "matroska" not in container.format.name or packet.pos is None:
        return False
    file.seek(packet.pos + _BLOCK_HEADER_BYTES + packet.size)
    return file.read(4).startswith(_BLOCK_MARKS)


def demux(container: InputContainer, faults: list[str]) -> Iterator[av.Packet]:
    """Yields the packets of all streams, as far as they can be found."""
    for _ in range(1 + (container.size or 0) // _MIN_SEARCH_BYTES):
        try:
            yield from container.demux()
        except BlockingIOError:  # FFmpeg asks to be called again, to search on
            faults.append("some of its bytes are no packets")
            continue
        except FFmpegError as error:
            faults.append(f"FFmpeg says: {error.strerror}")
        break


def _keep_length(container: InputContainer, packet: av.Packet) -> None:
    """Trims an encoder's padding as FFmpeg did up to 8.0, by changing a packet's instructions.

    A run resumes only if its recordings keep their lengths. Later releases differ in two ways, each
    by some milliseconds of padding.
    """
    if not packet.has_sidedata("skip_samples"):
        return
    instructions = packet.get_sidedata("skip_samples")
    content = bytearray(bytes(instructions))
    at_start, at_end = _TRIM.unpack_from(content)
    codec = cast(av.AudioStream, packet.stream).codec_context
    if "mp4" in container.format.name:
        at_end = 0
    elif "matroska" in container.format.name and codec.name == "opus" and at_start:
        at_start = int.from_bytes((codec.extradata or b"")[10:12], "little")  # RFC 7845's pre-skip
    _TRIM.pack_into(content, 0, at_start, at_end)
    instructions.update(bytes(content))
    packet.set_sidedata(instructions)
