"""Lengths declared in audio headers; libsndfile silently corrects them for truncated files.

`source` is the audio file opened as bytes. A `Spliced` is a virtual file that concatenates pieces,
each a byte range of `source` or literal bytes. A tag is an ID3 or APE metadata block, whose size
`measure_tag` returns.
"""

import pathlib
import re
import struct
from typing import BinaryIO

from ..guards import extras
from . import sphere
from .file_bytes import MAX_STRAY_BYTES, Spliced, measure_tag

with extras.needed("speech"):
    import soundfile

UNKNOWN = (1 << 32) - (1 << 16)  # a declared length of at least this many bytes means unknown
# What programs declare when they write to a pipe: sox and espeak 0x7FFFF000, arecord 0x80000000,
# and sox for AIFF 0x7F000000 and its header.
_PLACEHOLDERS = range(0x7F000000, 0x80000000 + (1 << 16))
_LENGTH_TOLERANCE = 128  # bytes or samples; some writers count their header as audio
# How libsndfile logs the lengths of AIFF, AU, W64 and RF64 that it corrects.
_LOGGED_CORRECTION = re.compile(
    r"^ *(?:SSND|Data Size|riff|Riff size) *: (\d+) \(should be (\d+)\)", re.M
)
_CHUNK_NAME = re.compile(rb"[A-Za-z0-9_ ]{4}")
_SILENCE_BYTES = 1 << 20  # of zeros after the audio, beyond which the rest is not looked at


def find_wave_data(file: BinaryIO) -> tuple[int, int, int]:
    """Offset, declared size and actual size of a WAV file's data chunk, in bytes."""
    end = file.seek(0, 2)
    file.seek(0)
    # Chunks follow a header of 12 bytes. A file that is no WAV, or has no data chunk, gives zeros.
    if file.read(12)[:4] not in (b"RIFF", b"RF64"):
        return 0, 0, 0
    while len(head := file.read(8)) == 8:
        name, size = struct.unpack("<4sI", head)
        if name == b"data":
            return file.tell(), size, end - file.tell()
        # Chunks are padded to an even length.
        file.seek(size + size % 2, 1)
    return 0, 0, 0


def fill_in(source: BinaryIO, span: range) -> list[range | bytes]:
    """Repairs a WAV or RF64 header whose length was left at 0; returns pieces for `Spliced`.

    `span` is the byte range of that file in `source`. If it needs no repair, it is the only piece.
    """
    file = Spliced(source, [span])
    start, declared, present = find_wave_data(file)
    file.seek(0)
    head = file.read(36)
    # RF64 keeps its two 64-bit sizes in bytes 20 to 35, within the chunk "ds64".
    if head.startswith(b"RF64") and head[12:16] == b"ds64" and not any(head[20:]):
        sizes = struct.pack("<QQ", len(span) - 8, present)  # of the file, and of its data
        return [span[:20], sizes, span[36:]]
    # WAV keeps the size of the data in the four bytes before them.
    if declared == 0 and 0 < present < UNKNOWN:
        return [span[: start - 4], struct.pack("<I", present), span[start:]]
    return [span]


def describe_surplus(source: BinaryIO, file: soundfile.SoundFile) -> str | None:
    """Returns a warning if a WAV file has data beyond its declared audio, other than metadata.

    A recorder that crashes leaves the length that it wrote last, and one that exceeds 4 GB cannot
    write the right one.
    """
    start, declared, present = find_wave_data(source)
    if file.format == "RF64" or not 0 < declared < present:
        return None
    end = start + present
    position = start + declared
    while end - position > MAX_STRAY_BYTES:
        source.seek(position)
        # `measure_tag` needs 32 bytes, and a padding byte may precede them.
        head = source.read(33)
        if position % 2 and head[0] == 0:  # pads a chunk of odd length, which not all writers do
            position, head = position + 1, head[1:]
        # If this is a chunk, it has a 4-byte name and a 4-byte size before its content.
        size = 8 + int.from_bytes(head[4:8], "little")
        if tag_size := measure_tag(head):
            position += tag_size
        elif _CHUNK_NAME.match(head) and position + size <= end:
            position += size
        # Neither a tag nor a chunk: anything but zeros may be audio.
        elif any(head) or any(source.read(_SILENCE_BYTES)):
            return (
                f"its header ends the sound after {file.frames / file.samplerate:.1f} s, and the "
                f"last {100 * (end - position) / end:.0f}% of the file are left out; if they are "
                "sound, recover it by `ffmpeg -ignore_length 1 -i FILE whole.flac`"
            )
        else:
            break
    return None


def describe_cut(path: pathlib.Path, source: BinaryIO, file: soundfile.SoundFile) -> str | None:
    """Describes where a recording is truncated; None if it is complete or that is unknown.

    The result is a phrase such as "after 40%", from the length that the header declares and the
    length that is present: in samples for NIST SPHERE, otherwise in bytes.
    """
    # Ogg declares no length, but libsndfile's log tells if the closing page is missing.
    if file.format == "OGG":
        return "before its last page" if "lacks an end-of-stream" in file.extra_info else None
    if file.format == "NIST":
        count = sphere.read_header(path).get("sample_count")
        declared_length, actual_length = count if isinstance(count, int) else 0, file.frames
    elif corrected := _LOGGED_CORRECTION.search(file.extra_info):
        declared_length, actual_length = map(int, corrected.groups())
    else:
        _, declared_length, actual_length = find_wave_data(source)
    is_declared = declared_length < UNKNOWN and declared_length not in _PLACEHOLDERS
    is_cut = is_declared and actual_length < declared_length - _LENGTH_TOLERANCE
    return f"after {100 * actual_length // declared_length}%" if is_cut else None
