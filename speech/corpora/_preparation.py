"""Turns rows into records, and opens each recording only once.

Records follow the manifest's order within each split, whereas a compressed file can only be read
from front to back. So when the first row of a file is due, all its rows are read, and the others
wait in a temporary file.

A row is one utterance of a manifest: a recording's path, a time range and a text. A record is its
decoded form: name, text and 16-bit samples. An outcome is a row's samples as bytes, or its error
message as a string. A spool is the temporary file in which outcomes wait.
"""

import collections
import functools
import os
import pathlib
import tempfile
from collections.abc import Iterator, Sequence
from typing import IO, Any

import numpy as np

from ...core.audio import joined_files, segments
from ...core.audio.reading import AudioError
from ...core.files.record_folder import SPLITS
from . import speech_rate
from ._rows import Reading, Row

_FULL_SCALE = 32768  # of 16-bit samples


class Preparation:
    """Decodes the audio of manifest rows into records to store; close it after use.

    Args:
        rows: of all splits.
        reading: options for loading the audio.
        data_dir: has the temporary files, which may be too large for the system's folder of those.
    """

    def __init__(self, rows: Sequence[Row], reading: Reading, data_dir: str | os.PathLike[str]):
        self._rows, self._reading = rows, reading
        # One for each split, so that held-out rows do not keep the training rows' space in use.
        self._spools = {split: _Spool(os.path.expanduser(data_dir)) for split in SPLITS}

    def generate(self, split: str, skipped: list[str]) -> Iterator[dict[str, Any]]:
        """Yields the records of one split, in the manifest's order.

        An unusable row raises `AudioError`, or with ``on_error="skip"`` appends its message to
        `skipped`. That list is shared by all splits, and it is an error if it holds every row.
        """
        spool = self._spools[split]
        for index, row in enumerate(self._rows):
            if row.split != split:
                continue
            # Samples as bytes, or an error message. A row is spooled if its file was read before.
            outcome = spool.take(index) if index in spool else self._read_file(index)
            if isinstance(outcome, bytes):
                name = row.name.encode(errors="backslashreplace")  # may be a file name
                yield {"name": name, "text": row.text, "waveform": outcome}
            elif self._reading.on_error == "raise":
                raise AudioError(outcome)
            else:
                skipped.append(outcome)
        if skipped and len(skipped) == len(self._rows):
            raise AudioError(f"no recording is usable, first reason: {skipped[0]}")

    def close(self) -> None:
        """Removes the temporary files."""
        for spool in self._spools.values():
            spool.close()

    @functools.cached_property
    def _indices_by_path(self) -> dict[pathlib.Path, list[int]]:
        indices = collections.defaultdict(list)
        for index, row in enumerate(self._rows):
            indices[row.path].append(index)
        return indices

    def _read_file(self, due: int) -> bytes | str:
        """Decodes all rows that share a file with row `due`, and spools the others for later.

        Returns the 16-bit samples of row `due`, or its error message.
        """
        indices = self._indices_by_path[self._rows[due].path]
        rows = [self._rows[index] for index in indices]
        due_outcome = ""
        for position, outcome in _read_rows(rows, self._reading):
            index = indices[position]  # in the whole manifest
            if index == due:
                due_outcome = outcome
            else:
                self._spools[rows[position].split].put(index, outcome)
        return due_outcome


class _Spool:
    """A temporary file for the samples or error messages of rows that were decoded early."""

    def __init__(self, folder: str):
        self._folder = folder
        self._file: IO[bytes] | None = None
        self._places: dict[int, range | str] = {}  # by the index of a row: its bytes, or its error

    def __contains__(self, index: int) -> bool:
        return index in self._places

    def put(self, index: int, outcome: bytes | str) -> None:
        """Keeps a row's outcome for `take`: samples in the file, an error message in memory."""
        if isinstance(outcome, str):
            self._places[index] = outcome
            return
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115
        start = self._file.seek(0, os.SEEK_END)
        self._file.write(outcome)
        self._places[index] = range(start, start + len(outcome))

    def take(self, index: int) -> bytes | str:
        """Returns and forgets a row's samples or error message; deletes the file once empty."""
        outcome = self._places.pop(index)
        if isinstance(outcome, range):
            assert self._file is not None
            self._file.seek(outcome.start)
            outcome = self._file.read(len(outcome))
        if not self._places:  # as after each file of a sorted manifest
            self.close()
        return outcome

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


def decode(example: dict[str, Any]) -> tuple[str, str, np.ndarray]:
    """Name, text and float32 waveform of a stored example."""
    name, text = (
        value.decode() if isinstance(value, bytes) else str(value)
        for value in (example["name"], example["text"])
    )
    samples = example["waveform"]
    if isinstance(samples, bytes):  # tensorflow-datasets gives an array
        samples = np.frombuffer(samples, np.int16)
    return name, text, np.multiply(samples, 1 / _FULL_SCALE, dtype=np.float32)


def _read_rows(rows: Sequence[Row], reading: Reading) -> Iterator[tuple[int, bytes | str]]:
    """Decodes rows that all lie in the same audio file, in one pass over that file.

    Yields:
        The index of each row in `rows`, with its 16-bit samples as bytes or its error message.
    """
    path = rows[0].path
    # Earlier releases read only the first of several concatenated M4A or WebM files. A run that
    # began under them has `whole_media` off, to keep its data.
    ends_early = not reading.whole_media and joined_files.is_media_container(path)
    row_segments = []
    for row in rows:
        channel = reading.channel if row.channel is None else row.channel
        row_segments.append(segments.Segment(row.start, row.end, channel))
    waveforms = segments.read(
        path,
        row_segments,
        reading.sample_rate,
        max_seconds=reading.max_seconds,
        whole=reading.whole and not ends_early,
        checks_end=reading.checks_recordings,
        allows_overshoot=reading.allows_overshoot,
    )
    for index, waveform in waveforms:
        row = rows[index]
        if isinstance(waveform, AudioError):
            yield index, f"{row.source}: {waveform}"
        elif problem := _describe_shortness(row, len(waveform), reading):
            yield index, f"{row.source}: {path}: {problem}."
        else:
            samples = np.round(waveform * _FULL_SCALE).clip(-_FULL_SCALE, _FULL_SCALE - 1)
            yield index, samples.astype(np.int16).tobytes()


def _describe_shortness(row: Row, num_samples: int, reading: Reading) -> str | None:
    """Returns an error message if a row's audio is too short to train on, else None."""
    seconds = num_samples / reading.sample_rate
    if num_samples < reading.min_seconds * reading.sample_rate:
        return f"{seconds:.3f} s are less than the least of {reading.min_seconds:g} s; leave it out"
    if reading.checks_recordings and (excess := speech_rate.describe_excess(row.text, seconds)):
        return f"{excess}; correct the row, or leave it out"
    return None
