"""Checks a manifest before training: its statistics, and which lines look wrong."""

import collections
import concurrent.futures
import contextlib
import hashlib
import itertools
import os
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ...core.guards import extras, resources
from ...core.guards.paths import as_bytes
from ..audio.files import segments
from ..audio.files.reading import MAX_SECONDS, AudioError
from ..corpora import manifest_file
from ..corpora.records import SPLITS, Row

with extras.needed("speech"):
    import soundfile

FASTEST = 25.0  # plausible characters per second
SLOWEST = 4.0  # characters per second, without pauses
PAUSE = 5.0  # seconds of silence that a recording may have
SILENT = 0.003  # highest sample: 50 dB below full scale
CLIPPED = 0.001  # of the samples at the highest value, if that is near full scale


class AudioCheck(NamedTuple):
    """Properties of a recording's audio."""

    seconds: float
    fault: str  # "" if there is none
    digest: bytes  # of the samples


class Check(NamedTuple):
    """A manifest and its faults."""

    rows: list[Row]  # with readable recordings
    seconds: np.ndarray  # [rows]
    speakers: dict[str, str]  # by name of the row
    has_splits: bool  # whether the manifest assigns the splits
    faults: list[str]  # of a line each


def check(path: str | os.PathLike[str], *, language: str | None = None) -> Check:
    """Checks a manifest and all its recordings; for `language` see `manifest_file.read`.

    Raises:
        ManifestError: if the manifest has an unknown format or no usable line.
    """
    faults: list[str] = []
    speakers: dict[str, str] = {}
    unsplit: list[str] = []
    rows = manifest_file.read(
        path,
        language=language,
        split_seed=0,
        skipped=faults,
        split_by="speakers",
        unsplit=unsplit,
        speakers=speakers,
    )
    kept, seconds, first = [], [], {}
    by_path = collections.defaultdict(list)
    for row in rows:
        by_path[row.path].append(row)
    # Python's default formula, which by itself would count all cores of the host.
    num_threads = min(32, resources.count_cores() + 4)
    with concurrent.futures.ThreadPoolExecutor(num_threads) as pool:
        sounds = dict(itertools.chain.from_iterable(pool.map(_listen, by_path.values())))
    for row in rows:
        sound = sounds[row.name]
        row_faults = [sound.fault] if sound.fault else []
        if sound.digest:
            kept.append(row)
            seconds.append(sound.seconds)
            row_faults += _judge_speed(len(row.text), sound.seconds)
            if (other := first.setdefault(sound.digest, row)) is not row:
                row_faults.append(f"sounds exactly like {other.source.rpartition(', ')[2]}")
        faults += [f"{row.source}: {fault}" for fault in row_faults]
    return Check(kept, np.array(seconds), speakers, len(unsplit) < len(rows), faults)


def describe(found: Check) -> Iterator[str]:
    """Report lines on a manifest: its splits, durations, speech rate and characters.

    `found` is the result of `check`. Yields a table of the splits' sizes, one of the least, median
    and largest duration and letters per second, and the letters in use, with the rare ones listed
    again.
    """
    yield f"{'split':<8}{'recordings':>12}{'minutes':>10}{'words':>10}{'speakers':>10}"
    for split in SPLITS:
        indices = [i for i, row in enumerate(found.rows) if row.split == split]
        rows = [found.rows[i] for i in indices]
        words = sum(len(row.text.split()) for row in rows)
        speakers = len({found.speakers[row.name] for row in rows if row.name in found.speakers})
        minutes = found.seconds[indices].sum() / 60
        yield f"{split:<8}{len(rows):>12}{minutes:>10.1f}{words:>10}{speakers or '-':>10}"
    if not found.has_splits:
        yield "The list has no splits: these are those of a new training run."
    if len(found.rows):
        rates = [len(row.text) for row in found.rows] / found.seconds
        yield f"\n{'':<20}{'least':>8}{'median':>8}{'most':>8}"
        yield _range("seconds", found.seconds)
        yield _range("letters per second", rates)
    letters = collections.Counter("".join(row.text for row in found.rows))
    yield f"\nletters: {' '.join(sorted(letters)).strip()}"
    if rare := sorted(letter for letter, number in letters.items() if number < 3):
        yield f"letters that occur once or twice: {' '.join(rare)}"


def _range(name: str, values: np.ndarray) -> str:
    """A line of the report with the least, the median and the largest of `values`."""
    least, median, most = np.quantile(values, [0, 0.5, 1])
    return f"{name:<20}{least:>8.1f}{median:>8.1f}{most:>8.1f}"


def _listen(rows: Sequence[Row]) -> list[tuple[str, AudioCheck]]:
    """Reads the rows of one file at its own rate; returns the name and the sound of each."""
    path, sample_rate = rows[0].path, 16000
    with contextlib.suppress(soundfile.LibsndfileError, TypeError):  # FFmpeg may still decode it
        sample_rate = soundfile.info(as_bytes(path)).samplerate
    wanted = [segments.Segment(row.start, row.end, row.channel) for row in rows]
    found = segments.read(
        path, wanted, sample_rate, max_seconds=MAX_SECONDS, whole=True, checks_end=True
    )
    return [(rows[index].name, _check_audio(samples, sample_rate)) for index, samples in found]


def _check_audio(samples: np.ndarray | AudioError, sample_rate: int) -> AudioCheck:
    """Notes whether a row's audio is unreadable, silent or clipped."""
    if isinstance(samples, AudioError):
        return AudioCheck(0.0, str(samples).removesuffix("."), b"")
    loudest = float(np.abs(samples).max())
    fault = ""
    if loudest < SILENT:
        fault = "is silent"
    elif loudest > 0.99 and np.mean(np.abs(samples) > 0.999 * loudest) > CLIPPED:
        fault = "is clipped: recorded too loud"
    digest = hashlib.blake2b(samples.tobytes(), digest_size=16).digest()
    return AudioCheck(len(samples) / sample_rate, fault, digest)


def _judge_speed(letters: int, seconds: float) -> Sequence[str]:
    """Faults of an implausible speech rate."""
    if letters > FASTEST * seconds:
        return [f"has {letters} letters in {seconds:.1f} s: too many, or cut off"]
    if seconds > PAUSE + letters / SLOWEST:
        return [f"has {letters} letters in {seconds:.1f} s: too few, or long silence"]
    return []
