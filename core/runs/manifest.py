"""A checkpoint's manifest: the CRC-32 of each file, and the arrays that are not finite.

orbax restores a flipped bit without noticing. Checksums of files, unlike those of arrays, do not
depend on the sharding, and also cover the metadata. Each process reads only the files that it has
written, so no array moves between hosts.
"""

import json
import re
import zlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax

from .. import processes
from .checkpoint_folder import ORBAX_MARKS, OWN_PREFIX, Location, is_own_file
from .divergence import Finding, Findings

NAME = f"{OWN_PREFIX}manifest.json"
FORMAT = "gossamer-checkpoint-1"
_BLOCK_BYTES = 2**24  # read at a time


class DamagedError(ValueError):
    """A checkpoint's files are missing, changed or unreadable."""


class Manifest(NamedTuple):
    """What was known about a checkpoint when it was written."""

    checksums: dict[str, int]  # by the files' relative paths
    findings: Findings


def sum_own_files(checkpoint: Location) -> dict[str, int]:
    """Computes the checksums of the files that this process has written."""
    return {name: _sum_file(checkpoint / name) for name in _list_own_files(checkpoint)}


def write(checkpoint: Location, manifest: Manifest) -> None:
    """Adds the manifest to a draft, with a checksum of its own."""
    content = {"format": FORMAT, "checksums": manifest.checksums, "findings": manifest.findings}
    record = {"content": content, "crc32": sum_json(content)}
    (checkpoint / NAME).write_text(json.dumps(record))


def read(checkpoint: Location) -> Manifest | None:
    """Reads a manifest; None for a checkpoint of another program, or of a release up to 0.8.0."""
    try:
        if not any(is_own_file(entry.name) for entry in checkpoint.iterdir()):
            return None
        record = json.loads((checkpoint / NAME).read_bytes())
        content, is_intact = record["content"], record["crc32"] == sum_json(record["content"])
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        raise DamagedError(f"{NAME} is missing or malformed") from None
    if not is_intact:
        raise DamagedError(f"the checksum of {NAME} is wrong")
    if content["format"] != FORMAT:
        raise ValueError(
            f"{checkpoint} has the format {content['format']}, which this version of gossamer "
            "cannot read; upgrade gossamer."
        )
    findings = {name: Finding(*finding) for name, finding in content["findings"].items()}
    return Manifest(content["checksums"], findings)


def verify(checkpoint: Location, *, is_collective: bool) -> Manifest | None:
    """Checks all files against the manifest, if there is one, and returns it.

    Args:
        checkpoint: the folder of one step.
        is_collective: whether all processes call this, and share the reading.

    Raises:
        DamagedError: in all processes that take part.
    """
    manifest, damage = None, None
    index, count = (jax.process_index(), jax.process_count()) if is_collective else (0, 1)
    try:
        manifest = read(checkpoint)
        for name, expected in manifest.checksums.items() if manifest else ():
            if _find_writer(name) % count == index and _sum_file(checkpoint / name) != expected:
                raise DamagedError(f"the checksum of {name} is wrong")
    except FileNotFoundError as error:
        damage = f"{error.filename or 'a file'} is missing"
    except DamagedError as error:
        damage = str(error)
    if is_collective and processes.largest(damage is not None):
        damage = damage or "another process has found a missing or changed file"
    if damage:
        raise DamagedError(damage)
    return manifest


def sum_json(content: Any) -> int:
    """Computes the CRC-32 of a JSON value."""
    return zlib.crc32(json.dumps(content, sort_keys=True).encode())


def _list_own_files(folder: Location, prefix: str = "") -> Iterator[str]:
    for entry in folder.iterdir():
        name = prefix + entry.name
        is_own = _find_writer(name) == jax.process_index()
        # orbax's marks hold nothing that is restored, and its `CheckpointManager` may update them.
        if entry.name in ORBAX_MARKS or (_find_writer(name) and not is_own):
            continue
        if entry.is_dir():
            yield from _list_own_files(entry, f"{name}/")
        elif is_own:
            yield name


def _find_writer(name: str) -> int:
    """Returns the process that a path names, as "ocdbt.process_3/d/..." does; else the first."""
    found = re.search(r"process_(\d+)", name)
    return int(found[1]) if found else 0


def _sum_file(path: Location) -> int:
    checksum = 0
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            checksum = zlib.crc32(block, checksum)
    return checksum
