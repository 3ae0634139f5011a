"""A model's record of its training data, which keeps that data out of its evaluation.

A recording is identified by its samples (see `fingerprints`), so its row may be corrected, renamed,
reordered or moved. A speaker is identified by a recording, or else by name.

Only a run folder keeps the speakers; `private_paths.hide_speakers` removes them for a model file.
Their names are hashed with a key that only the corpus's recordings unlock, so that "speaker 1" of
an unrelated corpus is not taken for the model's.

A record is a JSON list with one `_Training` for each run, the earliest first. An empty string
stands for a model that has none.

A row is one utterance of a manifest. Learned means seen in a training split. To lock the key is to
encrypt it with a fingerprint, so that only someone who has the recording can unlock it.
"""

import bisect
import collections
import dataclasses
import functools
import hashlib
import itertools
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import cattrs

from .fingerprints import hash_files, hash_head, join_channel
from .records import SPLITS, Row

_DIGITS = 16  # of each hexadecimal digest and of the key; 64 bits do not collide by chance
_MAX_KEY_COPIES = 256  # each locked by one recording; one for every recording doubles the size


@dataclasses.dataclass(frozen=True, slots=True)
class Source:
    """Where the audio of a row comes from."""

    path: Path
    channel: int
    fingerprints: Sequence[str]  # of the file's channel; none if it cannot be read
    start: float  # s
    end: float  # s; infinite for the end of the file
    speaker: str  # empty if the manifest names none
    split: str  # of the row, in its manifest


@dataclasses.dataclass(frozen=True)
class _Training:
    """The splits of one training run. A recording is named by the hash of a fingerprint."""

    recordings: dict[str, list[str]]  # by split: those that lay in it alone
    segments: dict[str, list[tuple[float, float | None, str]]]  # of the others: start, end, split
    by_samples: bool = False  # False in a run of release 0.12.0, see `hash_head`
    # By recording: the key of the speakers, locked by its fingerprint.
    locked_keys: dict[str, str] = dataclasses.field(default_factory=dict)
    trained_speakers: tuple[str, ...] = ()  # of the training split alone
    shared_speakers: tuple[str, ...] = ()  # of it and another, as in a corpus of one voice


def find_sources(
    rows: Sequence[Row],
    speakers: Mapping[str, str],
    prepared: Path | None = None,
    fingerprints: Sequence[str] = (),
) -> list[Source]:
    """Fingerprints the recordings of a manifest.

    Args:
        rows: of the manifest.
        speakers: by the name of a row.
        prepared: the folder of these rows' prepared recordings, which caches the fingerprints.
        fingerprints: those of each row, separated by spaces, if its preparation has taken them.
    """
    sources = []
    for row, of_row in zip(rows, fingerprints or _hash_rows(rows, prepared), strict=True):
        source = Source(
            path=row.path,
            channel=row.channel or 0,
            fingerprints=of_row.split(),
            start=row.start or 0.0,
            end=math.inf if row.end is None else row.end,
            speaker=speakers.get(row.name, ""),
            split=row.split,
        )
        sources.append(source)
    return sources


def _hash_rows(rows: Sequence[Row], prepared: Path | None) -> list[str]:
    paths = list(dict.fromkeys(row.path for row in rows))
    by_path = dict(zip(paths, hash_files(paths, prepared), strict=True))
    return [join_channel(by_path[row.path], row.channel) for row in rows]


def describe(sources: Sequence[Source]) -> str:
    """Returns the record of a model that is trained on the training split of `sources`.

    It lists the split of each hashed recording, and the hashed names of the training speakers.
    """
    by_recording, fingerprints = collections.defaultdict(list), {}
    for source in sources:
        for fingerprint in source.fingerprints:
            recording = _name_recording(fingerprint)
            by_recording[recording].append(source)
            fingerprints[recording] = fingerprint
    if not by_recording:
        return ""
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

    # Speakers' names are hashed with a secret key. The record holds only encrypted copies of it,
    # each of which one recording's fingerprint decrypts.
    key = _hash("key", *(fingerprints[recording] for recording in by_recording))
    locked_keys = {
        recording: _encrypt_or_decrypt(key, fingerprints[recording])
        for recording in itertools.islice(by_recording, _MAX_KEY_COPIES)
    }
    speakers_and_splits = {(source.speaker, source.split) for source in sources if source.speaker}
    trained = {_hash(key, speaker) for speaker, split in speakers_and_splits if split == "train"}
    held_out = {_hash(key, speaker) for speaker, split in speakers_and_splits if split != "train"}
    run = _Training(
        recordings=recordings,
        segments=segments,
        by_samples=True,
        locked_keys=locked_keys,
        trained_speakers=tuple(sorted(trained - held_out)),
        shared_speakers=tuple(sorted(trained & held_out)),
    )
    return _write([run])


def join(*records: str) -> str:
    """Returns the record of a model that went through several trainings, the earliest first."""
    if len(present := {*records} - {""}) < 2:  # A large record takes seconds to parse.
        return next(iter(present), "")
    runs = [run for record in records for run in _read(record)]
    # Only the last copy of a run stays, since later runs take precedence.
    return _write([run for index, run in enumerate(runs) if run not in runs[index + 1 :]])


