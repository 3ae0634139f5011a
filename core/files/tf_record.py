"""Random access to TFRecord files, without TensorFlow.

A file is a row of records. Each has its length in eight bytes, a checksum of that in four, its
content, and a checksum of that. Checksums are not verified; a damaged length is noticed all the
same, since the records then do not end with the file.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

_LENGTH_BYTES, _CHECKSUM_BYTES = 8, 4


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
            file.seek(offset)
            return file.read(length)


def _find_records(path: Path) -> Iterator[tuple[int, int]]:
    """Yields the offset and the length of each record's content."""
    size, position = os.path.getsize(path), 0
    with open(path, "rb", buffering=0) as file:
        while position < size:
            file.seek(position)
            length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
            offset = position + _LENGTH_BYTES + _CHECKSUM_BYTES
            position = offset + length + _CHECKSUM_BYTES
            if position > size:
                raise ValueError(f"{path.name} ends inside a record")
            yield offset, length
