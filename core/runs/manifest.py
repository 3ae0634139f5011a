"""A checkpoint's manifest: the checksum of each file, and the arrays that are not finite.

The manifest is a JSON file in the checkpoint's folder. Its findings describe each array that holds
NaN or infinity, see `divergence.Finding`. A draft is a checkpoint that is still being written.
"""

import json
import zlib
from typing import Any, NamedTuple

import jax

from .. import processes
from . import buckets, checksums
from .checkpoint_folder import OWN_PREFIX, Location, is_own_file, sync
from .checksums import Checksum
from .divergence import Finding, Findings

NAME = f"{OWN_PREFIX}manifest.json"
FORMAT = "gossamer-checkpoint-2"
_READABLE_FORMATS = "gossamer-checkpoint-1", FORMAT
_PASSED_OVER = f"{OWN_PREFIX}passed_over"  # an empty file, which only release 0.10.0 added


class DamagedError(ValueError):
    """A checkpoint's files are missing, changed or unreadable."""


class Manifest(NamedTuple):
    """What was known about a checkpoint when it was written."""

    checksums: dict[str, Checksum]  # by the files' relative paths
    findings: Findings
    exception: str | None = None  # that preceded the save and makes it provisional; see `retention`
    is_passed_over: bool = False  # Release 0.10.0 went back from it; it is resumed only on request.


def write(checkpoint: Location, manifest: Manifest) -> None:
    """Adds the manifest to a draft, with a checksum of its own."""
    content = {
        "format": FORMAT,
        "checksums": manifest.checksums,
        "findings": manifest.findings,
        "rejection": manifest.exception,  # the file format's name for this field
    }
    record = {"content": content, "crc32": sum_json(content)}
    (checkpoint / NAME).write_text(json.dumps(record))
    sync(checkpoint / NAME)
    sync(checkpoint)


def read(checkpoint: Location) -> Manifest | None:
    """Reads a manifest; None for a checkpoint of another program, or of a release up to 0.8.0."""
    try:
        buckets.forget_listings(checkpoint)
        names = {entry.name for entry in checkpoint.iterdir()}
        # With any file of ours, a missing manifest is damage. Without one, none was written.
        if not any(map(is_own_file, names)):
            return None
        record = json.loads((checkpoint / NAME).read_bytes())
        content, is_intact = record["content"], record["crc32"] == sum_json(record["content"])
    except (FileNotFoundError, json.JSONDecodeError, UnicodeError, KeyError, TypeError):
        raise DamagedError(f"{NAME} is missing or malformed") from None
    if not is_intact:
        raise DamagedError(f"the checksum of {NAME} is wrong")
    if content["format"] not in _READABLE_FORMATS:
        raise ValueError(
            f"{checkpoint} has the format {content['format']}, which this version of gossamer "
            "cannot read; upgrade gossamer."
        )
    findings = {name: _read_finding(flags) for name, flags in content["findings"].items()}
    sums = {
        name: x if isinstance(x, int) else buckets.Description(*x)
        for name, x in content["checksums"].items()
    }
    return Manifest(sums, findings, content.get("rejection"), _PASSED_OVER in names)


def _read_finding(flags: list[bool]) -> Finding:
    """Converts the stored flags of one array to a `Finding`, from either file format."""
    if len(flags) == 2:  # The first format does not tell "mostly" from "wholly" non-finite.
        has_nan, is_affected = flags
        return Finding(
            has_nan,
            is_mostly_affected=is_affected,
            is_wholly_affected=is_affected,
            is_scattered=True,
        )
    return Finding(*flags)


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
        listed = manifest.checksums if manifest else {}
        # Each process checks the files that it wrote. With fewer processes than at the save, they
        # take turns: of two, process 0 checks the files of the writers 0, 2, 4 and so on.
        local_checksums = {
            name: x for name, x in listed.items() if checksums.find_writer(name) % count == index
        }
        if local_checksums and (changed := checksums.find_changed(checkpoint, local_checksums)):
            raise DamagedError(f"the checksum of {changed} is wrong")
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