def assign_splits(record: str, sources: Sequence[Source], *, has_splits: bool) -> list[str] | None:
    """Splits a manifest's rows so that none of a model's training data is in dev or test.

    Rows of learned recordings and speakers go to "train". If the manifest `has_splits`, the others
    keep theirs. Otherwise the model's validation rows go to "dev", and all the rest to "test".

    Args:
        record: the model's record of its training runs, from `describe` or `join`.
        sources: one for each row of the manifest.
        has_splits: whether the manifest itself assigns its rows to splits.

    Returns:
        The split of each row; None if the record knows none of the recordings.
    """
    splits = [source.split if has_splits else "test" for source in sources]
    learned_rows: set[int] = set()
    learned_speakers: set[str] = set()
    knows_any_recording = False
    for run in _read(record):
        known_as = sources if run.by_samples else _fingerprint_by_heads(sources)
        earlier_splits = _find_earlier_splits(run, known_as, has_splits=has_splits)
        for index, split in enumerate(earlier_splits):
            if split is None:  # this run did not have the row's audio
                continue
            knows_any_recording = True
            if split == "train":
                learned_rows.add(index)
            elif not has_splits:
                splits[index] = split  # "dev" or "test", as this run held it out
        only_trained, also_held_out = _find_speakers(run, known_as, earlier_splits)
        # A run that adapts a model to one voice both trains and tests on that speaker. The
        # speaker's held-out rows must then stay held out, whatever earlier runs did.
        learned_speakers = (learned_speakers | only_trained) - also_held_out
    if not knows_any_recording:
        return None
    return [
        "train" if index in learned_rows or source.speaker in learned_speakers else split
        for index, (source, split) in enumerate(zip(sources, splits, strict=True))
    ]


def _fingerprint_by_heads(sources: Sequence[Source]) -> list[Source]:
    """Returns the sources with the fingerprints that a record of release 0.12.0 knows."""
    heads = {path: hash_head(path) for path in {source.path for source in sources}}
    return [
        dataclasses.replace(source, fingerprints=[f"{heads[source.path]}/{source.channel}"])
        for source in sources
    ]


def _find_earlier_splits(
    run: _Training, sources: Sequence[Source], *, has_splits: bool
) -> list[str | None]:
    """Finds the split that each row's audio had in a run; None for audio that is new to it.

    `run.recordings` lists the recordings that lay wholly in one split. Those that several splits
    shared are in `run.segments`, and a row is matched with their segments by its time range.
    `has_splits` says whether the manifest of `sources` assigns splits itself.
    """
    split_of_recording = {name: split for split, names in run.recordings.items() for name in names}
    timelines = {}
    for recording, parts in run.segments.items():
        timelines[recording] = {
            split: _Timeline([(start, end) for start, end, label in parts if label == split])
            for split in SPLITS
        }

    def find(source: Source) -> str | None:
        """Returns the split that a row's audio had in `run`, or None if the run lacked it."""
        names = map(_name_recording, source.fingerprints)
        recording = next((x for x in names if x in split_of_recording or x in timelines), "")
        if recording in split_of_recording:
            return split_of_recording[recording]
        by_split = timelines.get(recording, {})
        overlapping = {split for split, timeline in by_split.items() if timeline.holds(source)}
        # A user may validate on training audio on purpose, as to check that a model can overfit.
        if has_splits and source.split == "dev" and "dev" in overlapping:
            return "dev"
        # "train" comes first, so that audio that was trained on is not held out.
        for split in ("train", "dev", "test"):
            if split in overlapping:
                return split
        return None

    return [find(source) for source in sources]


class _Timeline:
    """Segments of one recording, ordered so that a row is compared only with its neighbors."""

    def __init__(self, segments: Sequence[tuple[float, float | None]]):
        """Sorts ``(start, end)`` pairs in seconds; an end of None is the end of the file."""
        self._segments = sorted(
            (start, math.inf if end is None else end) for start, end in segments
        )
        self._starts = [start for start, _ in self._segments]
        # Segments may nest, so their ends are not sorted. The running maximum can be bisected.
        ends = (end for _, end in self._segments)
        self._latest_ends = list(itertools.accumulate(ends, max))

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
    """Finds which of a manifest's speakers a training run has seen.

    Args:
        run: the record of that run.
        sources: one for each row of the manifest.
        earlier_splits: the split that each row's audio had in the run; None if it had none.

    Returns:
        The speakers that the run only trained on, and those that it trained on and also held out.
    """
    # A speaker is recognized by audio that the run had, even under another name.
    rows = list(zip(sources, earlier_splits, strict=True))
    trained = {source.speaker for source, split in rows if split == "train"}
    held_out = {source.speaker for source, split in rows if split in ("dev", "test")}
    trained, shared = trained - held_out, trained & held_out

    # A speaker is also recognized by name, if any recording decrypts the key of the hashed names.
    fingerprints = (fingerprint for source in sources for fingerprint in source.fingerprints)
    unlocking = next((x for x in fingerprints if _name_recording(x) in run.locked_keys), None)
    if unlocking is not None:
        key = _encrypt_or_decrypt(run.locked_keys[_name_recording(unlocking)], unlocking)
        speakers = {source.speaker for source in sources}
        by_hash = {_hash(key, speaker): speaker for speaker in speakers}
        named = {by_hash[digest] for digest in run.trained_speakers if digest in by_hash}
        trained, shared = trained | named, shared - named
        shared |= {by_hash[digest] for digest in run.shared_speakers if digest in by_hash}
    return trained - {""}, shared  # "" stands for a row without a speaker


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
