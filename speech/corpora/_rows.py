"""Rows of recordings, the options for reading them, and the name of their prepared folder.

A row is one utterance of a manifest. The prepared folder caches the rows' decoded audio, as
records. `TableRules` is the version of the manifest parsing rules, which a run keeps from its
start. Joined files are several media files concatenated into one.
"""

import dataclasses
import functools
import hashlib
import pathlib
from collections.abc import Sequence
from typing import Literal, NamedTuple

from ...core.audio import containers, duration, headerless, joined_files
from ...core.audio.reading import MAX_SECONDS, TIME_ROUNDING
from ...core.files.table_rules import TableRules
from . import speech_rate


class Row(NamedTuple):
    """One utterance and where to find it."""

    name: str  # unique
    split: str  # one of `record_folder.SPLITS`
    path: pathlib.Path  # of the recording
    start: float | None  # s; None: the beginning
    end: float | None  # s; None: the end
    text: str  # normalized
    source: str  # file and line, for error messages
    channel: int | None = None  # of the recording, from 0; None: as `Reading` says


@dataclasses.dataclass(frozen=True)
class Reading:
    """Options for loading recordings."""

    sample_rate: int  # Hz
    channel: int | None = None  # see audio.read
    min_seconds: float = 0.0
    max_seconds: float = MAX_SECONDS
    on_error: Literal["raise", "skip"] = "raise"
    # See audio.read. It is not in the repr, so that data of earlier releases keep their digest.
    whole: bool = dataclasses.field(default=True, repr=False)
    # False ends with the first of joined M4A, WebM, WMA or FLV files, as releases up to 0.10.0 did.
    whole_media: bool = dataclasses.field(default=True, repr=False)
    # False keeps the data that releases up to 0.11.0 prepared, in which joined clips may drift.
    follows_timestamps: bool = dataclasses.field(default=True, repr=False)
    # False accepts recordings that are cut off, or too short for their texts, as 0.11.0 did.
    checks_recordings: bool = dataclasses.field(default=True, repr=False)
    # False rejects a segment that ends slightly after its recording, as releases up to 0.12.0 did.
    allows_overshoot: bool = dataclasses.field(default=True, repr=False)

    def by_rules(self, rules: TableRules) -> "Reading":
        """Returns a copy that decodes audio as the release of `rules` did.

        A resumed run thus gets the samples that it began with, despite later fixes to decoding.
        """
        return dataclasses.replace(
            self,
            whole_media=rules.decodes_with_pyav,
            follows_timestamps=rules.follows_timestamps,
            checks_recordings=rules.checks_recordings,
            allows_overshoot=rules.allows_overshoot,
        )


def folder_name(label: str, rows: Sequence[Row], reading: Reading) -> str:
    """Returns the label with a digest of everything on which the records depend."""
    return f"{label}-{_digest(rows, reading)}"


def _digest(rows: Sequence[Row], reading: Reading) -> str:
    """Returns the cache key of decoded audio: a hash of the options, the rows and their files.

    A file counts by its size and modification time. Five options of `reading` are missing from its
    repr, since they turn on fixes that later releases made to decoding. Each is hashed only if it
    can affect one of these files, so that all other caches of earlier releases stay valid.
    """
    digest = hashlib.sha256(repr(reading).encode())
    paths = {row.path for row in rows}
    if reading.whole and any(map(containers.may_end_early, paths)):
        digest.update(b"whole")
    if reading.whole_media and any(map(joined_files.is_media_container, paths)):
        digest.update(b"whole media")
    if reading.follows_timestamps and any(map(containers.needs_ffmpeg, paths)):
        digest.update(b"timestamps")
    if any(path.is_file() and headerless.is_g711(path) for path in paths):
        digest.update(b"g711")  # Up to 0.12.0, these files were read at 44.1 kHz.
    if reading.checks_recordings and _may_fail_checks(rows):
        digest.update(b"checked")
        if reading.allows_overshoot and reading.on_error == "skip":  # It keeps more rows.
            digest.update(b"overshoot")
    file_stamps = {path: _describe_size_and_mtime(path) for path in paths}
    for row in rows:
        digest.update(repr(row).encode() + file_stamps[row.path])
    return digest.hexdigest()[:16]


def _describe_size_and_mtime(path: pathlib.Path) -> bytes:
    """Returns a file's size and modification time, for a digest; empty if it is missing."""
    if not path.is_file():
        return b""
    status = path.stat()
    return f"{status.st_size} {status.st_mtime_ns}".encode()


def _may_fail_checks(rows: Sequence[Row]) -> bool:
    """Whether any row may end after its recording, or be too short for its text to be spoken.

    `Reading.checks_recordings` rejects such rows. Only the files' headers are read here, so a file
    whose header gives no reliable duration counts as one that may fail.
    """
    read_duration = functools.cache(duration.find_sure_seconds)  # many rows may share a file
    for row in rows:
        file_seconds = read_duration(row.path)
        if file_seconds is None:
            return True
        if (row.end or 0) > file_seconds + TIME_ROUNDING:
            return True
        row_seconds = (row.end or file_seconds) - (row.start or 0)
        if speech_rate.describe_excess(row.text, row_seconds):
            return True
    return False
