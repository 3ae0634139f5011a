"""Where the samples of a manifest's rows lie in the cache, and how they are read."""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from . import _clips
from .fingerprints import FULL_SCALE


@dataclasses.dataclass(frozen=True, repr=False)
class Split:
    """The usable rows of one split, in the manifest's order."""

    names: Sequence[str]
    texts: tuple[str, ...]
    lengths: np.ndarray  # [rows] in samples
    files: np.ndarray  # [rows] indices into `Prepared.files`
    positions: np.ndarray  # [rows] of each row's record in its file


@dataclasses.dataclass(frozen=True, repr=False)
class Prepared:
    """The decoded recordings of a manifest."""

    # For what is derived from these recordings, in this order; see `records.make_folder`.
    folder: Path
    files: Sequence[Path]  # of records, whose feature "waveform" has 16-bit samples
    splits: Mapping[str, Split]  # those that have usable rows
    skipped: Sequence[str]  # why rows were left out, one message each
    # Of each row of the manifest, see `learned.find_sources`; none from an earlier release.
    fingerprints: Sequence[str] = ()

    @classmethod
    def from_json(cls, content: Mapping[str, Any], folder: Path) -> "Prepared":
        """Inverts `to_json`, given the folder that it had."""
        splits = {
            split: Split(names, tuple(texts), *map(np.array, arrays))
            for split, (names, texts, *arrays) in content["splits"].items()
        }
        files = [folder.parents[1] / file for file in content["files"]]
        return cls(folder, files, splits, content["skipped"])

    def open(self) -> dict[str, "Waveforms"]:
        """Opens the waveforms of each split."""
        samples = [*map(_clips.Samples, self.files)]
        return {name: Waveforms(split, samples) for name, split in self.splits.items()}

    def to_json(self) -> dict[str, Any]:
        """Returns all but the folder and the fingerprints; the cache may be moved afterwards."""
        splits = {
            split: [x.names, x.texts, x.lengths.tolist(), x.files.tolist(), x.positions.tolist()]
            for split, x in self.splits.items()
        }
        files = [file.relative_to(self.folder.parents[1]).as_posix() for file in self.files]
        return {"files": files, "splits": splits, "skipped": self.skipped}


class Waveforms:
    """Reads the waveforms of a split. It can be pickled, and threads may share it."""

    def __init__(self, split: Split, samples: Sequence[_clips.Samples]):
        """`samples` are the opened `Prepared.files`."""
        self._files, self._positions, self._samples = split.files, split.positions, samples

    def __getitem__(self, index: int) -> np.ndarray:
        """Returns ``[samples]`` float32 in [-1, 1]."""
        stored = self._samples[self._files[index]].read(int(self._positions[index]))
        return np.multiply(np.frombuffer(stored, "<i2"), 1 / FULL_SCALE, dtype=np.float32)
