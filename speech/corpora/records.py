"""Prepares the rows of a manifest: finds their samples in the cache, or decodes them into it.

Recordings are decoded, checked and resampled once, then kept as 16-bit samples in files that allow
random access (see `_clips`). Names, texts and splits are not stored with them, so manifests share
their audio, and can be edited freely. A row is one utterance of a manifest.
"""

import hashlib
import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ...core.files import cache_entries, cache_kinds, record_folder
from ...core.guards import paths, user_warnings
from ..audio.files.reading import AudioError
from . import _clips, _older_folders, _preparation, speech_rate
from ._prepared import Prepared as Prepared
from ._prepared import Split
from ._rows import Reading as Reading
from ._rows import Row as Row

SPLITS = record_folder.SPLITS


def store(
    label: str, rows: Sequence[Row], reading: Reading, data_dir: str | os.PathLike[str]
) -> Prepared:
    """Decodes the audio of those rows that the cache lacks.

    Args:
        label: prefix of the names of new folders.
        rows: the utterances, of one or more splits.
        reading: options for loading the audio.
        data_dir: folder of prepared data.

    Raises:
        AudioError: if all recordings are unusable, or any with ``reading.on_error="raise"``.
    """
    root, label = record_folder.open_root(data_dir), paths.plain_name(label)
    if prepared := _older_folders.find(root, label, rows, reading):
        return prepared
    found, clip_of_row = _preparation.prepare(root, label, rows, reading)
    usable, skipped = _check_rows(rows, reading, found, clip_of_row)

    clips = found.clips[clip_of_row]
    shard_numbers, positions = found.shard_numbers[clip_of_row], found.positions[clip_of_row]
    used_shards = np.unique(shard_numbers[shard_numbers >= 0])
    splits = {
        split: Split(
            names=[rows[index].stored_name for index in indices],
            texts=tuple(rows[index].text for index in indices),
            lengths=clips["length"][indices],
            files=np.searchsorted(used_shards, shard_numbers[indices]),
            positions=positions[indices],
        )
        for split, indices in usable.items()
        if indices
    }
    # The folder's files depend on the audio, on which rows are in which split, and on their sides.
    digest = hashlib.sha256(clips.tobytes())
    digest.update(repr((reading.sample_rate, usable, list(number_sides(rows).values()))).encode())
    return Prepared(
        folder=root / f"{label}-{digest.hexdigest()[:16]}" / record_folder.VERSION,
        files=[found.shards[number].folder / _clips.SAMPLES for number in used_shards],
        splits=splits,
        skipped=skipped,
        fingerprints=[text.decode() for text in clips["fingerprints"].tolist()],
    )


def make_folder(folder: Path) -> None:
    """Makes a `Prepared.folder`, which exists only once something is written into it."""
    cache_entries.claim(folder.parent, cache_kinds.PREPARED)
    folder.mkdir(exist_ok=True)


def number_sides(rows: Sequence[Row]) -> dict[str, int]:
    """Maps each utterance's name to a number for its conversation side: its file and channel.

    Sides are numbered as they first occur. Three rows in the channels 0, 1 and 0 of one file get
    0, 1 and 0. Features can then be normalized over all utterances with the same number.
    """
    number_by_side: dict[tuple[Path, int | None], int] = {}
    return {
        row.stored_name: number_by_side.setdefault((row.path, row.channel), len(number_by_side))
        for row in rows
    }


def warn_of_skipped(messages: Sequence[str], of: int) -> None:
    """One warning that counts what was left out and shows the first few reasons."""
    if messages:
        reasons = "".join(f"\n  {message}" for message in messages[:3])
        more = f"\n  and {len(messages) - 3} more" if len(messages) > 3 else ""
        user_warnings.warn(f"Left out {len(messages)} of {of} utterances:{reasons}{more}")


def _check_rows(
    rows: Sequence[Row], reading: Reading, found: _clips.Found, clip_of_row: np.ndarray
) -> tuple[dict[str, list[int]], list[str]]:
    """Returns the indices of each split's usable rows, and why the others are left out."""
    usable: dict[str, list[int]] = {split: [] for split in SPLITS}
    skipped = []
    lengths = found.clips["length"].tolist()
    for index, (row, clip) in enumerate(zip(rows, clip_of_row.tolist(), strict=True)):
        fault = found.errors.get(clip) or _describe_shortness(row, lengths[clip], reading)
        if fault is None:
            usable[row.split].append(index)
        elif reading.on_error == "raise":
            raise AudioError(f"{row.source}: {fault}")
        else:
            skipped.append(f"{row.source}: {fault}")
    if skipped and len(skipped) == len(rows):
        raise AudioError(f"no recording is usable, first reason: {skipped[0]}")
    return usable, skipped


def _describe_shortness(row: Row, num_samples: int, reading: Reading) -> str | None:
    """Returns an error message if a row's audio is too short to train on, else None."""
    seconds = num_samples / reading.sample_rate
    if num_samples < reading.min_seconds * reading.sample_rate:
        least = f"the least of {reading.min_seconds:g} s"
        return f"{row.path}: {seconds:.3f} s are less than {least}; leave it out."
    if reading.checks_recordings and (excess := speech_rate.describe_excess(row.text, seconds)):
        return f"{row.path}: {excess}; correct the row, or leave it out."
    return None
