"""A model's record of its training data, which keeps that data out of its evaluation.

A recording is identified by its content, so its row may be corrected, renamed, reordered or moved.
A speaker is identified by a recording, or else by name.

The record is stored with the model, and reveals neither paths nor names. A plain hash of a name
could be found by trying names, so names are hashed with a key that only the corpus's recordings
unlock. This also keeps "speaker 1" of an unrelated corpus from being taken for the model's.

A record is a JSON list with one `_Training` for each run, the earliest first. An empty string
stands for a model that has none.

A row is one utterance of a manifest. Learned means seen in a training split. A fingerprint is the
hash of a recording's file, with the channel. To lock the key is to encrypt it with a fingerprint,
so that only someone who has the recording can unlock it.
"""

import bisect
import collections
import contextlib
import dataclasses
import functools
import hashlib
import itertools
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import cattrs

from ...core.files import whole_file
from .records import SPLITS, Row

_HEAD_BYTES = 2**20  # of a file are hashed, with its size: a whole clip, or half a minute
_DIGITS = 16  # of each hexadecimal digest and of the key; 64 bits do not collide by chance
_MAX_KEY_COPIES = 256  # each locked by one recording; one for every recording doubles the size
_CACHE = "fingerprints.json"  # in the folder of the prepared recordings


@dataclasses.dataclass(frozen=True, slots=True)
class Source:
    """Where the audio of a row comes from."""

    fingerprint: str  # of the file's content and the channel; empty if the file has none
    start: float  # s
    end: float  # s; infinite for the end of the file
    speaker: str  # empty if the manifest names none
    split: str  # of the row, in its manifest

    @property
    def recording(self) -> str:
        """The recording's identifier in a record: a hash of its fingerprint."""
        return _name_recording(self.fingerprint)


@dataclasses.dataclass(frozen=True)
class _Training:
    """The splits of one training run."""

    recordings: dict[str, list[str]]  # by split: those that lay in it alone
    segments: dict[str, list[tuple[float, float | None, str]]]  # of the others: start, end, split
    locked_keys: dict[str, str]  # by recording: the key of the speakers, locked by its fingerprint
    trained_speakers: list[str]  # of the training split alone
    shared_speakers: list[str]  # of the training split and another, as in a corpus of one voice


def find_sources(
    rows: Sequence[Row], speakers: Mapping[str, str], prepared: Path | None = None
) -> list[Source]:
    """Fingerprints the recordings of a manifest.

    Args:
        rows: of the manifest.
        speakers: by the name of a row.
        prepared: the folder of these rows' prepared recordings, which caches the fingerprints.
    """
    paths = list(dict.fromkeys(row.path for row in rows))
    digests = dict(zip(paths, _digest_files(paths, prepared), strict=True))
    return [
        Source(
            # An empty or unreadable file has an empty digest, and so an empty fingerprint.
            fingerprint=digests[row.path] and f"{digests[row.path]}/{row.channel or 0}",
            start=row.start or 0.0,
            end=math.inf if row.end is None else row.end,
            speaker=speakers.get(row.name, ""),
            split=row.split,
        )
        for row in rows
    ]


def describe(sources: Sequence[Source]) -> str:
    """Returns the record of a model that is trained on the training split of `sources`."""
    sources = [source for source in sources if source.fingerprint]
    if not sources:
        return ""
    by_recording = collections.defaultdict(list)
    for source in sources:
        by_recording[source.recording].append(source)
    # Sorted, so that the record does not tell the order of the manifest.
    by_recording = dict(sorted(by_recording.items()))

    recordings, segments = {split: [] for split in SPLITS}, {}
    for recording, parts in by_recording.items():
        if len({part.split for part in parts}) == 1:
            recordings[parts[0].split].append(recording)
        else:
            # Several splits share this recording, so the record needs the times of each part.
            segments[recording] = [
                (_round_time(part.start) or 0.0, _round_time(part.end), part.split)
                for part in parts
            ]

    # Speakers are hashed with `key`, which is stored only encrypted, once per unlocking recording.
    key = _hash("key", *(parts[0].fingerprint for parts in by_recording.values()))
    unlocking = list(by_recording.items())[:_MAX_KEY_COPIES]
    locked_keys = {
        name: _encrypt_or_decrypt(key, parts[0].fingerprint) for name, parts in unlocking
    }
    named = {(source.speaker, source.split) for source in sources if source.speaker}
    trained = {_hash(key, speaker) for speaker, split in named if split == "train"}
    held_out = {_hash(key, speaker) for speaker, split in named if split != "train"}
    run = _Training(
        recordings, segments, locked_keys, sorted(trained - held_out), sorted(trained & held_out)
    )
    return _write([run])


