"""Random access to TFRecord files, without TensorFlow.

A file is a sequence of records. Each has its length in eight bytes, a checksum of the length in
four, its content, and a checksum of the content. Both checksums are verified whenever a record is
read. If both are zero, the writer computed none, and the record is accepted.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ..guards import extras

_LENGTH_BYTES, _CHECKSUM_BYTES = 8, 4
_HEADER_BYTES = _LENGTH_BYTES + _CHECKSUM_BYTES
_NO_CHECKSUMS = bytes(2 * _CHECKSUM_BYTES)
_MASK_DELTA = 0xA282EAD8  # part of the TFRecord format


class TFRecords(Sequence[bytes]):
    """The records of some files, read on access. It can be pickled, and threads may share it."""

    def __init__(self, files: Sequence[Path]):
        self._files = list(files)
        places = ((i, *span) for i, file in enumerate(files) for span in _find_records(file))
        self._places = np.fromiter(places, (np.int64, 3))  # file, offset and length of each

    def __len__(self) -> int:
        return len(self._places)

    def __getitem__(self, index: Any) -> Any:
        number, offset, length = self._places[index].tolist()
        with open(self._files[number], "rb") as file:
            file.seek(offset - _HEADER_BYTES)
            header, content, footer = map(file.read, (_HEADER_BYTES, length, _CHECKSUM_BYTES))
        stored = header[_LENGTH_BYTES:] + footer
        if stored == _NO_CHECKSUMS and any(header):  # A header of only zeros is a hole in the file.
            return content
        if stored != _checksum(header[:_LENGTH_BYTES]) + _checksum(content):
            raise ValueError(f"{self._files[number].name} has a wrong checksum at byte {offset}")
        return content


def _checksum(data: bytes) -> bytes:
    """Computes the masked CRC-32C: rotated right by 15 bits, plus a constant."""
    with extras.needed("datasets"):
        import google_crc32c

    crc = google_crc32c.value(data)
    masked = (((crc >> 15) | (crc << 17)) + _MASK_DELTA) % 2**32
    return masked.to_bytes(_CHECKSUM_BYTES, "little")


def _find_records(path: Path) -> Iterator[tuple[int, int]]:
    """Yields the offset and the length of each record's content."""
    size, position = os.path.getsize(path), 0
    with open(path, "rb", buffering=0) as file:
        while position < size:
            file.seek(position)
            length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
            offset = position + _HEADER_BYTES
            position = offset + length + _CHECKSUM_BYTES
            if position > size:
                raise ValueError(f"{path.name} ends inside a record")
            yield offset, length
