"""Files that were joined byte by byte, as by `cat`, are found by the signatures that begin them.

A decoder ends with the first file, or takes the next header for sound. MP3 and Ogg, which are made
to be joined, have `mp3` and `ogg_chains`.
"""

import mmap
import pathlib
import re
from typing import BinaryIO

from . import file_bytes

# Each fixes seven bytes or more, so that sound does not match it by chance.
_OF_LIBSNDFILE = (
    rb"RIFF....WAVE",
    rb"RF64....WAVE",
    rb"riff\x2e\x91\xcf\x11\xa5\xd6\x28\xdb",  # Wave64
    rb"FORM....AIF[FC]",
    rb"\.snd\x00\x00......\x00\x00\x00",  # AU
    rb"caff\x00\x01\x00\x00desc",
    rb"fLaC[\x00\x80]\x00\x00\x22",
    rb"NIST_1A\n",
)
# Formats of which ffmpeg gives only the first file. It reads on in those without a header for the
# whole, such as AAC, AC-3 and transport streams.
_OF_FFMPEG = (
    rb"\x1a\x45\xdf\xa3.{1,8}\x42\x86\x81\x01",  # Matroska and WebM
    rb"\x30\x26\xb2\x75\x8e\x66\xcf\x11\xa6\xd9",  # ASF: WMA and WMV
    rb"FLV\x01.\x00\x00\x00\x09",
)
SIGNATURE_BYTES = 16  # of the longest one


def find_signature(head: bytes) -> re.Pattern[bytes] | None:
    """Returns the signature with which some bytes begin, if libsndfile reads that format."""
    signatures = map(_compile, _OF_LIBSNDFILE)
    return next((signature for signature in signatures if signature.match(head)), None)


def read_size(head: bytes) -> int | None:
    """Reads the size in bytes that a WAV or AIFF file declares; None for other formats."""
    if head[:4] not in (b"RIFF", b"FORM"):
        return None
    return 8 + int.from_bytes(head[4:8], "little" if head[:4] == b"RIFF" else "big")


def split(path: pathlib.Path, source: BinaryIO) -> list[range]:
    """Finds the bytes of each file within an open file; all are one unless libsndfile reads it."""
    signature = find_signature(file_bytes.skip_tags(source).read(SIGNATURE_BYTES))
    if signature is None:
        return [range(path.stat().st_size)]
    spans = file_bytes.search(path, _split, signature)
    file_bytes.check_part_count(path, len(spans))
    return spans


def describe_undecoded(path: pathlib.Path) -> str | None:
    """Describes the files after the first, in a format of which ffmpeg does not decode them."""
    second = file_bytes.search(path, _find_second)
    if second is None:
        return None
    return (
        f"is several files joined, and sound may be missing after the first, which ends at "
        f"{100 * second / path.stat().st_size:.0f}% of its bytes; give the files one by one"
    )


def _compile(signature: bytes) -> re.Pattern[bytes]:
    return re.compile(signature, re.DOTALL)


def _split(content: mmap.mmap, signature: re.Pattern[bytes]) -> list[range]:
    spans, start = [], 0
    found = signature.search(content)  # a tag may precede it
    while found:
        found = signature.search(content, _skip_declared(content, found.start(), signature))
        if found:
            spans.append(range(start, found.start()))
            start = found.start()
    return [*spans, range(start, len(content))]


def _skip_declared(content: mmap.mmap, start: int, signature: re.Pattern[bytes]) -> int:
    """Returns the end of a file whose header has the right size, and otherwise its second byte."""
    if size := read_size(content[start : start + 8]):
        end = start + size
        if end == len(content) or signature.match(content, end):
            return end
    return start + 1


def _find_second(content: mmap.mmap) -> int | None:
    """Returns the offset of the second file in a format of ffmpeg, if there is one."""
    if content[4:8] == b"ftyp":
        return _find_second_movie(content)
    for signature in map(_compile, (*_OF_FFMPEG, *_OF_LIBSNDFILE)):
        if signature.match(content):
            first, *others = _split(content, signature)
            return first.stop if others else None
    return None


def _find_second_movie(content: mmap.mmap) -> int | None:
    """Follows the boxes of MP4 or QuickTime to a second `ftyp`, which begins a file."""
    position = 0
    while len(head := content[position : position + 16]) == 16:
        if position and head[4:8] == b"ftyp":
            return position
        size = int.from_bytes(head[:4], "big")
        if size == 1:  # then 64 bits follow the name
            size = int.from_bytes(head[8:], "big")
        if size < 8:  # 0 means that the box reaches to the end
            break
        position += size
    return None