def join(*records: str) -> str:
    """Returns the record of a model that went through several trainings, the earliest first."""
    runs = [run for record in records for run in _read(record)]
    # Only the last copy of a run stays, since later runs take precedence.
    return _write([run for index, run in enumerate(runs) if run not in runs[index + 1 :]])


def assign_splits(record: str, sources: Sequence[Source], *, has_splits: bool) -> list[str] | None:
    """Splits a manifest's rows so that none of a model's training data is in dev or test.

    Rows of learned recordings and speakers go to "train". If the manifest `has_splits`, the others
    keep theirs. Otherwise the model's validation rows go to "dev", and all the rest to "test".

    Returns:
        The split of each row; None if the record knows none of the recordings.
    """
    splits = [source.split if has_splits else "test" for source in sources]
    learned_rows: set[int] = set()
    learned_speakers: set[str] = set()
    is_known = False
    for run in _read(record):
        earlier_splits = _find_earlier_splits(run, sources, has_splits=has_splits)
        for index, split in enumerate(earlier_splits):
            is_known |= split is not None
            if split == "train":
                learned_rows.add(index)
            elif split is not None and not has_splits:
                # An earlier run held this audio out, as "dev" or "test".
                splits[index] = split
        trained, shared = _find_speakers(run, sources, earlier_splits)
        # A run that adapts a model to a voice holds out rows of that very voice.
        learned_speakers = (learned_speakers | trained) - shared
    if not is_known:
        return None
    return [
        "train" if index in learned_rows or source.speaker in learned_speakers else split
        for index, (source, split) in enumerate(zip(sources, splits, strict=True))
    ]


def _find_earlier_splits(
    run: _Training, sources: Sequence[Source], *, has_splits: bool
) -> list[str | None]:
    """Finds the split that each row's audio had in a run; None for audio that is new to it."""
    split_of_recording = {name: split for split, names in run.recordings.items() for name in names}
    timelines = {}
    for recording, parts in run.segments.items():
        timelines[recording] = {
            split: _Timeline([(start, end) for start, end, label in parts if label == split])
            for split in SPLITS
        }

    def find(source: Source) -> str | None:
        """Returns the split that a row's audio had in `run`, or None if the run lacked it."""
        recording = source.recording
        if recording in split_of_recording:
            return split_of_recording[recording]
        # A recording that several splits shared is matched by the times of its segments.
        by_split = timelines.get(recording, {})
        found = {split for split, timeline in by_split.items() if timeline.holds(source)}
        if has_splits and source.split == "dev" and "dev" in found:
            return "dev"  # its user chose to validate on training audio, as to check overfitting
        # "train" comes first, so that audio that was trained on is not held out.
        return next((split for split in ("train", "dev", "test") if split in found), None)

    return [find(source) for source in sources]


