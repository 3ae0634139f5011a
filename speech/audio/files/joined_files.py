"""Files that were joined byte by byte, as by `cat`, are found by the signatures that begin them.

A decoder ends with the first file, or decodes the next header as audio. Concatenated MP3 files are
handled by the module `mp3`. `source` is the file at `path` opened as bytes, and `head` its first
bytes. `file_bytes.search(path, find, ...)` calls `find` on the memory-mapped content of a file.
"""

import itertools
import mmap
import pathlib
import re
from collections.abc import Iterable
from typing import BinaryIO

from . import file_bytes, ogg_chains

# Each fixes seven bytes or more, so that audio does not match it by chance.
_LIBSNDFILE_SIGNATURES = (
    rb"RIFF....WAVE",
    rb"RF64....WAVE",
    rb"riff\x2e\x91\xcf\x11\xa5\xd6\x28\xdb",  # Wave64
    rb"FORM....AIF[FC]",
    rb"\.snd\x00\x00......\x00\x00\x00",  # AU
    rb"caff\x00\x01\x00\x00desc",
    rb"fLaC[\x00\x80]\x00\x00\x22",
    rb"NIST_1A\n",
)
# Formats of which FFmpeg gives only the first file. It reads on in those without a header for the
# whole, such as AAC, AC-3 and transport streams.
_FFMPEG_SIGNATURES = (
    rb"\x1a\x45\xdf\xa3.{1,8}\x42\x86\x81\x01",  # Matroska and WebM
    rb"\x30\x26\xb2\x75\x8e\x66\xcf\x11\xa6\xd9",  # ASF: WMA and WMV
    rb"FLV\x01.\x00\x00\x00\x09",
)
SIGNATURE_BYTES = 16  # of the longest one


def find_signature(head: bytes) -> re.Pattern[bytes] | None:
    """Returns the signature with which some bytes begin, if libsndfile reads that format."""
    return _match(_LIBSNDFILE_SIGNATURES, head)


def read_size(head: bytes) -> int | None:
    """Reads the size in bytes that a WAV or AIFF file declares; None for other formats."""
    if head[:4] not in (b"RIFF", b"FORM"):
        return None
    # The size excludes the 8 bytes of the name and of itself. AIFF ("FORM") is big-endian.
    return 8 + int.from_bytes(head[4:8], "little" if head[:4] == b"RIFF" else "big")


def is_media_container(path: pathlib.Path) -> bool:
    """Tells by its first bytes whether a file is M4A, WebM, WMA, FLV or a video of their kinds."""
    try:
        with path.open("rb") as source:
            head = file_bytes.skip_tags(source).read(SIGNATURE_BYTES)
    except OSError:  # It is reported later, when the audio is read.
        return False
    return _is_mp4(head) or _match(_FFMPEG_SIGNATURES, head) is not None


def split(path: pathlib.Path, source: BinaryIO) -> list[range]:
    """Returns the byte range of each concatenated file; a plain file has one."""
    head = file_bytes.skip_tags(source).read(SIGNATURE_BYTES)
    if signature := _match((*_LIBSNDFILE_SIGNATURES, *_FFMPEG_SIGNATURES), head):
        starts = file_bytes.search(path, _find_starts, signature)
    elif head.startswith(ogg_chains.MARK):
        starts = file_bytes.search(path, ogg_chains.find_starts)
    elif _is_mp4(head):
        starts = file_bytes.search(path, _find_mp4_starts)
    else:
        starts = []
    file_bytes.check_part_count(path, len(starts))
    # The first file also has the tags that precede it.
    bounds = [0, *starts[1:], path.stat().st_size]
    return [range(start, end) for start, end in itertools.pairwise(bounds)]


def _is_mp4(head: bytes) -> bool:
    """Tells whether some bytes begin a file of MP4 or QuickTime."""
    return head[4:8] == b"ftyp"


def _match(signatures: Iterable[bytes], head: bytes) -> re.Pattern[bytes] | None:
    patterns = (re.compile(signature, re.DOTALL) for signature in signatures)
    return next((pattern for pattern in patterns if pattern.match(head)), None)


def _find_starts(content: mmap.mmap, signature: re.Pattern[bytes]) -> list[int]:
    """Returns the offset of each concatenated file that begins with `signature`."""
    starts, position = [], 0
    while found := signature.search(content, position):
        starts.append(found.start())
        position = _skip_declared(content, found.start(), signature)
    return starts


def _skip_declared(content: mmap.mmap, start: int, signature: re.Pattern[bytes]) -> int:
    """Returns the offset at which to search for the file that follows the one at `start`.

    A WAV or AIFF file is skipped whole, so that a signature within it is not taken for a new file.
    Its declared size is trusted only if it leads to the end or to another signature. Otherwise, and
    for formats that declare no size, the search continues at the next byte.
    """
    if size := read_size(content[start : start + 8]):
        end = start + size
        if end == len(content) or signature.match(content, end):
            return end
    return start + 1


def _find_mp4_starts(content: mmap.mmap) -> list[int]:
    """Follows the boxes of MP4 or QuickTime to each `ftyp`, which begins a file."""
    starts, position = [], 0
    # A box begins with its 4-byte size and its 4-byte name.
    while len(head := content[position : position + 16]) == 16:
        if _is_mp4(head):
            starts.append(position)
        size = int.from_bytes(head[:4], "big")
        if size == 1:  # then 64 bits follow the name
            size = int.from_bytes(head[8:], "big")
        if size < 8:  # 0 means that the box reaches to the end
            break
        position += size
    return starts
