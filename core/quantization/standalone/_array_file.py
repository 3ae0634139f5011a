"""An .npz file from which only some rows are read, where NumPy would read whole arrays."""

import contextlib
import math
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, NamedTuple

import numpy as np

_PIECE_BYTES = 2**22  # that are read at a time


class Header(NamedTuple):
    """What the file says of an array before its numbers."""

    shape: tuple[int, ...]
    is_transposed: bool  # whether the numbers are in Fortran's order
    dtype: np.dtype


def read_headers(path: Path) -> dict[str, Header]:
    """Reads the header of each array, by its name."""
    with _open(path) as archive:
        members = [name for name in archive.namelist() if name.endswith(".npy")]
        return {name.removesuffix(".npy"): _read_header(archive.open(name)) for name in members}


def read_whole(path: Path, name: str) -> np.ndarray:
    """Reads one array."""
    with _open(path) as archive, archive.open(f"{name}.npy") as file:
        return np.lib.format.read_array(file)


def read_rows(path: Path, name: str, rows: Sequence[int], axis: int) -> np.ndarray:
    """Reads ``np.take(array, rows, axis)``, with no more than a piece of the rest in memory."""
    with _open(path) as archive, archive.open(f"{name}.npy") as file:
        shape, is_transposed, dtype = _read_header(file)
        if is_transposed:  # the file then holds the transpose in C's order
            shape, axis = shape[::-1], len(shape) - 1 - axis
        taken = np.empty((*shape[:axis], len(rows), *shape[axis + 1 :]), dtype)
        slab_bytes = math.prod(shape[1:]) * dtype.itemsize  # of one index of the first axis
        step, wanted = max(_PIECE_BYTES // max(slab_bytes, 1), 1), np.asarray(rows)
        # A member may be compressed, so it is read from its start; rows of the first axis only up
        # to the last that is wanted.
        for start in range(0, shape[0] if axis else wanted.max() + 1, step):
            size = min(step, shape[0] - start)
            piece = np.frombuffer(file.read(size * slab_bytes), dtype).reshape(size, *shape[1:])
            if axis:
                taken[start : start + size] = piece.take(wanted, axis)
            else:
                is_here = (start <= wanted) & (wanted < start + size)
                taken[is_here] = piece[wanted[is_here] - start]
        return taken.T if is_transposed else taken


def _read_header(file: IO[bytes]) -> Header:
    if np.lib.format.read_magic(file) == (1, 0):
        return Header(*np.lib.format.read_array_header_1_0(file))
    return Header(*np.lib.format.read_array_header_2_0(file))


@contextlib.contextmanager
def _open(path: Path) -> Iterator[zipfile.ZipFile]:
    try:
        with zipfile.ZipFile(path) as archive:
            yield archive
    except (EOFError, TypeError, ValueError, zipfile.BadZipFile, zlib.error) as error:
        raise ValueError(
            f"{path}: not a readable .npz file. Save the calibration samples with `numpy.savez`."
        ) from error
