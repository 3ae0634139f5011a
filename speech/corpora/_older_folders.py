"""Finds and reads the recordings that releases up to 0.12.0 prepared.

They wrote one `record_folder` for each manifest, with a record of name, text and samples for each
usable row. Its name holds a digest of the rows, so it serves for as long as none of them changes.
"""

import contextlib
import functools
import hashlib
import json
import pathlib
from collections.abc import Sequence

import numpy as np

from ...core.files import record_folder, whole_file
from ...core.guards import paths
from ..audio.files import containers, duration, headerless, joined_files, sphere
from ..audio.files.reading import TIME_ROUNDING
from . import speech_rate
from ._prepared import Prepared, Split
from ._rows import Reading, Row


def find(root: pathlib.Path, label: str, rows: Sequence[Row], reading: Reading) -> Prepared | None:
    """Returns the folder that an earlier release prepared of exactly these rows, if any."""
    label, version = paths.plain_name(label), record_folder.VERSION
    # The digest opens every recording, so look first whether there is any such folder.
    if not any(root.glob(f"{label}-*/{version}/dataset_info.json")):
        return None
    path = root / folder_name(label, rows, reading) / version
    if not path.exists():
        return None
    folder, files, splits = record_folder.read(path), [], {}
    for split in folder.shard_lengths:
        listed = [row for row in rows if row.split == split]
        splits[split] = _read_split(folder, split, listed, first_file=len(files))
        files += folder.list_files(split)
    return Prepared(folder.path, files, splits, folder.skipped)


def _read_split(
    folder: record_folder.RecordFolder, split: str, rows: Sequence[Row], first_file: int
) -> Split:
    """Lists the records of the `rows` of a split, whose files are numbered from `first_file`."""
    records = folder.open(split)
    cache_file = folder.path / f"index-{split}.json"
    try:
        summary = json.loads(cache_file.read_text(encoding="utf-8"))
    except (OSError, ValueError):  # no cache yet, or a damaged one
        scanned = [(len(record["waveform"]) // 2, record["text"].decode()) for record in records]
        summary = dict(zip(("samples", "texts"), zip(*scanned, strict=True), strict=True))
        with contextlib.suppress(OSError):  # the folder may be read-only
            whole_file.write_text(cache_file, json.dumps(summary, ensure_ascii=False))
    if len(records) == len(rows):
        names = [row.stored_name for row in rows]
    else:  # Only the records tell which rows were left out.
        names = [record["name"].decode() for record in records]
    counts = folder.shard_lengths[split]
    return Split(
        names=names,
        texts=tuple(summary["texts"]),
        lengths=np.array(summary["samples"]),
        files=np.repeat(first_file + np.arange(len(counts)), counts),
        positions=np.concatenate([np.arange(count) for count in counts]),
    )


def folder_name(label: str, rows: Sequence[Row], reading: Reading) -> str:
    """Returns the label with a digest of everything on which the records depend."""
    return f"{label}-{_digest(rows, reading)}"


def _digest(rows: Sequence[Row], reading: Reading) -> str:
    """Returns the cache key of decoded audio: a hash of the options, the rows and their files.

    A file counts by its size and modification time. Some options of `reading` are missing from its
    repr, since they turn on fixes that later releases made to decoding. Each is hashed only if it
    can affect one of these files, so that all other caches of earlier releases stay valid.
    """
    digest = hashlib.sha256(repr(reading).encode())
    files = {row.path for row in rows}
    if reading.whole and any(map(containers.may_end_early, files)):
        digest.update(b"whole")
    if reading.whole_media and any(map(joined_files.is_media_container, files)):
        digest.update(b"whole media")
    if reading.follows_timestamps and any(map(containers.needs_ffmpeg, files)):
        digest.update(b"timestamps")
    if any(path.is_file() and headerless.is_g711(path) for path in files):
        digest.update(b"g711")  # Up to 0.12.0, these files were read at 44.1 kHz.
    if reading.checks_recordings and _may_fail_checks(rows):
        digest.update(b"checked")
        if reading.allows_overshoot and reading.on_error == "skip":  # It keeps more rows.
            digest.update(b"overshoot")
    # No release prepared such files by these rules, so their folders are not found.
    may_be_cut = (containers.may_end_early(path) or containers.needs_ffmpeg(path) for path in files)
    if reading.notices_cut_frames and any(may_be_cut):
        digest.update(b"cut frames")
    if reading.reads_shorten and any(map(sphere.is_shortened, files)):
        digest.update(b"shorten")
    file_stamps = {path: _describe_size_and_mtime(path) for path in files}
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
