"""Lengths declared in audio headers; libsndfile silently corrects them for truncated files.

`source` is the audio file opened as bytes. A `Spliced` is a virtual file that concatenates pieces,
each a byte range of `source` or literal bytes. A tag is an ID3 or APE metadata block, whose size
`measure_tag` returns.
"""

import os
import pathlib
import re
import struct
from typing import BinaryIO

from ....core.guards import extras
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
    """Returns the offset of a WAV file's samples, their declared size, and the bytes that follow.

    All three are in bytes. They are zero for a file that is no WAV, or has no data chunk.
    """
    file_size = file.seek(0, os.SEEK_END)
    file.seek(0)
    riff_header = file.read(12)
    if riff_header[:4] not in (b"RIFF", b"RF64"):
        return 0, 0, 0
    # The rest is a sequence of chunks, each with a 4-byte name and a 4-byte size.
    while len(chunk_header := file.read(8)) == 8:
        name, size = struct.unpack("<4sI", chunk_header)
        if name == b"data":
            return file.tell(), size, file_size - file.tell()
        file.seek(size + size % 2, os.SEEK_CUR)  # Chunks are padded to an even length.
    return 0, 0, 0


def lacks_caf_size(file: BinaryIO) -> bool:
    """Whether a CAF file declares the size of its audio as unknown, as a writer to a pipe must."""
    file_size = file.seek(0, os.SEEK_END)
    file.seek(8)  # after the signature, the version and the flags
    # The rest is a sequence of chunks, each with a 4-byte name and an 8-byte size.
    while len(chunk_header := file.read(12)) == 12:
        name, size = struct.unpack(">4sq", chunk_header)
        if name == b"data" or not 0 <= size <= file_size:
            return (name, size) == (b"data", -1)
        file.seek(size, os.SEEK_CUR)
    return False


def fill_in(source: BinaryIO, span: range) -> list[range | bytes]:
    """Repairs a WAV or RF64 header whose length was left at 0, without changing the file.

    Args:
        source: the open file.
        span: the byte range of the recording in `source`.

    Returns:
        Pieces for `Spliced`: the range before the size field, the bytes of the correct size, and
        the range after it. If no repair is needed, just `span`.
    """
    file = Spliced(source, [span])
    data_start, declared_bytes, present_bytes = find_wave_data(file)
    file.seek(0)
    head = file.read(36)
    # RF64 keeps two 64-bit sizes in bytes 20 to 35, within the chunk "ds64".
    is_rf64 = head.startswith(b"RF64") and head[12:16] == b"ds64"
    if is_rf64 and not any(head[20:]):
        riff_bytes = len(span) - 8  # all that follows the file's signature and 32-bit size
        return [span[:20], struct.pack("<QQ", riff_bytes, present_bytes), span[36:]]
    # WAV keeps the size of the samples in the four bytes before them.
    if declared_bytes == 0 and 0 < present_bytes < UNKNOWN:
        return [span[: data_start - 4], struct.pack("<I", present_bytes), span[data_start:]]
    return [span]


def describe_surplus(source: BinaryIO, file: soundfile.SoundFile) -> str | None:
    """Returns a warning if a WAV file has data beyond its declared audio, other than metadata.

    A recorder that crashes leaves the length that it wrote last, and one that exceeds 4 GB cannot
    write the right one.
    """
    data_start, declared_bytes, present_bytes = find_wave_data(source)
    if file.format == "RF64" or not 0 < declared_bytes < present_bytes:
        return None
    file_size = data_start + present_bytes
    surplus_start = _find_unexplained_bytes(source, data_start + declared_bytes, file_size)
    if surplus_start is None:
        return None
    percent = 100 * (file_size - surplus_start) / file_size
    return (
        f"its header ends the sound after {file.frames / file.samplerate:.1f} s, and the "
        f"last {percent:.0f}% of the file are left out; if they are "
        "sound, recover it by `ffmpeg -ignore_length 1 -i FILE whole.flac`"
    )


def _find_unexplained_bytes(source: BinaryIO, position: int, file_size: int) -> int | None:
    """Skips the tags and WAV chunks from `position` on; returns the offset of what follows them.

    Those bytes may be audio. Returns None if they are few, or if they begin with only zeros.
    """
    while file_size - position > MAX_STRAY_BYTES:
        source.seek(position)
        # `measure_tag` needs 32 bytes, and a padding byte may precede them.
        head = source.read(33)
        if position % 2 and head[0] == 0:  # pads a chunk of odd length, which not all writers do
            position, head = position + 1, head[1:]
        # If this is a chunk, it has a 4-byte name and a 4-byte size before its content.
        chunk_size = 8 + int.from_bytes(head[4:8], "little")
        if tag_size := measure_tag(head):
            position += tag_size
        elif _CHUNK_NAME.match(head) and position + chunk_size <= file_size:
            position += chunk_size
        else:
            has_content = any(head) or any(source.read(_SILENCE_BYTES))
            return position if has_content else None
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
        declared_length = count if isinstance(count, int) else 0
        actual_length = file.frames
    elif corrected := _LOGGED_CORRECTION.search(file.extra_info):  # "SSND : 800 (should be 320)"
        declared_length, actual_length = map(int, corrected.groups())
    else:
        _, declared_length, actual_length = find_wave_data(source)
    # A program that writes to a pipe cannot know the length, and declares a huge one.
    is_declared = declared_length < UNKNOWN and declared_length not in _PLACEHOLDERS
    is_cut = is_declared and actual_length < declared_length - _LENGTH_TOLERANCE
    return f"after {100 * actual_length // declared_length}%" if is_cut else None
