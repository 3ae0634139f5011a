"""MP3, and the other layers of MPEG audio: the frames of a file are counted, and then decoded.

A file is a sequence of frames, each with a header that gives its size, and of tags. Its first frame
may be a Xing header, which counts the others and tells what the encoder added at both ends.
libsndfile ends where that count ends, or else where the first frame's bit rate suggests. So the
frames are found here, and it is given one stream of them at a time.

A frame may keep its data in those before it, the bit reservoir. A decoder that seeks has lost that,
and soundfile seeks after every read. So a decoder here only ever reads forward.

A stream is a sequence of frames with the same format (`kind`), which one decoder reads. Tags are
ID3 or APE metadata, and stray bytes are neither frames nor tags. `source` is the file opened as
bytes. A `Spliced` is a virtual file that concatenates byte ranges of `source` and literal bytes, a
`Sequential` is a libsndfile decoder that never seeks, and a `Part` is a segment of audio with a
function ``read(first sample, block size)``.

References:
    ISO/IEC 11172-3 and 13818-3.
"""

import array
import dataclasses
import functools
import mmap
import pathlib
import re
from collections.abc import Iterator
from typing import BinaryIO, NamedTuple

import numpy as np

from . import file_bytes
from .blocks import Part, Sequential, read_blocks
from .file_bytes import MAX_STRAY_BYTES, Spliced, measure_tag

# In kbit/s, for the indices 1 to 14, by whether it is MPEG-1 and by layer.
_LOW_BIT_RATES = (8, 16, 24, 32, 40, 48, 56, 64, 80, 96, 112, 128, 144, 160)
_BIT_RATES = {
    (True, 1): (32, 64, 96, 128, 160, 192, 224, 256, 288, 320, 352, 384, 416, 448),
    (True, 2): (32, 48, 56, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 384),
    (True, 3): (32, 40, 48, 56, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320),
    (False, 1): (32, 48, 56, 64, 80, 96, 112, 128, 144, 160, 176, 192, 224, 256),
    (False, 2): _LOW_BIT_RATES,
    (False, 3): _LOW_BIT_RATES,
}
_SAMPLE_RATES = (44_100, 48_000, 32_000)  # Hz, of MPEG-1
_RATE_DIVISORS = {0b11: 1, 0b10: 2, 0b00: 4}  # by the bits of MPEG-1, MPEG-2 and MPEG-2.5
_LARGEST_FRAME = 2881  # bytes: layer 2 at 160 kbit/s and 8 kHz

_SYNC_OR_TAG = re.compile(rb"\xff[\xe2-\xff]|ID3[\x02-\x04]\x00|APETAGEX")
_ZEROS = re.compile(rb"\x00*")
_CONFIRMING_FRAMES = 3  # in a row; any bytes look like one header once in some thousands
_COUNT_TOLERANCE = 1  # frames; encoders differ in whether a Xing header counts itself
# Frames that are decoded before the first wanted one. A reservoir of 255 bytes fills in 85 frames
# of the smallest kind, which have 3 bytes of data.
_WARM_UP_FRAMES = 90


class _FrameFormat(NamedTuple):
    """What the frames of one stream have in common."""

    layer: int
    sample_rate: int  # Hz
    channels: int
    samples: int  # of a frame, in each channel


class _Header(NamedTuple):
    """The first four bytes of a frame."""

    kind: _FrameFormat
    size: int  # bytes of the frame
    data_offset: int  # bytes up to the end of the side information, where a Xing header begins


@dataclasses.dataclass
class Stream:
    """Frames that one decoder reads; it grows while its file is searched."""

    kind: _FrameFormat
    xing: range = range(0)  # the bytes of its Xing header, if it has one
    declared: int = 0  # frames, by that header
    starts: array.array = dataclasses.field(default_factory=lambda: array.array("q"))  # of frames
    ends: array.array = dataclasses.field(default_factory=lambda: array.array("q"))

    @property
    def seconds(self) -> float:
        """The duration of its frames."""
        return len(self.starts) * self.kind.samples / self.kind.sample_rate


class Layout(NamedTuple):
    """What a file consists of."""

    streams: list[Stream]
    stray_bytes: int  # after the first frame, and neither frames nor tags


def is_at_start(source: BinaryIO) -> bool:
    """Tells whether a file begins with frames, after any tags."""
    head = file_bytes.skip_tags(source).read(_CONFIRMING_FRAMES * _LARGEST_FRAME)
    return _starts_frame_sequence(head, 0)


def find_layout(path: pathlib.Path) -> Layout:
    """Finds the streams of a file; it has none if its frames have a free bit rate."""
    layout = file_bytes.search(path, _find_layout)
    file_bytes.check_part_count(path, len(layout.streams))
    return layout


