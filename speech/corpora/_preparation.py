"""Decodes the clips of a manifest's rows that the cache lacks, and each recording only once.

A row is one utterance of a manifest; `_clips` explains clips, keys and shards.
"""

import collections
import dataclasses
import functools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from ...core.files import data_folder, record_folder
from ..audio.files import joined_files, segments, sphere
from ..audio.files.reading import AudioError
from . import _clips, dependencies, fingerprints
from ._rows import Reading, Row

# A killed preparation loses at most one shard, and a reader keeps a file open for each.
_SHARD_BYTES = 2**32


def prepare(
    root: Path, label: str, rows: Sequence[Row], reading: Reading
) -> tuple[_clips.Found, np.ndarray]:
    """Returns the clips of the rows, and the index of each row's clip among them.

    What was decoded stays in the cache, even if a later row raises.

    Args:
        root: folder of prepared data.
        label: begins the name of the entry of the cache that gets new clips.
        rows: of all splits.
        reading: options for loading the audio.

    Raises:
        AudioError: if a recording is unusable, unless `reading.on_error` is "skip".
    """
    keys, first_rows, key_of_row = np.unique(
        _make_keys(rows, reading), return_index=True, return_inverse=True
    )
    found = _clips.find(root, keys)
    if not len(_list_missing(found, reading)):
        return found, key_of_row
    entry = _clips.name_entry(root, label, Path(_resolve(rows[0].path.parent)))
    with data_folder.preparing(entry):
        # Look again each time, since other processes may be decoding the same recordings.
        while len(missing := _list_missing(found := _clips.find(root, keys), reading)):
            in_order = missing[np.argsort(first_rows[missing])]
            wanted = ((keys[index].tobytes(), rows[first_rows[index]]) for index in in_order)
            _ShardWriter(wanted, reading, found.shards).write(entry)
    return found, key_of_row


def _make_keys(rows: Sequence[Row], reading: Reading) -> np.ndarray:
    """Hashes what decides each row's samples: its file as it is now, its part, and the options."""
    # Rows that are too short, or unusable, are left out only after decoding.
    options = dataclasses.replace(reading, channel=None, min_seconds=0, on_error="raise")
    resolve = functools.cache(_resolve)  # which takes a system call for each part of a path

    @functools.cache
    def describe(path: Path) -> str:
        state = dependencies.digest_states([os.path.join(resolve(path.parent), path.name)])
        return f"{state} {option_text}"

    option_text = _clips.hash_bytes(repr(dataclasses.astuple(options)).encode()).hex()
    parts = (f"{describe(x.path)} {x.start} {x.end} {_choose_channel(x, reading)}" for x in rows)
    return np.fromiter((_clips.hash_bytes(part.encode()) for part in parts), _clips.HASH)


def _resolve(folder: Path) -> str:
    try:
        return os.path.realpath(folder)
    except ValueError:  # It has a null byte; opening the recording reports that.
        return os.fspath(folder)


def _choose_channel(row: Row, reading: Reading) -> int | None:
    return reading.channel if row.channel is None else row.channel


def _list_missing(found: _clips.Found, reading: Reading) -> np.ndarray:
    """Returns the indices of the keys to decode. A stored error only serves to skip its row."""
    is_missing = found.shard_numbers < 0
    if reading.on_error == "skip":
        is_missing[list(found.errors)] = False
    return np.flatnonzero(is_missing)


class _ShardWriter:
    """Decodes the `wanted` keys of rows file by file, until a shard is full or a row raises."""

    def __init__(
        self, wanted: Iterator[tuple[bytes, Row]], reading: Reading, known: Sequence[_clips.Shard]
    ):
        self._by_path: dict[Path, list[tuple[bytes, Row]]] = collections.defaultdict(list)
        for key, row in wanted:
            self._by_path[row.path].append((key, row))
        self._reading = reading
        self._draft = _clips.Draft(known)
        self._decoded_bytes = 0
        self._refusal: str | None = None

    def write(self, entry: Path) -> None:
        """Adds the shard to an entry of the cache, whose lock the caller holds."""
        description = f"Decoding, {len(self._by_path):,} recordings left"
        with record_folder.drafting(entry) as folder, data_folder.system_errors(entry):
            # Compression would save 15% of the bytes, and make reading four times as slow.
            file = folder / _clips.SAMPLES
            record_folder.write_shard(file, self._generate(), description, compress=False)
            self._draft.commit(folder, entry)
        if self._refusal is not None:
            raise AudioError(self._refusal)

    def _generate(self) -> Iterator[record_folder.Record]:
        for path, wanted in self._by_path.items():
            yield from self._decode(path, wanted)
            if self._refusal is not None or self._decoded_bytes >= _SHARD_BYTES:
                break

    def _decode(
        self, path: Path, wanted: Sequence[tuple[bytes, Row]]
    ) -> Iterator[record_folder.Record]:
        """Yields the new records of one recording, and lists its keys in the draft."""
        hasher = fingerprints.Hasher(path)
        outcomes: dict[int, tuple[bytes, int] | str] = {}  # a digest and a length, or an error
        for index, waveform in _read_rows([row for _, row in wanted], self._reading, hasher):
            if isinstance(waveform, AudioError):
                outcomes[index] = str(waveform)
                continue
            samples = fingerprints.round_samples(waveform).tobytes()
            digest = _clips.hash_bytes(samples)
            outcomes[index] = digest, len(waveform)
            self._decoded_bytes += len(samples)
            if self._draft.add_samples(digest):
                yield {"waveform": samples}

        of_channels = hasher.finish()
        for index, (key, row) in enumerate(wanted):
            outcome = outcomes[index]
            of_row = fingerprints.join_channel(of_channels, _choose_channel(row, self._reading))
            if not isinstance(outcome, str):
                self._draft.add_clip(key, *outcome, of_row)
            elif self._reading.on_error == "skip":
                self._draft.add_error(key, outcome, of_row)
            else:
                self._refusal = self._refusal or f"{row.source}: {outcome}"


def _read_rows(
    rows: Sequence[Row], reading: Reading, hasher: fingerprints.Hasher
) -> Iterator[tuple[int, np.ndarray | AudioError]]:
    """Decodes rows that all lie in the same audio file; yields each one's index and outcome."""
    path = rows[0].path
    if not reading.reads_shorten and sphere.is_shortened(path):
        error = AudioError(f"{path}: is left out, as when this run began; a new run reads it.")
        return enumerate(len(rows) * [error])
    # Earlier releases read only the first of several concatenated M4A or WebM files. A run that
    # began under them has `whole_media` off, to keep its data.
    ends_early = not reading.whole_media and joined_files.is_media_container(path)
    whole = reading.whole and not ends_early
    return segments.read(
        path,
        [segments.Segment(row.start, row.end, _choose_channel(row, reading)) for row in rows],
        reading.sample_rate,
        max_seconds=reading.max_seconds,
        whole=whole,
        checks_end=reading.checks_recordings,
        allows_overshoot=reading.allows_overshoot,
        notices_cut_frames=reading.notices_cut_frames,
        tap=hasher.tap if whole and reading.decodes_in_order else None,
    )
