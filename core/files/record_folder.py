"""Prepared data: a folder with ArrayRecord files for each split, which allow random access.

The layout is that of tensorflow-datasets, whose builders read and write the same folders. That
package is not imported here, since it fails beside some releases of protobuf, such as Colab's.

    NAME/1.0.0/dataset_info.json                        the number of records in each file
    NAME/1.0.0/metadata.json                            why rows were left out
    NAME/1.0.0/NAME-SPLIT.array_record-00000-of-00001   see `tf_example`
"""

import contextlib
import dataclasses
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console

from ..guards import extras, paths
from . import cache_entries, cache_kinds, data_folder, locks, permissions, tf_example

VERSION = "1.0.0"
SPLITS = ("train", "dev", "test")
_INFO, _METADATA = "dataset_info.json", "metadata.json"
_DRAFT_PREFIX = "incomplete."

Record = dict[str, Any]
Generate = Callable[[str, list[str]], Iterator[Record]]
"""Yields the records of a split, and appends to the list why it leaves out a row."""


class Records(Sequence[Record]):
    """The records of some files, read on access. It can be pickled, and threads may share it."""

    def __init__(self, files: Sequence[Path]):
        """Opens the ArrayRecord `files` as one sequence."""
        # Imported lazily, since some systems have no wheel of array-record.
        with extras.needed("datasets"):
            from array_record.python.array_record_data_source import ArrayRecordDataSource

        self._folder = files[0].parent
        with _reporting_damage(self._folder):
            self._source = ArrayRecordDataSource(files)

    def __len__(self) -> int:
        return len(self._source)

    def __getitem__(self, index: Any) -> Any:
        position = range(len(self))[index]  # raises the IndexError that ends a loop
        with _reporting_damage(self._folder):  # Each record has a checksum.
            return tf_example.parse(self._source[position])

    def __getitems__(self, indices: Sequence[int]) -> list[Record]:
        with _reporting_damage(self._folder):
            return [tf_example.parse(message) for message in self._source.__getitems__(indices)]


@dataclasses.dataclass(frozen=True)
class RecordFolder:
    """A folder that is prepared."""

    path: Path  # NAME/VERSION
    shard_lengths: Mapping[str, Sequence[int]]  # for each split that has records
    skipped: Sequence[str]  # why rows were left out, one message each

    def list_files(self, split: str) -> list[Path]:
        """Returns the ArrayRecord files of a split; none if it is absent."""
        name, count = self.path.parent.name, len(self.shard_lengths.get(split, ()))
        return [self.path / _shard_name(name, split, index, count) for index in range(count)]

    def open(self, split: str) -> Sequence[Record]:
        """Returns the records of a split; none if it is absent."""
        lengths = self.shard_lengths.get(split)
        if not lengths:
            return []
        records = Records(self.list_files(split))
        with _reporting_damage(self.path):
            if len(records) != sum(lengths):
                raise ValueError(f"{split} has {len(records)} of its {sum(lengths)} records")
        return records


def store(
    name: str, generate: Generate, data_dir: str | os.PathLike[str], *, compress: bool = True
) -> RecordFolder:
    """Opens a cached data set in `data_dir`; writes it first, atomically, if it is not there.

    Args:
        name: the data set's folder. It is the cache key, so it must include a digest of everything
            on which the records depend.
        generate: ``generate(split, skipped)`` yields the records of a split, and appends to the
            list `skipped` a message for each example that it leaves out.
        data_dir: the folder of all prepared data sets.
        compress: whether to compress each record.
    """
    folder = open_root(data_dir) / paths.plain_name(name) / VERSION
    if not folder.exists():
        with data_folder.preparing(folder.parent):
            if not folder.exists():  # the process that held the lock may have written it
                _write_atomically(folder, generate, compress)
    return read(folder)


def read(folder: Path) -> RecordFolder:
    """Opens a folder ``NAME/VERSION`` that `store` has written."""
    folder = folder.absolute()
    permissions.close_to_others(folder.parent)  # Older releases let other users read it.
    with _reporting_damage(folder):
        splits = json.loads((folder / _INFO).read_bytes())["splits"]
        lengths = {split["name"]: list(map(int, split["shardLengths"])) for split in splits}
        metadata = folder / _METADATA  # Text data sets of releases up to 0.5.0 lack it.
        skipped = json.loads(metadata.read_bytes())["skipped"] if metadata.exists() else []
    return RecordFolder(folder, lengths, skipped)


