"""Word errors of any recognizer against texts as they are written, after Whisper's normalizer."""

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from ..core.guards.texts import show
from ..speech import api
from ..speech.audio.files import reading, segments
from ..speech.corpora import learned, manifest_file
from ..speech.corpora.records import Row
from ..speech.pipeline.pipeline import Pipeline
from ..speech.scoring.whisper_normalizer import normalize
from ..speech.scoring.word_error import word_error_rate
from ..speech.training import held_out


def evaluate(model: str, corpus: str | None, options: dict[str, Any], split: str) -> int:
    """Prints the errors on a split of a list; all rows are test rows if it names no splits."""
    if corpus is None or corpus == "prompts":
        raise ValueError("name a list of recordings with their texts, as by `--data calls.tsv`.")
    return _score(model, corpus, _read_rows(Path(corpus), model, split), options)


def evaluate_run(folder: Path, command: str, options: dict[str, Any], split: str) -> int:
    """Scores a fine-tuned model on its own corpus; "test" stands for its held-out rows.

    Without options, scoring those rewrites the report.
    """
    from ..speech.jobs.fine_tuning import fine_tuning_report

    chosen = None if split == "test" else split
    written, split, languages = fine_tuning_report.read_held_out(folder, split=chosen)
    if chosen and not languages:
        raise ValueError(f"{written.corpus.name} has no {split} rows; choose another `--split`.")
    if not chosen and (not options or not languages):
        fine_tuning_report.score(folder, command)
        return 0
    pairs = zip(written.rows[split], languages, strict=True)
    rows = [(row, {"text": row.text, "language": language}) for row, language in pairs]
    return _score(str(folder), written.corpus.name, rows, options)


def _score(
    model: str, corpus: str, rows: list[tuple[Any, dict[str, Any]]], options: dict[str, Any]
) -> int:
    """Transcribes rows of a manifest, each given with its columns, and prints the errors.

    References and hypotheses both pass Whisper's normalizer. `model` is loaded with `options`, and
    `corpus` names the rows in the output. Returns the exit status, 0.
    """
    engine = api.load(model, **options).engine.for_many_recordings()
    pipeline = Pipeline(engine, vad=options.get("vad", True))
    audio_seconds = reading_seconds = 0.0

    def read_waveforms() -> Iterator[np.ndarray]:
        """Reads each row when a batch needs it; the real-time factor leaves that time out."""
        nonlocal audio_seconds, reading_seconds
        for row, _ in rows:
            began = time.perf_counter()
            samples = _read_samples(row, engine.sample_rate)
            reading_seconds += time.perf_counter() - began
            audio_seconds += len(samples) / engine.sample_rate
            yield samples

    start = time.perf_counter()
    results = pipeline.read_whole(read_waveforms())
    compute_seconds = time.perf_counter() - start - reading_seconds
    pairs = []
    for (_, columns), result in zip(rows, results, strict=True):
        # The normalizer needs the language of the text, which is English for a translation.
        language = columns.get("language") or options.get("language") or result.language
        language = "en" if options.get("translate") else str(language or "en")
        texts = columns["text"], result.transcripts[0].text
        pairs.append([normalize(text, language) for text in texts])
    errors = word_error_rate(*zip(*pairs, strict=True))
    show(
        f"{corpus}: {len(rows)} recordings, {audio_seconds / 60:.1f} minutes, {errors.words} words",
        file=sys.stderr,
    )
    show(
        f"{Path(corpus).stem}: word error rate {100 * errors.rate:.1f}% ({100 * errors.low:.1f} to "
        f"{100 * errors.high:.1f}), characters {100 * errors.character_error_rate:.1f}%, "
        f"real-time factor {compute_seconds / audio_seconds:.3g}"
    )
    return 0


def _read_samples(row: Row, sample_rate: int) -> np.ndarray:
    """Reads the audio of a row, which may end slightly after its recording, as in training."""
    segment = segments.Segment(row.start, row.end, row.channel)
    ((_, samples),) = segments.read(
        row.path,
        [segment],
        sample_rate,
        max_seconds=reading.MAX_SECONDS,
        whole=True,
        checks_end=False,
    )
    if isinstance(samples, reading.AudioError):
        raise samples
    return samples


def _read_rows(path: Path, model: str, split: str) -> list[tuple[Any, dict[str, Any]]]:
    """Returns the rows of a split with their columns; all are test rows if no split is named.

    Rows that `model` has learned count as training rows. Lines without a text are left out with a
    note, and any other unusable line raises `ValueError`.
    """
    rows, untranscribed = [], []
    for number, columns in manifest_file.open_lines(path):
        if manifest_file.lacks_text(columns):
            untranscribed.append(number)
            continue
        try:
            # A line that could not be parsed comes as its error, which gets its line number below.
            if isinstance(columns, ValueError):
                raise columns
            rows.append((manifest_file.make_row(path, number, columns, "any"), columns))
        except ValueError as error:
            raise ValueError(f"{path}, line {number}: {error}") from None
    manifest_file.report_untranscribed(path, untranscribed)
    has_splits = any(row.split for row, _ in rows)
    splits = [row.split if has_splits else "test" for row, _ in rows]
    if record := held_out.read_record(model) or held_out.recover_record(model, str(path)):
        numbered = [row._replace(name=str(index)) for index, (row, _) in enumerate(rows)]
        speakers = {
            str(i): str(columns.get("speaker") or "") for i, (_, columns) in enumerate(rows)
        }
        sources = learned.find_sources(numbered, speakers)
        splits = learned.assign_splits(record, sources, has_splits=has_splits) or splits
    if not (chosen := [pair for pair, own in zip(rows, splits, strict=True) if own == split]):
        new = "" if split == "train" else " that are new to the model"
        raise ValueError(
            f"{path} must have {split} recordings{new}; name them in its column `split`."
        )
    return chosen
