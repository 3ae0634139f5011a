"""Shared code of the readers of LDC corpora of telephone conversations.

A conversation is a recording of two channels, side A on the first and side B on the second, and
its transcript is a sequence of segments. ``gather`` matches segments to recordings, clips them to
the recording's end, and drops unusable ones, counted by reason; ``write`` saves the rest as a
manifest for `corpus.manifest`.
"""

import collections
import dataclasses
import hashlib
import os
import pathlib
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from ...core.files import folder_walk, whole_file
from ...core.guards import extras, texts
from ...core.guards.paths import as_bytes
from .._written import make_target
from ..audio.files import sphere
from ..audio.files.reading import AudioError

with extras.needed("speech"):
    import soundfile

SIDES = ("A", "B")  # of the channels 0 and 1
AUDIO_SUFFIXES = (".sph", ".wav", ".flac")
SHORTEST = 0.1  # s, of a segment
COLUMNS = ("name", "audio", "channel", "start", "end", "split", "text")


class Segment(NamedTuple):
    """One utterance of one side of a conversation."""

    name: str  # unique
    recording: str  # file name without suffix
    side: str  # one of SIDES
    start: float  # s
    end: float  # s
    text: str  # words to train on, not normalized; empty: nothing but noise


class Row(NamedTuple):
    """A line of the manifest."""

    segment: Segment  # with normalized text
    split: str
    audio: pathlib.Path  # absolute


@dataclasses.dataclass
class Gathered:
    """Segments with their recordings, and what was left out.

    Attributes:
        rows: the lines of the manifest.
        left_out: number of segments by reason.
        missing: recordings that were not found, sorted.
    """

    rows: list[Row] = dataclasses.field(default_factory=list)
    left_out: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    missing: list[str] = dataclasses.field(default_factory=list)

    def extend(self, other: "Gathered") -> None:
        """Appends another corpus."""
        self.rows += other.rows
        self.left_out += other.left_out
        self.missing += other.missing


def find_files(folder: str | os.PathLike[str], suffixes: Sequence[str]) -> list[pathlib.Path]:
    """The files below a folder with one of `suffixes`, case-insensitive, sorted.

    Raises:
        ValueError: if the folder does not exist or holds no such file.
    """
    folder = pathlib.Path(folder)
    if not folder.is_dir():
        raise ValueError(f"{folder}: there is no such folder; correct the path.")
    paths = [
        path
        for path in folder_walk.list_files(folder)
        if path.name.lower().endswith(tuple(suffixes))
    ]
    if not paths:
        raise ValueError(
            f"{folder}: holds no file {' or '.join(f'*{suffix}' for suffix in suffixes)}."
        )
    return paths


def find_recordings(folder: str | os.PathLike[str]) -> dict[str, pathlib.Path]:
    """The recordings below a folder by name, as SPHERE, WAV or FLAC.

    Args:
        folder: searched recursively. Of duplicates, decoded ones (WAV, FLAC) are preferred.

    Raises:
        ValueError: if there is none.
    """
    paths = find_files(folder, AUDIO_SUFFIXES)
    paths.sort(key=lambda path: AUDIO_SUFFIXES.index(path.suffix.lower()))
    return {path.stem.lower(): path.resolve() for path in paths}


def gather(
    segments: Iterable[Segment],
    recordings: dict[str, pathlib.Path],
    choose_split: Callable[[Segment], str],
) -> Gathered:
    """Joins segments with recordings.

    Args:
        segments: of one or more conversations.
        recordings: paths by name, see `find_recordings`.
        choose_split: maps a segment to ``train``, ``dev`` or ``test``.

    Raises:
        AudioError: if a recording is unreadable or does not have two channels.
        ValueError: if no segment has a recording.
    """
    result = Gathered()
    seconds: dict[str, float] = {}
    missing: set[str] = set()
    for segment in segments:
        path = recordings.get(segment.recording.lower())
        text = make_target(segment.text, "en")
        if path is None:
            missing.add(segment.recording)
            result.left_out["no recording"] += 1
            continue
        if segment.recording not in seconds:
            seconds[segment.recording] = _measure(path)
        end = min(segment.end, seconds[segment.recording])
        if not text:
            result.left_out["no words"] += 1
        elif end - segment.start < SHORTEST:
            result.left_out[f"shorter than {SHORTEST} s, or past the end"] += 1
        else:
            kept = segment._replace(text=text, end=end)
            result.rows.append(Row(kept, choose_split(segment), path))
    result.missing = sorted(missing)
    if not seconds:
        raise ValueError(
            f"no recording of {len(missing)} conversations was found, such as "
            f"{', '.join(result.missing[:3])}; the folder of recordings must hold them as "
            f"{', '.join(f'{name}.sph' for name in result.missing[:1]) or '*.sph'}, .wav or .flac."
        )
    return result


def split_by_hash(conversation: str, *, share: float = 0.02, test: bool = True) -> str:
    """Train, dev or test, by a hash of the conversation's name, independent of all others.

    Args:
        conversation: its name.
        share: probability of dev, and of test.
        test: whether there is a test split; without one, its share goes to training.
    """
    digest = hashlib.sha256(conversation.encode()).digest()
    position = int.from_bytes(digest[:8], "big") / 2**64
    if position < share:
        return "dev"
    return "test" if test and position < 2 * share else "train"


def write(path: str | os.PathLike[str], rows: Sequence[Row]) -> None:
    """Atomically writes a ``.tsv`` manifest for `corpus.manifest`."""
    lines = [
        (name, os.fspath(audio), SIDES.index(side), f"{start:.3f}", f"{end:.3f}", split, text)
        for (name, _, side, start, end, text), split, audio in rows
    ]
    whole_file.write_text(path, texts.format_tsv([COLUMNS, *lines]))


def _measure(path: pathlib.Path) -> float:
    """Duration in seconds of a two-channel recording."""
    try:
        info = soundfile.info(as_bytes(path))
        channels, seconds = info.channels, info.frames / info.samplerate
    except soundfile.LibsndfileError:
        channels, seconds = _measure_shortened(path)
    if channels != len(SIDES):
        raise AudioError(
            f"{path}: has {channels} channel(s), but a conversation has two; convert it "
            "again with both, without `-c`."
        )
    return seconds


def _measure_shortened(path: pathlib.Path) -> tuple[int, float]:
    """Returns the channels and the seconds of a SPHERE file that Shorten has compressed."""
    match sphere.read_header(path):
        case {
            "channel_count": int(channels),
            "sample_count": int(count),
            "sample_rate": int(rate) | float(rate),
        } if rate > 0 and sphere.is_shortened(path):
            return channels, count / rate
    remedy = sphere.find_remedy(path) or "convert it to WAV or FLAC"
    raise AudioError(f"{path}: not readable as audio: {remedy}.") from None
