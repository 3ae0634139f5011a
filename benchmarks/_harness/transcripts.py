"""Recognizers take turns on the rows of lists; their word errors are compared in pairs."""

import argparse
import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import kaldialign
import numpy as np

from gossamer.speech import audio
from gossamer.speech.corpora.list_formats import open_list
from gossamer.speech.scoring.whisper_normalizer import normalize

RATE = 16_000
Transcribe = Callable[[np.ndarray, str], str]  # of samples, and of the code of their language
_DRAWS = 2000  # of the bootstrap over recordings
_SETTLING_SECONDS = 0.3  # before a turn, until the threads of the last system have stopped spinning


class Row(NamedTuple):
    """A recording with its text."""

    group: str  # its list, and whether it is in another language than English
    name: str
    text: str
    language: str
    samples: np.ndarray


def add_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that choose rows, and keep transcripts."""
    parser.add_argument("lists", type=Path, nargs="+", help="recordings with texts")
    parser.add_argument("--split", default="test", choices=("dev", "test"))
    parser.add_argument("--most", type=int, help="rows of each list, evenly spaced")
    parser.add_argument("--seconds", type=float, nargs=2, default=(0, np.inf), help="of a row")
    parser.add_argument("--english", action="store_true", help="leave out other languages")
    parser.add_argument("--minutes", type=float, help="join the rows to one recording this long")
    parser.add_argument("--keep", type=Path, help="folder of transcripts, which are not made again")


def read_rows(options: argparse.Namespace) -> list[Row]:
    """The rows that the options of `add_options` choose."""
    rows = [row for path in options.lists for row in _read_list(path, options)]
    if not options.minutes:
        return rows
    ends = np.cumsum([len(row.samples) + RATE // 2 for row in rows * 100])
    chosen = (rows * 100)[: 1 + int(np.searchsorted(ends, 60 * RATE * options.minutes))]
    joined = np.concatenate([np.pad(row.samples, (0, RATE // 2)) for row in chosen])
    text = " ".join(row.text for row in chosen)
    return [Row("joined", f"{options.minutes} minutes", text, rows[0].language, joined)]


def compare(
    rows: Sequence[Row],
    systems: Sequence[str],
    open_system: Callable[[str], Transcribe],
    keep: Path | None,
) -> None:
    """Has the systems transcribe each row by turns, and prints their errors and speed.

    Args:
        rows: the recordings.
        systems: their names; all are compared with the first.
        open_system: loads one, which is not timed; neither is its first call.
        keep: a folder with a file of transcripts for each system. One that has any is not timed.
    """
    files = {x: keep / f"{x.replace('/', '_')}.json" for x in systems} if keep else {}
    known = {system: {} for system in systems}
    known |= {x: json.loads(file.read_text()) for x, file in files.items() if file.exists()}
    seconds = {system: 0.0 for system in systems if not known[system]}
    opened: dict[str, Transcribe] = {}
    for row in rows:
        for system in (x for x in systems if row.name not in known[x]):
            if system not in opened:
                opened[system] = open_system(system)
                opened[system](row.samples[: 60 * RATE], row.language)
            if not keep:
                time.sleep(_SETTLING_SECONDS)
            start = time.perf_counter()
            known[system][row.name] = opened[system](row.samples, row.language)
            if system in seconds:
                seconds[system] += time.perf_counter() - start
            if keep:
                keep.mkdir(parents=True, exist_ok=True)
                files[system].write_text(json.dumps(known[system], indent=0))
    _report(rows, {x: [known[x][row.name] for row in rows] for x in systems}, seconds)


def _read_list(path: Path, options: argparse.Namespace) -> list[Row]:
    rows = []
    for _, line in open_list(path):
        if not isinstance(line, dict) or line.get("split", options.split) != options.split:
            continue
        language = line.get("language", "en")
        samples = audio.read(path.parent / line["audio"], RATE)
        is_wanted = language == "en" or not options.english
        if is_wanted and options.seconds[0] <= len(samples) / RATE <= options.seconds[1]:
            group = path.stem if language == "en" else "other languages"
            rows.append(Row(group, line["audio"], line["text"], language, samples))
    number = min(options.most or len(rows), len(rows))
    return [rows[index * len(rows) // number] for index in range(number)]


def _report(rows: Sequence[Row], texts: dict[str, list[str]], seconds: dict[str, float]) -> None:
    """Word errors by group and of all, their paired differences, and real-time factors."""
    references = [normalize(row.text, row.language).split() for row in rows]
    words, groups = np.array([*map(len, references)]), np.array([row.group for row in rows])
    duration = sum(len(row.samples) for row in rows) / RATE
    sizes = ", ".join(f"{x} {words[groups == x].sum()}" for x in dict.fromkeys(groups))
    print(f"{len(rows)} recordings, {words.sum()} words ({sizes}), {duration / 60:.1f} minutes")
    draws, first = np.random.default_rng(0).integers(len(rows), size=(_DRAWS, len(rows))), None
    for system, hypotheses in texts.items():
        counts = [
            kaldialign.edit_distance(reference, normalize(hypothesis, row.language).split())
            for reference, hypothesis, row in zip(references, hypotheses, rows, strict=True)
        ]
        errors = np.array([count["total"] for count in counts])
        first = errors if first is None else first
        parts = (
            f"{x} {100 * errors[groups == x].sum() / words[groups == x].sum():.1f}"
            for x in dict.fromkeys(groups)
        )
        differences = 100 * (errors - first)[draws].sum(1) / words[draws].sum(1)
        low, high = np.percentile(differences, [2.5, 97.5])
        speed = f", real-time factor {seconds[system] / duration:.4f}" if system in seconds else ""
        print(
            f"{system:>22}: {100 * errors.sum() / words.sum():.2f}% ({', '.join(parts)}), "
            f"{sum(count['del'] for count in counts)} deletions, "
            f"{low:+.1f} to {high:+.1f} points beside the first{speed}"
        )
