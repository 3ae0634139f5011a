"""The cache of decoded audio, which holds equal samples once, whichever manifests list them.

A clip is one channel of a time range of a recording, as 16-bit samples. Its key is a hash of all
that decides those samples, and its digest a hash of the samples themselves. A known key saves
decoding; a known digest, as of a recording that was moved, still saves the space.

Clips are kept in shards, each a folder that appears by one rename and never changes:

    ENTRY/clips-TOKEN/samples.array_record   a record for each digest that was new
    ENTRY/clips-TOKEN/index.zip              those digests, and the digest of each key

All shards of all entries are searched, so a key's samples may lie in another shard. Any shard may
be removed: what it held is then missing, and is decoded again. There is no shared database, which
a network file system might not lock. The index is a ZIP file for its checksums.
"""

import contextlib
import dataclasses
import errno
import hashlib
import json
import secrets
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from ...core.files import cache_entries, cache_kinds, locks, record_folder

HASH = np.dtype("V16")  # of a key or a digest
SAMPLES, _INDEX = "samples.array_record", "index.zip"
_SHARDS = f"*-audio-{8 * '[0-9a-f]'}/clips-{16 * '[0-9a-f]'}"  # a glob pattern
_SHARDS_LOCK = "clips"  # the name for which a lock is taken while a shard is added
# A key's entry in an index. The two fingerprints of a lossy file take up to 70 characters.
_CLIP = np.dtype([("digest", HASH), ("length", "<i8"), ("fingerprints", "S70")])
_NO_HASHES = np.zeros(0, HASH)
_NO_DIGEST = bytes(HASH.itemsize)  # of a clip that could not be decoded
# What zipfile raises, depending on the byte that is wrong.
_ZIP_ERRORS = zipfile.BadZipFile, zlib.error, EOFError, KeyError, RuntimeError, ValueError


def hash_bytes(content: bytes) -> bytes:
    """Returns a key or a digest."""
    return hashlib.sha256(content).digest()[: HASH.itemsize]


def name_entry(root: Path, label: str, origin: Path) -> Path:
    """Returns the entry for a manifest's new shards; the folder `origin` tells namesakes apart."""
    return root / f"{label}-audio-{hash_bytes(bytes(origin)).hex()[:8]}"


@dataclasses.dataclass(frozen=True)
class Shard:
    """The index of a shard, as far as it concerns some wanted keys."""

    folder: Path
    digests: np.ndarray  # [records]
    wanted: np.ndarray  # [clips] the index of each clip's key among the wanted ones
    clips: np.ndarray  # [clips] of `_CLIP`
    errors: dict[int, str]  # by the index of a wanted key: why it could not be decoded


@dataclasses.dataclass(frozen=True)
class Found:
    """What the cache has for some keys."""

    shards: Sequence[Shard]  # all of the cache
    clips: np.ndarray  # [keys] with the fields digest, length (in samples) and fingerprints
    shard_numbers: np.ndarray  # [keys] of the shard that has the samples; -1 if none has
    positions: np.ndarray  # [keys] of their record there
    errors: dict[int, str]  # by the index of a key without samples, if its decoding failed


def find(root: Path, keys: np.ndarray) -> Found:
    """Looks up sorted, distinct keys in all shards, and removes those that are damaged."""
    shards = list(_read_shards(sorted(root.glob(_SHARDS)), keys))
    digests = np.unique(np.concatenate([_NO_HASHES, *(x.clips["digest"] for x in shards)]))
    places = np.full((len(digests), 2), -1)  # the shard and the position of each digest
    for number, shard in enumerate(shards):
        positions, indices = _match(shard.digests, digests)
        places[indices, 0], places[indices, 1] = number, positions

    clips, place_of_key, errors = np.zeros(len(keys), _CLIP), np.full((len(keys), 2), -1), {}
    for shard in shards:
        # Several shards may list a key. The first whose samples still exist counts.
        is_open = place_of_key[shard.wanted, 0] < 0
        indices, listed = shard.wanted[is_open], shard.clips[is_open]
        clips[indices] = listed
        place_of_key[indices] = places[np.searchsorted(digests, listed["digest"])]
        errors |= shard.errors
    shard_numbers, positions = place_of_key.T
    errors = {index: error for index, error in errors.items() if shard_numbers[index] < 0}
    return Found(shards, clips, shard_numbers, positions, errors)


def is_intact(file: Path) -> bool:
    """Whether a file of records exists, and is not known to be damaged."""
    if file.name != SAMPLES:  # An earlier release prepared it.
        return file.is_file()
    return any(_read_shards([file.parent], _NO_HASHES))


