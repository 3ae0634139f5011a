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

from . import file_bytes, lost_sound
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
    ends_within_frame: bool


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
    """Describes where a file is truncated; None if it has all its frames, and whole."""
    present = sum(len(stream.starts) for stream in layout.streams)
    # `starts` has one entry per frame found; `declared` is the count in the Xing header, or 0.
    missing = [stream.declared - len(stream.starts) for stream in layout.streams]
    lost = sum(count for count in missing if count > _COUNT_TOLERANCE)
    if lost:
        return f"is cut off after {100 * present // (present + lost)}%"
    # What follows the frames that a header has counted is no audio of theirs.
    is_complete = _has_valid_count(layout.streams[-1]) and missing[-1] <= 0
    if layout.ends_within_frame and not is_complete:
        return f"is cut off: {lost_sound.WITHIN_FRAME}"
    return None


def measure_frame(head: bytes) -> int:
    """Returns the bytes of the frame that begins with `head`; 0 if none does."""
    header = _parse(head[:4])
    return header.size if header else 0


def as_part(source: BinaryIO, stream: Stream) -> Part:
    """Wraps an MP3 stream as a `Part` that can be read from any sample on."""
    kind, num_frames = stream.kind, len(stream.starts)
    num_samples = num_frames * kind.samples
    if _has_valid_count(stream):
        # The decoder's length excludes the encoder's delay and padding, which the header states.
        with _open(source, stream, 0) as file:
            num_samples = min(num_samples, file.frames)

    def read(first: int, size: int) -> Iterator[np.ndarray]:
        """Yields blocks of `size` samples, from the sample `first` to the end of the stream."""
        # Decoding starts some MPEG frames earlier, to fill the reservoir.
        first_frame = max(0, first // kind.samples - _WARM_UP_FRAMES)
        offset = first_frame * kind.samples  # The decoder counts its samples from here.
        with _open(source, stream, first_frame) as file:
            yield from read_blocks(file, first - offset, num_samples - offset, size)

    return Part(kind.sample_rate, kind.channels, num_samples, read)


def _has_valid_count(stream: Stream) -> bool:
    """Whether a stream has a Xing header whose frame count covers all of its frames."""
    return stream.declared > 0 and len(stream.starts) <= stream.declared + _COUNT_TOLERANCE


def _open(source: BinaryIO, stream: Stream, first_frame: int) -> Sequential:
    """Opens a decoder on a virtual file that holds a stream's frames from `first_frame` on."""
    # Silent copies replace the first frames, whose data lie in frames that the decoder never sees.
    muted = _mute_incomplete(source, stream, first_frame)
    pieces = [*muted, *_merge_frame_ranges(stream, first_frame + len(muted))]
    if _has_valid_count(stream):
        # With the header in front, the decoder drops the encoder's delay wherever it starts.
        return Sequential(Spliced(source, [_xing_without_size(source, stream.xing), *pieces]))
    # Without a header, libsndfile estimates the length from the file size and the first frame, and
    # stops there. With this inflated size, the estimate is never too short.
    inflated_size = 2 * len(stream.starts) * _LARGEST_FRAME
    return Sequential(Spliced(source, pieces, claimed_size=inflated_size))


def _merge_frame_ranges(stream: Stream, first_frame: int) -> list[range]:
    """Returns the byte ranges of the frames from `first_frame` on, with adjacent ones merged.

    Frames at bytes 0-100, 100-200 and 250-350 give ``[range(0, 200), range(250, 350)]``.
    """
    starts = np.asarray(stream.starts)[first_frame:]
    ends = np.asarray(stream.ends)[first_frame:]
    is_gap = starts[1:] != ends[:-1]  # between each frame and the next
    merged_starts = starts[np.append(True, is_gap)]  # the first frame, and those after a gap
    merged_ends = ends[np.append(is_gap, True)]  # those before a gap, and the last frame
    return [range(start, end) for start, end in zip(merged_starts, merged_ends, strict=True)]


def _mute_incomplete(source: BinaryIO, stream: Stream, first_frame: int) -> list[bytes]:
    """Returns silent replacements for the frames from `first_frame` on that cannot be decoded.

    A frame is a header, side information and data. The side information begins with a back pointer,
    `main_data_begin`: how many data bytes of earlier frames it uses. If `first_frame` points 200
    bytes back, a decoder that starts there lacks them. It would play silence, but also discard the
    frame's own data, which the next frames need. A replacement is silent and keeps those data.
    """
    muted: list[bytes] = []
    if stream.kind.layer != 3:  # Only layer 3 has a bit reservoir.
        return muted
    is_mpeg1 = stream.kind.samples == 1152
    pointer_bits = 9 if is_mpeg1 else 8
    pointer_shift = 16 - pointer_bits  # The pointer is the high bits of a 16-bit word.
    reservoir_bytes = 0  # the data in the frames so far
    for index in range(first_frame, len(stream.starts) - 1):
        source.seek(stream.starts[index])
        frame = source.read(stream.ends[index] - stream.starts[index])
        header = _parse(frame[:4])
        assert header is not None
        checksum_bytes = 0 if frame[1] & 0b1 else 2  # A cleared protection bit announces a CRC.
        side_start, side_end = 4 + checksum_bytes, header.data_offset + checksum_bytes
        pointer = int.from_bytes(frame[side_start : side_start + 2], "big") >> pointer_shift
        if pointer <= reservoir_bytes:  # This frame can be decoded, and so can all later ones.
            break
        # Side information of all zeros means silence. Its pointer keeps the reservoir alive.
        new_pointer = (reservoir_bytes << pointer_shift).to_bytes(2, "big")
        silent_side = new_pointer.ljust(side_end - side_start, b"\0")
        muted.append(frame[:side_start] + silent_side + frame[side_end:])
        reservoir_bytes += max(0, len(frame) - side_end)
    return muted


def _xing_without_size(source: BinaryIO, xing: range) -> bytes:
    """Returns the Xing header frame at the byte range `xing`, without its count of bytes.

    The decoder would compare that count with the size of the virtual file, which may hold only some
    of the frames. The header's fields have 4 bytes each: "Xing", flags, frame count, byte count.
    """
    source.seek(xing.start)
    frame = source.read(len(xing))
    header = _parse(frame[:4])
    assert header is not None
    flags_at = header.data_offset + 7  # the last byte of the flags
    byte_count_at = header.data_offset + 12
    byte_count_flag = 0b10
    if not frame[flags_at] & byte_count_flag:
        return frame
    new_flags = bytes([frame[flags_at] & ~byte_count_flag])
    frame_count = frame[flags_at + 1 : byte_count_at]
    later_fields = frame[byte_count_at + 4 :]
    padding = bytes(4)  # keeps the size of the frame
    return frame[:flags_at] + new_flags + frame_count + later_fields + padding


def _find_layout(content: mmap.mmap) -> Layout:
    """Scans a file for MPEG frames and groups them into streams, skipping tags and stray bytes."""
    streams: list[Stream] = []
    position, stray_bytes, ends_within_frame = 0, 0, False
    previous_kind = None  # the format of the last frame, if nothing but tags has come since
    while position < len(content):
        header = _parse(content[position : position + 4])
        # Other bytes can look like a header, so it must continue the last frames or begin a series.
        if header and (header.kind == previous_kind or _starts_frame_sequence(content, position)):
            if position + header.size > len(content):
                ends_within_frame = True
                break
            _add_frame(streams, content, position, header)
            position += header.size
            previous_kind = header.kind
        elif previous_kind and len(content) - position < 4 and content[position] == 0xFF:
            ends_within_frame = True  # even within its header
            break
        elif tag_size := measure_tag(content[position : position + 32]):
            position = _skip_zeros(content, position + tag_size)
        elif _skip_zeros(content, position) == len(content):  # Only padding is left.
            break
        else:  # Unknown bytes: resume at the next possible frame or tag.
            found = _SYNC_OR_TAG.search(content, _skip_zeros(content, position + 1))
            resume_at = found.start() if found else len(content)
            if streams:  # Bytes before the first frame are no damage; they may be a WAV header.
                stray_bytes += resume_at - position
            position = resume_at
            previous_kind = None
    # A single frame holds less than the decoder's delay, or the decoder does not recognize it.
    decodable = [stream for stream in streams if len(stream.starts) > 1]
    return Layout(decodable, stray_bytes, ends_within_frame)


def _add_frame(streams: list[Stream], content: mmap.mmap, start: int, header: _Header) -> None:
    """Records the byte range of the frame at `start` in the last of `streams`, or in a new one.

    A new stream begins where the format changes, and at a frame with a Xing header, which holds no
    audio. That header has 4 bytes each of name, flags and frame count.
    """
    end = start + header.size
    data = content[start + header.data_offset : end][:16]
    has_xing_name = data[:4] in (b"Xing", b"Info")  # the latter at a constant bit rate
    if header.kind.layer == 3 and has_xing_name and len(data) == 16:
        has_frame_count = data[7] & 0b1
        declared = int.from_bytes(data[8:12], "big") if has_frame_count else 0
        streams.append(Stream(header.kind, xing=range(start, end), declared=declared))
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
    """Parses the four bytes of an MPEG audio frame header into the frame's format and size.

    Returns None if they are no header, or one of a free bit rate, which does not tell the size.
    The bytes FF FB 90 00 mean MPEG-1 layer 3, 128 kbit/s, 44.1 kHz and stereo: 417 bytes a frame.
    """
    # The fields and their widths in bits: sync 11, version 2, layer 2, protection 1, bit rate 4,
    # sample rate 2, padding 1, private 1, channel mode 2.
    if len(head) < 4 or head[0] != 0xFF or head[1] < 0xE0:  # The sync bits are all ones.
        return None
    version = (head[1] >> 3) & 0b11
    layer = 4 - ((head[1] >> 1) & 0b11)  # 0b11 is layer 1, and 0b01 layer 3.
    bit_rate_index = head[2] >> 4
    rate_index = (head[2] >> 2) & 0b11
    padding_slots = (head[2] >> 1) & 0b1
    is_mono = (head[3] >> 6) == 0b11
    # Bit rate index 0 means a free bit rate; the other rejected values are reserved.
    if version not in _RATE_DIVISORS or layer == 4 or bit_rate_index in (0, 15) or rate_index == 3:
        return None

    is_mpeg1 = version == 0b11
    bit_rate = 1000 * _BIT_RATES[is_mpeg1, layer][bit_rate_index - 1]
    sample_rate = _SAMPLE_RATES[rate_index] // _RATE_DIVISORS[version]
    samples = {1: 384, 2: 1152, 3: 1152 if is_mpeg1 else 576}[layer]
    kind = _FrameFormat(layer, sample_rate, 1 if is_mono else 2, samples)

    # A frame's size is its duration times the bit rate, in whole units called slots.
    slot_bytes = 4 if layer == 1 else 1
    slots = samples * bit_rate // (8 * slot_bytes * sample_rate) + padding_slots
    # The size of layer 3's side information, which follows the 4 bytes of the header.
    mono_side_bytes, stereo_side_bytes = (17, 32) if is_mpeg1 else (9, 17)
    side_bytes = mono_side_bytes if is_mono else stereo_side_bytes
    return _Header(kind, size=slots * slot_bytes, data_offset=4 + side_bytes)