def describe_stray_bytes(layout: Layout) -> str | None:
    """Describes the bytes of a file that are neither frames nor tags, if they are many."""
    if layout.stray_bytes > MAX_STRAY_BYTES:
        return f"is damaged: {layout.stray_bytes:,} of its bytes are no MP3, and are left out"
    return None


def describe_cut(layout: Layout) -> str | None:
    """Describes where a file is truncated; None if it has all the frames that it declares."""
    present = sum(len(stream.starts) for stream in layout.streams)
    missing = [stream.declared - len(stream.starts) for stream in layout.streams]
    lost = sum(count for count in missing if count > _COUNT_TOLERANCE)
    return f"is cut off after {100 * present // (present + lost)}%" if lost else None


def as_part(source: BinaryIO, stream: Stream) -> Part:
    """Wraps an MP3 stream as a `Part` that can be read from any sample on."""
    kind, count = stream.kind, len(stream.starts)
    length = count * kind.samples
    if _has_valid_count(stream):
        with _open(source, stream, 0) as file:
            length = min(length, file.frames)  # without the encoder's delay and padding

    def read(first: int, size: int) -> Iterator[np.ndarray]:
        """Yields blocks of `size` samples, from the sample `first` to the end of the stream."""
        # Decoding starts some MPEG frames earlier, to fill the reservoir.
        first_frame = max(0, first // kind.samples - _WARM_UP_FRAMES)
        skipped = first_frame * kind.samples
        with _open(source, stream, first_frame) as file:
            yield from read_blocks(file, first - skipped, length - skipped, size)

    return Part(kind.sample_rate, kind.channels, length, read)


def _has_valid_count(stream: Stream) -> bool:
    """Whether a stream has a Xing header whose frame count covers all of its frames."""
    return stream.declared > 0 and len(stream.starts) <= stream.declared + _COUNT_TOLERANCE


def _open(source: BinaryIO, stream: Stream, first_frame: int) -> Sequential:
    """Starts a decoder at a frame of a stream."""
    # Silent copies replace the first frames, whose data lie in frames that the decoder never sees.
    muted = _mute_incomplete(source, stream, first_frame)
    starts = np.asarray(stream.starts)[first_frame + len(muted) :]
    ends = np.asarray(stream.ends)[first_frame + len(muted) :]
    # Frames that are adjacent in the file become one byte range.
    is_break = starts[1:] != ends[:-1]
    runs = zip(starts[np.append(True, is_break)], ends[np.append(is_break, True)], strict=True)
    pieces = [*muted, *(range(start, end) for start, end in runs)]
    if _has_valid_count(stream):
        # With the header in front, the decoder drops the encoder's delay wherever it starts.
        return Sequential(Spliced(source, [_xing_without_size(source, stream.xing), *pieces]))
    # libsndfile estimates the length from the file size and the first frame. With this inflated
    # size, the estimate is never too short.
    return Sequential(Spliced(source, pieces, claimed_size=2 * len(stream.starts) * _LARGEST_FRAME))


def _mute_incomplete(source: BinaryIO, stream: Stream, first_frame: int) -> list[bytes]:
    """Rewrites the leading frames whose data begin before `first_frame` as silent ones.

    The decoder would silence them too, but drop their reservoir, and complain of the next frames.
    """
    muted, reservoir = [], 0  # in bytes
    if stream.kind.layer != 3:  # Only layer 3 has a bit reservoir.
        return muted
    # A frame's side information starts with the pointer `main_data_begin`: how many bytes earlier
    # its data begin. It has 9 bits in MPEG-1, whose frames have 1152 samples, and else 8.
    pointer_bits = 9 if stream.kind.samples == 1152 else 8
    for index in range(first_frame, len(stream.starts) - 1):
        source.seek(stream.starts[index])
        frame = source.read(stream.ends[index] - stream.starts[index])
        header = _parse(frame[:4])
        assert header is not None
        checksum_bytes = 0 if frame[1] & 0b1 else 2  # A cleared protection bit announces a CRC.
        side_start, side_end = 4 + checksum_bytes, header.data_offset + checksum_bytes
        pointer = int.from_bytes(frame[side_start : side_start + 2], "big") >> 16 - pointer_bits
        if pointer <= reservoir:  # The frames so far hold this frame's data.
            break
        # Side information that is all zeros, except for a pointer to the reservoir so far.
        new_pointer = (reservoir << 16 - pointer_bits).to_bytes(2, "big")
        side = new_pointer.ljust(side_end - side_start, b"\0")
        muted.append(frame[:side_start] + side + frame[side_end:])
        reservoir += max(0, len(frame) - side_end)
    return muted


def _xing_without_size(source: BinaryIO, xing: range) -> bytes:
    """Reads a Xing header, and takes out its count of bytes, which the decoder would check."""
    source.seek(xing.start)
    frame = source.read(len(xing))
    header = _parse(frame[:4])
    assert header is not None
    # "Xing" is followed by 4 bytes each of flags, frame count and byte count. The result clears the
    # flag of the byte count, omits that field, and is padded to the frame's former size.
    flags = header.data_offset + 7  # its lowest bits announce the counts of frames and of bytes
    if not frame[flags] & 0b10:
        return frame
    frame_count, rest = frame[flags + 1 : flags + 5], frame[flags + 9 :]
    return frame[:flags] + bytes([frame[flags] & ~0b10]) + frame_count + rest + bytes(4)


def _find_layout(content: mmap.mmap) -> Layout:
    """Scans a file for MPEG frames and groups them into streams, skipping tags and stray bytes."""
    streams: list[Stream] = []
    position, stray_bytes = 0, 0
    kind = None  # of the last frame, if nothing but tags has come since
    while position < len(content):
        header = _parse(content[position : position + 4])
        # Other bytes can look like a header, so it must continue the last frames or begin a series.
        if header and (header.kind == kind or _starts_frame_sequence(content, position)):
            if position + header.size > len(content):
                break
            _add_frame(streams, content, position, header)
            position, kind = position + header.size, header.kind
        elif size := measure_tag(content[position : position + 32]):
            position = _skip_zeros(content, position + size)
        elif _skip_zeros(content, position) == len(content):
            break
        else:
            # Unknown bytes: resume at the next possible frame or tag. They count as stray only
            # after the first frame.
            found = _SYNC_OR_TAG.search(content, _skip_zeros(content, position + 1))
            end = found.start() if found else len(content)
            stray_bytes += end - position if streams else 0
            position, kind = end, None
    # Fewer frames hold less than the decoder's delay, or it does not take them for a stream.
    return Layout([stream for stream in streams if len(stream.starts) > 1], stray_bytes)


def _add_frame(streams: list[Stream], content: mmap.mmap, start: int, header: _Header) -> None:
    """Appends a frame to the last stream, or begins a new one with it."""
    end = start + header.size
    data = content[start + header.data_offset : end][:16]
    # A frame with a Xing header ("Info" at a constant bit rate) has no audio, and begins a stream.
    # The lowest bit of its flags tells whether a frame count follows them.
    if header.kind.layer == 3 and data[:4] in (b"Xing", b"Info") and len(data) == 16:
        declared = int.from_bytes(data[8:12], "big") if data[7] & 0b1 else 0
        streams.append(Stream(header.kind, range(start, end), declared))
        return
    if not streams or streams[-1].kind != header.kind:
        streams.append(Stream(header.kind))
    streams[-1].starts.append(start)
    streams[-1].ends.append(end)


def _skip_zeros(content: mmap.mmap, position: int) -> int:
    zeros = _ZEROS.match(content, position)
    return zeros.end() if zeros else position


def _starts_frame_sequence(content: bytes | mmap.mmap, position: int) -> bool:
    """Tells whether several frames of one sample rate and layer begin at a position."""
    kinds = set()
    for _ in range(_CONFIRMING_FRAMES):
        if not (header := _parse(content[position : position + 4])):
            return False
        kinds.add((header.kind.layer, header.kind.sample_rate))
        position += header.size
    return len(kinds) == 1


@functools.lru_cache(maxsize=1024)
def _parse(head: bytes) -> _Header | None:
    """Parses four bytes; None if they are no header, or one of a free bit rate."""
    # The fields and their widths in bits: sync 11, version 2, layer 2, protection 1, bit rate 4,
    # sample rate 2, padding 1, private 1, channel mode 2.
    if len(head) < 4 or head[0] != 0xFF or head[1] < 0xE0:
        return None
    version, layer = head[1] >> 3 & 0b11, 4 - (head[1] >> 1 & 0b11)
    bit_rate_index, rate_index, padding = head[2] >> 4, head[2] >> 2 & 0b11, head[2] >> 1 & 0b1
    # Bit rate index 0 means a free bit rate; the other rejected values are reserved.
    if version not in _RATE_DIVISORS or layer == 4 or bit_rate_index in (0, 15) or rate_index == 3:
        return None
    is_mpeg1, is_mono = version == 0b11, head[3] >> 6 == 0b11
    bit_rate = 1000 * _BIT_RATES[is_mpeg1, layer][bit_rate_index - 1]
    sample_rate = _SAMPLE_RATES[rate_index] // _RATE_DIVISORS[version]
    samples = {1: 384, 2: 1152, 3: 1152 if is_mpeg1 else 576}[layer]
    slot_bytes = 4 if layer == 1 else 1  # A frame's size is a whole number of these units.
    slots = samples * bit_rate // (8 * slot_bytes * sample_rate) + padding
    # The size of layer 3's side information, which follows the 4 bytes of the header.
    side_bytes = (17 if is_mono else 32) if is_mpeg1 else (9 if is_mono else 17)
    kind = _FrameFormat(layer, sample_rate, 1 if is_mono else 2, samples)
    return _Header(kind, slots * slot_bytes, 4 + side_bytes)