class Draft:
    """The index of a shard that is being written."""

    def __init__(self, known: Sequence[Shard]):
        """`known` are the shards that exist, whose samples are not stored again."""
        self._known_folders = {shard.folder for shard in known}
        self._known_digests = np.sort(
            np.concatenate([_NO_HASHES, *(shard.digests for shard in known)])
        )
        self._digests: dict[bytes, None] = {}  # an ordered set, of the records
        self._keys: list[bytes] = []
        self._clips: list[tuple[bytes, int, str]] = []
        self._errors: dict[int, str] = {}  # by the position of a key

    def add_samples(self, digest: bytes) -> bool:
        """Returns whether samples are new; the caller must then write them as the next record."""
        _, known = _match(np.frombuffer(digest, HASH), self._known_digests)
        if len(known) or digest in self._digests:
            return False
        self._digests[digest] = None
        return True

    def add_clip(self, key: bytes, digest: bytes, length: int, fingerprints: str) -> None:
        """Lists a key, whose samples have been added."""
        self._keys.append(key)
        self._clips.append((digest, length, fingerprints))

    def add_error(self, key: bytes, error: str, fingerprints: str) -> None:
        """Lists a key that could not be decoded."""
        self._errors[len(self._keys)] = error
        self.add_clip(key, _NO_DIGEST, 0, fingerprints)

    def commit(self, folder: Path, entry: Path) -> None:
        """Makes the draft `folder`, which has the records, a shard of `entry`.

        Nothing is kept if another process has meanwhile stored some of the same samples, as for a
        manifest of another name. The caller then decodes what is still missing.
        """
        if not self._keys:
            return
        if not self._digests:
            (folder / SAMPLES).unlink()  # Even an empty file of records takes 128 KiB.
        digests = np.frombuffer(b"".join(self._digests), HASH)
        notes = {"size": _measure_samples(folder), "errors": list(self._errors.items())}
        with zipfile.ZipFile(folder / _INDEX, "w") as index:
            index.writestr("notes.json", json.dumps(notes))
            index.writestr("digests", digests.tobytes())
            index.writestr("keys", b"".join(self._keys))
            index.writestr("clips", np.array(self._clips, _CLIP).tobytes())
        _read_shard(folder, _NO_HASHES)  # If that fails, decoding again would never end.

        root, ordered = entry.parent, np.sort(digests)
        # Launches that began together also finish together, so one at a time looks and renames.
        while True:
            with (
                contextlib.suppress(locks.InUseError),
                locks.sole_writer_of_file(root / _SHARDS_LOCK),
            ):
                newer = sorted(set(root.glob(_SHARDS)) - self._known_folders)
                others = _read_shards(newer, _NO_HASHES)
                if not any(len(_match(other.digests, ordered)[0]) for other in others):
                    folder.rename(entry / f"clips-{secrets.token_hex(8)}")
                return


class Samples:
    """The records of a shard, or of a folder that an earlier release prepared."""

    def __init__(self, file: Path):
        self._file = file
        with self._reporting_damage():
            self._records = record_folder.Records([file])

    def read(self, position: int) -> bytes:
        """Returns the samples of a record."""
        with self._reporting_damage():
            return self._records[position]["waveform"]

    @contextlib.contextmanager
    def _reporting_damage(self) -> Iterator[None]:
        """Takes the index from a shard with a wrong checksum, so that it is written again.

        Only reading finds such damage: checking all records at each launch would take too long.
        """
        try:
            yield
        except ValueError as error:  # It tells the user to remove the folder.
            # ArrayRecord has one type for all errors, also for too many open files.
            if self._file.name != SAMPLES or "Corrupted" not in str(error):
                raise
            try:
                self._file.with_name(_INDEX).unlink(missing_ok=True)
            except OSError:  # The cache is read-only.
                raise error from None
            raise ValueError(
                f"{self._file.resolve()}: this decoded audio in the cache is damaged; launch "
                "again, and it is decoded anew."
            ) from error


def _read_shards(folders: Sequence[Path], keys: np.ndarray) -> Iterator[Shard]:
    """Yields the shards that can be read, and removes those that are damaged."""
    for folder in folders:
        try:
            yield _read_shard(folder, keys)
        except (OSError, *_ZIP_ERRORS) as error:
            # A wrong offset causes EINVAL. With other errors of the system, the shard may be
            # another user's, or the disk may have failed for now.
            if not isinstance(error, OSError) or error.errno in (errno.ENOENT, errno.EINVAL):
                with contextlib.suppress(OSError):  # The cache may be read-only.
                    cache_entries.remove(folder.parent, cache_kinds.PREPARED, folder.name)


def _read_shard(folder: Path, keys: np.ndarray) -> Shard:
    with zipfile.ZipFile(folder / _INDEX) as index:
        notes = json.loads(index.read("notes.json"))
        if _measure_samples(folder) != notes["size"]:
            raise ValueError(f"{folder}: its records are incomplete.")
        digests = np.frombuffer(index.read("digests"), HASH)
        positions, wanted = _match(np.frombuffer(index.read("keys"), HASH), keys)
        # The largest member is left unread for other corpora.
        clips = np.frombuffer(index.read("clips") if len(wanted) else b"", _CLIP)[positions]
    errors = dict(notes["errors"])
    failed = np.flatnonzero(np.isin(positions, list(errors)))
    by_key = {int(wanted[i]): errors[positions[i]] for i in failed}
    return Shard(folder, digests, wanted, clips, by_key)


def _measure_samples(folder: Path) -> int:
    """Returns the bytes of a shard's records."""
    try:
        return (folder / SAMPLES).stat().st_size
    except FileNotFoundError:
        return 0


def _match(hashes: np.ndarray, ordered: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the indices of those `hashes` that the sorted array has, and their indices there."""
    places = np.searchsorted(ordered, hashes)
    inside = np.flatnonzero(places < len(ordered))
    matching = inside[ordered[places[inside]] == hashes[inside]]
    return matching, places[matching]
