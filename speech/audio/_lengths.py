"""Lengths declared in audio headers; libsndfile silently corrects them for truncated files."""

import pathlib
import re
import struct

import soundfile

from . import sphere

UNKNOWN = (1 << 32) - (1 << 16)  # a declared length of at least this many bytes means unknown
# How libsndfile logs the lengths of AIFF, AU, W64 and RF64 that it corrects.
_CORRECTED = re.compile(r"^ *(?:SSND|Data Size|riff|Riff size) *: (\d+) \(should be (\d+)\)", re.M)


def find_wave_data(path: pathlib.Path) -> tuple[int, int, int]:
    """Offset, declared size and actual size of a WAV file's data chunk, in bytes."""
    with path.open("rb") as file:
        if file.read(12)[:4] != b"RIFF":
            return 0, 0, 0
        while len(head := file.read(8)) == 8:
            name, size = struct.unpack("<4sI", head)
            if name == b"data":
                return file.tell(), size, path.stat().st_size - file.tell()
            file.seek(size + size % 2, 1)
    return 0, 0, 0


def describe_cut(path: pathlib.Path, file: soundfile.SoundFile) -> str | None:
    """Describes where a recording is truncated; None if it is complete or that is unknown.

    The result is a phrase such as "after 40%", from the length that the header promises and the
    length that is present: in samples for NIST SPHERE, otherwise in bytes.
    """
    # Ogg declares no length, but libsndfile's log tells if the closing page is missing.
    if file.format == "OGG":
        return "before its last page" if "lacks an end-of-stream" in file.extra_info else None
    if file.format == "NIST":
        count = sphere.read_header(path).get("sample_count")
        promised, present = count if isinstance(count, int) else 0, file.frames
    elif file.format == "MP3":
        promised, present = _measure_mp3(path)
    elif corrected := _CORRECTED.search(file.extra_info):
        promised, present = map(int, corrected.groups())
    else:
        _, promised, present = find_wave_data(path)
    return f"after {100 * present // promised}%" if present < promised < UNKNOWN else None


def _measure_mp3(path: pathlib.Path) -> tuple[int, int]:
    """The size declared by the Xing header and the actual size of the frames, in bytes."""
    with path.open("rb") as file:
        tag = file.read(10)
        size = sum(byte << 7 * (3 - place) for place, byte in enumerate(tag[6:]))
        start = file.seek(10 + size if tag.startswith(b"ID3") else 0)
        # The flags announce the frame and byte counts that follow them.
        xing = re.search(rb"(?:Xing|Info)\0\0\0[\3\7\13\17].{4}(.{4})", file.read(64), re.DOTALL)
    return int.from_bytes(xing[1], "big") if xing else 0, path.stat().st_size - start