class _Timeline:
    """Segments of one recording, ordered so that a row is compared only with its neighbors."""

    def __init__(self, segments: Sequence[tuple[float, float | None]]):
        """Sorts ``(start, end)`` pairs in seconds; an end of None is the end of the file."""
        self._segments = sorted(
            (start, math.inf if end is None else end) for start, end in segments
        )
        self._starts = [start for start, _ in self._segments]
        self._latest_ends = list(itertools.accumulate((end for _, end in self._segments), max))

    def holds(self, source: Source) -> bool:
        """Whether a row's audio overlaps enough with one of the segments to be the same speech."""
        # Segments before `first` end before the row starts; those from `last` on start after it.
        first = bisect.bisect_left(self._latest_ends, source.start)
        last = bisect.bisect_right(self._starts, source.end)
        return any(_is_same_speech(source, *self._segments[i]) for i in range(first, last))


def _is_same_speech(source: Source, start: float, end: float) -> bool:
    """Whether two segments share half of the shorter one; neighbors often overlap a little."""
    overlap = min(source.end, end) - max(source.start, start)
    return overlap >= min(source.end - source.start, end - start) / 2


def _find_speakers(
    run: _Training, sources: Sequence[Source], earlier_splits: Sequence[str | None]
) -> tuple[set[str], set[str]]:
    """Returns the manifest's speakers that a run only trained on, and those it also held out."""
    pairs = list(zip(sources, earlier_splits, strict=True))
    trained = {source.speaker for source, split in pairs if split == "train"}
    trained -= {source.speaker for source, split in pairs if split in ("dev", "test")}
    shared = set()
    unlocking = next((source for source in sources if source.recording in run.locked_keys), None)
    if unlocking is not None:  # With the key, speakers also match by name, whichever rows remain.
        key = _encrypt_or_decrypt(run.locked_keys[unlocking.recording], unlocking.fingerprint)
        names = {_hash(key, speaker): speaker for speaker in {x.speaker for x in sources}}
        trained |= {names[digest] for digest in run.trained_speakers if digest in names}
        shared = {names[digest] for digest in run.shared_speakers if digest in names}
    return trained - {""}, shared  # "" stands for a row without a speaker


def _digest_files(paths: Sequence[Path], prepared: Path | None) -> list[str]:
    """Returns each file's digest, cached in `prepared`, whose name changes when the files do."""
    if prepared is None:
        return [*map(_digest_file, paths)]
    with contextlib.suppress(OSError, ValueError):  # no cache yet, or a damaged one
        return json.loads((prepared / _CACHE).read_bytes())
    digests = [*map(_digest_file, paths)]
    with contextlib.suppress(OSError):  # a folder that others prepared
        whole_file.write_text(prepared / _CACHE, json.dumps(digests))
    return digests


def _digest_file(path: Path) -> str:
    """Hashes a file's size and first bytes; "" for an empty file, whose hash is guessable."""
    try:
        with path.open("rb") as file:
            head = file.read(_HEAD_BYTES)
    except (OSError, ValueError):
        return ""
    return hashlib.sha256(b"%d " % path.stat().st_size + head).hexdigest() if head else ""


def _round_time(seconds: float) -> float | None:
    """Shortens a time for the record, as 0.30000000000000004 to 0.3; JSON has no infinity."""
    return None if seconds == math.inf else round(seconds, 3)


@functools.lru_cache(maxsize=1024)  # the segments of a file ask again and again
def _name_recording(fingerprint: str) -> str:
    return _hash("recording", fingerprint)


def _hash(*parts: str) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:_DIGITS]


def _encrypt_or_decrypt(key: str, fingerprint: str) -> str:
    """XORs a key with a pad derived from a recording, which both encrypts and decrypts it."""
    pad = _hash("pad", fingerprint)
    return f"{int(key, 16) ^ int(pad, 16):0{_DIGITS}x}"


def _read(record: str) -> list[_Training]:
    """Parses a record into its training runs; raises `ValueError` if it is damaged."""
    try:
        return cattrs.structure(json.loads(record or "[]"), list[_Training])
    except (ValueError, cattrs.BaseValidationError):
        raise ValueError(
            "the model's record of its training recordings is damaged; restore it from a backup."
        ) from None


def _write(runs: Sequence[_Training]) -> str:
    return json.dumps([*map(vars, runs)], separators=(",", ":")) if runs else ""
