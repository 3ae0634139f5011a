"""The checksums of a checkpoint's files.

orbax restores a flipped bit without noticing. Checksums of files, unlike those of arrays, do not
depend on the sharding, and also cover the metadata. Each process handles only the files that it has
written, so no array moves between hosts.

On a disk, the checksum is the CRC-32 of the file. In a bucket, reading the files back would double
the traffic, so it is the size and the CRC-32C that the bucket lists.

A bucket is cloud object storage, such as ``gs://name``. A process's own files are those whose path
has its process index; files without an index belong to process 0.
"""

import importlib.util
import re
import zlib
from collections.abc import Iterator, Mapping

import jax

from . import buckets
from .checkpoint_folder import ORBAX_MARKS, Location, is_in_bucket, sync

Checksum = int | buckets.Description

_BLOCK_BYTES = 2**24  # read at a time
# Where a bucket lists no checksums, files up to this size are read; it covers the metadata.
_SMALL_BYTES = 2**18


def sum_own_files(checkpoint: Location) -> dict[str, Checksum]:
    """Computes the checksums of this process's files, and flushes those on a disk."""
    bucket_listing = buckets.describe_files(checkpoint) if is_in_bucket(checkpoint) else {}
    checksums: dict[str, Checksum] = {}
    for name in filter(_is_own, bucket_listing or _list_files(checkpoint)):
        description = bucket_listing.get(name)
        # Use the bucket's listing if it has a checksum, or if the file is too large to download.
        if description and (description.crc32c is not None or description.size > _SMALL_BYTES):
            checksums[name] = description
        else:
            checksums[name] = _compute_crc32(checkpoint / name)
    written = {checkpoint / name for name in checksums}
    for path in written | {file.parent for file in written}:
        sync(path)
    return checksums


def find_changed(checkpoint: Location, checksums: Mapping[str, Checksum]) -> str | None:
    """Returns the name of a file whose checksum is wrong; raises if a file is missing."""
    bucket_listing = buckets.describe_files(checkpoint) if is_in_bucket(checkpoint) else {}
    for name, expected in checksums.items():
        if isinstance(expected, int):  # a CRC-32; otherwise, the size and CRC-32C from a bucket
            is_intact = _compute_crc32(checkpoint / name) == expected
        else:
            found = bucket_listing.get(name) or _describe(checkpoint / name)
            is_intact = found.size == expected.size
            if found.crc32c is not None and expected.crc32c is not None:
                is_intact = is_intact and found.crc32c == expected.crc32c
        if not is_intact:
            return name
    return None


def find_writer(name: str) -> int:
    """Returns the process index in a path such as "ocdbt.process_3/d/...", or 0 without one."""
    found = re.search(r"process_(\d+)", name)
    return int(found[1]) if found else 0


def _is_own(name: str) -> bool:
    """Whether this process is responsible for the checksum of the file `name`."""
    # orbax's marker files hold nothing that is restored, and `CheckpointManager` may update them.
    is_marker_file = name.rpartition("/")[2] in ORBAX_MARKS
    is_folder = not name or name.endswith("/")  # as some buckets list them
    return find_writer(name) == jax.process_index() and not is_marker_file and not is_folder


def _list_files(folder: Location, prefix: str = "") -> Iterator[str]:
    """Lists the files below a folder, without those that only other processes write."""
    for entry in folder.iterdir():
        name = prefix + entry.name
        # A name without a process index gives 0, and may be a folder with this process's files.
        if find_writer(name) not in (0, jax.process_index()):
            continue
        if entry.is_dir():
            yield from _list_files(entry, f"{name}/")
        else:
            yield name


def _describe(file: Location) -> buckets.Description:
    """Computes what a bucket would list, for a checkpoint that was copied out of one."""
    if importlib.util.find_spec("google_crc32c") is None:  # It has no wheel for the newest Python.
        return buckets.Description(sum(map(len, _read_blocks(file))), None)
    import google_crc32c

    size = crc32c = 0
    for block in _read_blocks(file):
        size += len(block)
        crc32c = google_crc32c.extend(crc32c, block)
    return buckets.Description(size, crc32c)


def _compute_crc32(file: Location) -> int:
    checksum = 0
    for block in _read_blocks(file):
        checksum = zlib.crc32(block, checksum)
    return checksum


def _read_blocks(path: Location) -> Iterator[bytes]:
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            yield block
