"""Input size limits, far above normal use; docs/limits.md lists them for users."""

import io
import os
import re
from typing import Any, BinaryIO

FIELDS = 10_000  # values of a range START:STOP:STEP
LAYERS = 200  # of a film
COLUMNS = 10_000  # of a table
CHARACTERS = 10_000_000  # of a line, and of a cell
RULE = 300  # characters of a word-mapping rule for scoring
NUMBERS = 20_000_000  # cells of a table of measurements
DIGITS = 100  # consecutive ones, in numeric files
SAMPLE_RATES = 1_000, 1_000_000  # Hz, of recordings
MODEL_RATES = 1_000, 96_000  # Hz, of a recognizer's input
HOURS = 200  # of a recording that FFmpeg decodes
UNPACKED = 64_000_000, 100  # decompressed size: a base in bytes, plus a multiple of bytes read

# Of the server. Its options change the first three.
UPLOAD_BYTES = 100_000_000  # of a request; four times what OpenAI takes
UPLOAD_SECONDS = 14_400  # of sound in a request, summed over its channels
REQUESTS = 32  # that are being received, wait or are being transcribed
UPLOAD_CHANNELS = 32  # each takes a voice activity detector of its own
FORM_FIELDS = 200, 65_536  # their number in a request, and the bytes of each but the file
STALL_SECONDS = 30  # without a byte of an upload

_MANY_DIGITS = re.compile(rf"(?<!\d)\d{{{DIGITS + 1}}}")


def check_digits(path: str | os.PathLike[str], text: str) -> None:
    """Raises if the text of a numeric file has more than `DIGITS` consecutive digits."""
    if match := _MANY_DIGITS.search(text):
        line = text.count("\n", 0, match.start()) + 1
        raise ValueError(
            f"{path}, line {line}: has a number of more than {DIGITS} digits; shorten it."
        )


def check_cells(path: str | os.PathLike[str], rows: int, columns: int) -> None:
    """Raises if a table has more than `COLUMNS` columns or `NUMBERS` cells."""
    if columns > COLUMNS:
        raise ValueError(
            f"{path}: is too large, with {columns:,} columns; leave some out, so that at most "
            f"{COLUMNS:,} stay."
        )
    if rows * columns > NUMBERS:
        raise ValueError(
            f"{path}: is too large, with {rows:,} rows of {columns:,} cells; leave out rows or "
            f"columns, so that at most {NUMBERS:,} cells stay."
        )


def long_line(path: str | os.PathLike[str], number: int) -> ValueError:
    """The error of a line of more than `CHARACTERS`."""
    return ValueError(
        f"{path}, line {number}: has more than {CHARACTERS:,} characters; break it into lines."
    )


def unpack(file: BinaryIO, opener: Any) -> BinaryIO:
    """Decompresses `file` by `opener`, such as `gzip.open`, within the limit `UNPACKED`.

    `file` must be at its beginning; the caller closes it.
    """
    return io.BufferedReader(_Unpacking(file, opener(file)), 1 << 20)


class _Unpacking(io.RawIOBase):
    """A decompressing stream that guards against decompression bombs.

    `packed` is the compressed file, and `unpacked` the decompressor that reads it.
    """

    def __init__(self, packed: BinaryIO, unpacked: Any):
        self._packed, self._unpacked, self._size = packed, unpacked, 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """Reads decompressed bytes; raises once they exceed what the packed bytes read allow."""
        size = self._unpacked.readinto(buffer)
        self._size += size
        base_bytes, ratio = UNPACKED
        if self._size > base_bytes + ratio * self._packed.tell():
            raise ValueError(
                f"{self._packed.name}: unpacks to more than {ratio} times its size; if it is what "
                "you mean, unpack it yourself."
            )
        return size

    def close(self) -> None:
        self._unpacked.close()
        super().close()
