"""Byte-level access to audio files: memory-mapped search, splicing, and ID3 and APE tags."""

import bisect
import functools
import io
import itertools
import mmap
import pathlib
from collections.abc import Callable, Sequence
from typing import Any, BinaryIO

from .blocks import AudioError

# Bytes of no known meaning that pass without a warning, such as a small tag of a rare kind. In MP3
# at 128 kbit/s they would be an eighth of a second.
MAX_STRAY_BYTES = 2048
_MAX_PARTS = 10_000  # each costs the start of a decoder, however little audio it has
_REMEMBERED_BYTES = 1 << 20  # a smaller file is searched again


class Spliced(io.BytesIO):
    """A virtual file that concatenates byte ranges of an open file, and literal bytes.

    Args:
        source: the file.
        pieces: in their order.
        claimed_size: the size to report, if it is to be larger. Reading ends with the pieces, but
            whoever seeks beyond them finds zeros.
    """

    name = "file"  # FFmpeg takes its suffix as a hint

    def __init__(self, source: BinaryIO, pieces: Sequence[range | bytes], claimed_size: int = 0):
        self._source, self._pieces = source, pieces
        self._starts = [0, *itertools.accumulate(map(len, pieces))]
        self._size = max(self._starts[-1], claimed_size)
        self._position = 0

    def seek(self, offset: int, whence: int = 0) -> int:
        """Moves to `offset` from the start (`whence` 0), the position (1) or the end (2)."""
        origin = (0, self._position, self._size)[whence]
        self._position = max(0, origin + offset)
        return self._position

    def tell(self) -> int:
        """See `io.IOBase.tell`."""
        return self._position

    def read(self, size: int | None = -1) -> bytes:
        """Reads up to `size` bytes of the virtual file; None or a negative size reads to its end.

        With the pieces ``[range(100, 104), b"ab"]``, reading 3 bytes at position 2 gives bytes 102
        and 103 of the source, and then ``b"a"``.
        """
        end = self._size if size is None or size < 0 else min(self._position + size, self._size)
        pieces_end = self._starts[-1]  # `_starts` has each piece's position, and then their end.
        if self._position > pieces_end:  # after a seek into the padding up to `claimed_size`
            zeros = bytes(max(0, end - self._position))
            self._position += len(zeros)
            return zeros
        chunks = []
        while self._position < min(end, pieces_end):
            index = bisect.bisect_right(self._starts, self._position) - 1  # of the current piece
            piece, piece_start = self._pieces[index], self._starts[index]
            wanted = piece[self._position - piece_start : end - piece_start]
            self._position += len(wanted)
            if isinstance(wanted, range):
                self._source.seek(wanted.start)
                chunks.append(self._source.read(len(wanted)))
            else:
                chunks.append(wanted)
        return b"".join(chunks)

    def readinto(self, buffer: Any) -> int:
        """See `io.BufferedIOBase.readinto`."""
        content = self.read(len(buffer))
        buffer[: len(content)] = content
        return len(content)


def search[Found](path: pathlib.Path, find: Callable[..., Found], *arguments: object) -> Found:
    """Calls ``find(content, *arguments)`` with the bytes of a file that is not empty.

    The results for the last large files are remembered, since a list of recordings may name
    thousands of segments of one file.
    """
    status = path.stat()
    # Part of the cache key, so that a changed file is searched again.
    version = status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    run = _search_cached if status.st_size >= _REMEMBERED_BYTES else _search
    return run(path, version, find, *arguments)


def _search(path: pathlib.Path, _version: object, find: Callable[..., Any], *arguments: object):
    """Calls `find` on the memory-mapped file; `_version` only serves as part of a cache key."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return find(content, *arguments)


_search_cached = functools.lru_cache(maxsize=16)(_search)


def check_part_count(path: pathlib.Path, count: int) -> None:
    """Raises `AudioError` if a file is a concatenation of too many files."""
    if count > _MAX_PARTS:
        raise AudioError(
            f"{path}: is joined of more than {_MAX_PARTS:,} files; convert it to FLAC or WAV."
        )


def skip_tags(source: BinaryIO) -> BinaryIO:
    """Seeks past the leading ID3 or APE tags of a file, and returns the file."""
    position = source.seek(0)
    while size := measure_tag(source.read(32)):
        position = source.seek(position + size)
    source.seek(position)
    return source


def measure_tag(head: bytes) -> int:
    """Returns the size in bytes of the ID3 or APE metadata tag that `head` begins, or else 0.

    `head` is the next 32 bytes of a file. Callers use the size to skip the tag.
    """
    if head.startswith(b"ID3") and len(head) >= 10 and max(head[6:10]) < 0x80:  # ID3v2
        # The size is big-endian, with 7 bits in each byte. It excludes the header and the footer.
        content_size = head[6] << 21 | head[7] << 14 | head[8] << 7 | head[9]
        has_footer = head[5] & 0x10
        header_size, footer_size = 10, (10 if has_footer else 0)
        return header_size + content_size + footer_size
    if head.startswith(b"TAG"):  # ID3v1, which has a fixed size
        return 128
    if head.startswith(b"APETAGEX") and len(head) >= 32:
        # An APE tag's header and footer look alike, and have 32 bytes each.
        is_header = head[23] & 0x20
        if not is_header:
            return 32  # The tag ends with this footer.
        size_after_header = int.from_bytes(head[12:16], "little")
        return 32 + size_after_header
    return 0