def open_root(data_dir: str | os.PathLike[str]) -> Path:
    """Removes what killed preparations left in `data_dir`; returns a path for ArrayRecord to it."""
    root = Path(paths.plain_path(os.path.expanduser(data_dir))).absolute()
    for entry, _ in cache_entries.find_entries(root, [cache_kinds.PREPARED]):
        # The drafts of tensorflow-datasets have the same prefix, but no such folder inside.
        drafts = [inner.parent for inner in entry.glob(f"{_DRAFT_PREFIX}*/{VERSION}/")]
        # A writer holds the lock for as long as its draft exists, so these have lost theirs.
        if drafts and locks.is_idle(entry):
            for abandoned in drafts:
                shutil.rmtree(abandoned, ignore_errors=True)  # The disk may be read-only.
    return root


@contextlib.contextmanager
def drafting(entry: Path) -> Iterator[Path]:
    """Yields a temporary folder in an entry of the cache, which one rename can put in place.

    Use it within `data_folder.preparing`, whose lock keeps `open_root` from removing the folder.
    """
    with tempfile.TemporaryDirectory(prefix=_DRAFT_PREFIX, dir=entry) as private:
        draft = Path(private, VERSION)
        draft.mkdir()
        yield draft


def _write_atomically(folder: Path, generate: Generate, compress: bool) -> None:
    """Runs `_write` in a temporary folder, and renames the complete result to `folder`."""
    with drafting(folder.parent) as draft:
        with data_folder.system_errors(folder):
            _write(draft, folder.parent.name, generate, compress)
        try:
            draft.rename(folder)
        except OSError:
            # Where locks do not work, another process may have renamed its equal folder into place.
            if not folder.exists():
                raise


def _write(folder: Path, name: str, generate: Generate, compress: bool) -> None:
    """Writes one shard for each non-empty split, and the two JSON files, into `folder`.

    ``generate(split, skipped)`` yields the split's records, and appends to `skipped` a message for
    each example that it leaves out.
    """
    splits, skipped = [], []
    for split in SPLITS:
        file = folder / _shard_name(name, split, index=0, count=1)
        num_records = write_shard(file, generate(split, skipped), f"Preparing {split}", compress)
        if num_records:
            splits.append({"name": split, "shardLengths": [num_records]})
        else:
            file.unlink()
    info = {
        "name": name,
        "version": VERSION,
        "moduleName": __name__,  # by which `cache_kinds` knows that the folder is ours
        "fileFormat": "array_record",
        "disableShuffling": True,
        "splits": splits,
    }
    (folder / _INFO).write_text(json.dumps(info, indent=2), encoding="utf-8")
    (folder / _METADATA).write_text(json.dumps({"skipped": skipped}), encoding="utf-8")


def write_shard(file: Path, records: Iterable[Record], description: str, compress: bool) -> int:
    """Writes records to an ArrayRecord file, with a progress counter; returns their number."""
    with extras.needed("datasets"):
        from array_record.python import array_record_module  # pyright: ignore[reportAttributeAccessIssue]

    # Each record is compressed alone, so that reading it decompresses no other.
    options = "group_size:1" if compress else "group_size:1,uncompressed"
    writer = array_record_module.ArrayRecordWriter(os.fspath(file), options)
    length, terminal = 0, Console(stderr=True, force_jupyter=False)
    with contextlib.closing(writer), terminal.status(description) as status:
        for record in records:
            writer.write(tf_example.serialize(record))
            length += 1
            status.update(f"{description}: {length:,} records")
    return length


def _shard_name(name: str, split: str, index: int, count: int) -> str:
    return f"{name}-{split}.array_record-{index:05}-of-{count:05}"


@contextlib.contextmanager
def _reporting_damage(folder: Path) -> Iterator[None]:
    """Turns the errors of reading a damaged `folder` into a ValueError that names the remedy."""
    try:
        yield
    except (FileNotFoundError, KeyError, RuntimeError, ValueError) as error:
        raise ValueError(
            f"{folder.resolve()}: the prepared data cannot be read ({error}); remove this folder, "
            "and they are prepared again."
        ) from error
