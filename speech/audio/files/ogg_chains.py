"""Chained Ogg: several whole streams after each other, as internet radio and `cat` make them.

libsndfile reads only the first stream of a file, so it is given one link of the chain at a time.

References:
    S. Pfeiffer, "The Ogg Encapsulation Format Version 0", 2003, RFC 3533.
"""

import io
import mmap
import re
from collections.abc import Iterator
from typing import Any, BinaryIO

MARK = b"OggS"  # begins each page
_HEADER_BYTES = 27  # of a page; the last one counts the lengths that follow it
_MAX_PAGE_BYTES = _HEADER_BYTES + 255 + 255 * 255
_FLAGS, _IS_FIRST = 5, 0x02  # the place of a page's flags, and that of a stream's first page
_FIRST_PAGE = MARK + bytes([0, _IS_FIRST]) + bytes(8)  # version, flags, and the position 0
_AUDIO_CODECS = (b"\x01vorbis", b"OpusHead", b"\x7fFLAC", b"Speex   ")  # begin a stream's data


def find_starts(content: mmap.mmap) -> list[int]:
    """Finds the offset of each link of an Ogg file."""
    starts, end = [], None  # of the last page that began a stream
    for found in re.finditer(re.escape(_FIRST_PAGE), content):
        # Streams that play together, such as picture and sound, put all their first pages in front.
        if found.start() != end:
            starts.append(found.start())
        end = _find_page_end(content, found.start())
    return starts


def count_audio_streams(file: BinaryIO) -> int:
    """Counts the audio streams that play together in the first link, by their first pages."""
    count = 0
    for page in _read_pages(file):
        if not page[_FLAGS] & _IS_FIRST:
            break
        data_start = _HEADER_BYTES + page[_HEADER_BYTES - 1]
        count += page.startswith(_AUDIO_CODECS, data_start)
    return count


def ends_with_page(file: BinaryIO) -> bool:
    """Tells whether the last bytes of a file complete a page."""
    file.seek(max(0, file.seek(0, io.SEEK_END) - _MAX_PAGE_BYTES))
    tail = file.read()
    starts = (found.start() for found in re.finditer(MARK, tail))
    return any(_find_page_end(tail, start) == len(tail) for start in starts)


def _find_page_end(content: bytes | mmap.mmap, start: int) -> int:
    table = start + _HEADER_BYTES
    count = int.from_bytes(content[table - 1 : table])
    return table + count + sum(content[table : table + count])


def split(file: BinaryIO, head: bytes = b"") -> Iterator[BinaryIO]:
    """Yields each link as a file that is read front to back, until the next one is asked for.

    Args:
        file: a file or a pipe.
        head: its first bytes, if they have been read already.
    """
    pages = _read_pages(io.BufferedReader(_Chunks(_read_chunks(file, head))))
    page = next(pages, None)

    def take_link() -> Iterator[bytes]:
        nonlocal page
        has_data = False  # see `find_starts`
        while page is not None and not (has_data and page[_FLAGS] & _IS_FIRST):
            has_data |= not page[_FLAGS] & _IS_FIRST
            yield page
            page = next(pages, None)

    while page is not None:
        link = take_link()
        yield io.BufferedReader(_Chunks(link))
        for _ in link:  # what the decoder has left unread
            pass


def _read_chunks(file: BinaryIO, head: bytes) -> Iterator[bytes]:
    """Yields the bytes of a file; of a pipe as they come, without waiting for more."""
    read = getattr(file, "read1", file.read)
    yield head
    while chunk := read(io.DEFAULT_BUFFER_SIZE):
        yield chunk


def _read_pages(file: BinaryIO) -> Iterator[bytes]:
    """Yields the pages of a file, and skips the bytes between them, as a decoder does."""
    while len(header := file.read(_HEADER_BYTES)) == _HEADER_BYTES:
        while not header.startswith(MARK):
            if not (byte := file.read(1)):
                return
            header = header[1:] + byte
        lengths = file.read(header[-1])
        yield header + lengths + file.read(sum(lengths))


class _Chunks(io.RawIOBase):
    """An iterator of bytes as a file."""

    def __init__(self, chunks: Iterator[bytes]):
        self._chunks, self._rest = filter(None, chunks), b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._rest = self._rest or next(self._chunks, b"")
        size = min(len(buffer), len(self._rest))
        buffer[:size], self._rest = self._rest[:size], self._rest[size:]
        return size
