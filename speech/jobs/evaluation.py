"""Scoring a recognizer on held-out recordings."""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
import rich.console

from ...core.runs.progress import Amount
from ..corpora.corpus import Utterance, Utterances
from ..decoding import recognizer
from ..decoding.fusion import FusedModels
from ..features import mel
from ..reports.summary import PromptResult
from ..scoring import numerals, word_error
from ..transcript import Transcript

PART_MINUTES = 10.0  # of speech in memory at once
TIMED_MINUTES = 5.0  # of speech used to measure speed
_Read = Callable[[list[Utterance]], list[Transcript]]


class Evaluation(NamedTuple):
    """A recognizer's results on a set of recordings."""

    errors: word_error.WordErrorRate
    transcripts: list[Transcript]  # in the order of the recordings
    real_time_factor: float  # seconds of computing per second of speech, compilation excluded
    references: Sequence[str] = ()  # as they were scored, if numerals have changed any


def evaluate(
    model: recognizer.Recognizer,
    utterances: Sequence[Utterance],
    *,
    timed: bool = True,
    beam: int = 1,
    language_models: FusedModels | None = None,
    written: Mapping[int, str] | None = None,
) -> Evaluation:
    """Transcribes recordings with a transducer and scores them against their references.

    Args:
        model: the recognizer.
        utterances: recordings with texts, at the recognizer's sample rate.
        timed: see `evaluate_reader`.
        beam: beam width; 1 is greedy search.
        language_models: for shallow fusion in the beam search.
        written: see `evaluate_reader`.
    """
    transcribe = partial(recognizer.transcribe, model, beam=beam, language_models=language_models)

    def read(part: list[Utterance], **options: Any) -> list[Transcript]:
        if isinstance(utterances, Utterances) and utterances.moments is not None:
            options["moments"] = utterances.moments_of(part)
        return transcribe([utterance.waveform for utterance in part], **options)

    result = _evaluate(partial(read, cached=True), utterances, written, timed=False)
    return result._replace(real_time_factor=_measure_speed(read, utterances)) if timed else result


def evaluate_reader(
    read: Callable[[list[np.ndarray]], list[Transcript]],
    utterances: Sequence[Utterance],
    *,
    timed: bool = True,
    written: Mapping[int, str] | None = None,
) -> Evaluation:
    """Transcribes recordings with any recognizer and scores them against their references.

    They are sorted by length and decoded ten minutes at a time, with a progress bar if longer.

    Args:
        read: from waveforms to their transcripts.
        utterances: recordings with texts, at the sample rate that `read` expects.
        timed: decodes a few minutes again to measure speed without compilation; otherwise the
            real-time factor is NaN.
        written: the English references that have numerals, as they are written, by their index.
    """
    return _evaluate(
        lambda part: read([x.waveform for x in part]), utterances, written, timed=timed
    )


def score(
    texts: Sequence[str], transcripts: list[Transcript], written: Mapping[int, str] | None
) -> Evaluation:
    """Scores transcripts against normalized texts, or against `written` where that has an entry."""
    hypotheses, references = [transcript.text for transcript in transcripts], list(texts)
    for index, text in (written or {}).items():
        references[index] = numerals.spell_as_heard(text, hypotheses[index])
    errors = word_error.word_error_rate(references, hypotheses)
    return Evaluation(errors, transcripts, math.nan, references if written else ())


def _evaluate(
    read: _Read, utterances: Sequence[Utterance], written: Mapping[int, str] | None, *, timed: bool
) -> Evaluation:
    if not len(utterances):
        raise ValueError("`utterances` must not be empty; the corpus has no such split.")
    if not isinstance(utterances, Utterances):
        utterances = Utterances.of(utterances)
    order = np.argsort(utterances.seconds, kind="stable")
    minutes = np.cumsum(utterances.seconds[order]) / 60
    transcripts: dict[int, Transcript] = {}
    console = rich.console.Console(stderr=True, quiet=minutes[-1] < PART_MINUTES)
    with Amount(round(minutes[-1], 2), "minutes of speech", console=console) as amount:
        for part in np.split(order, np.flatnonzero(np.diff(minutes // PART_MINUTES)) + 1):
            decoded = read([utterances[int(index)] for index in part])
            transcripts |= zip(part.tolist(), decoded, strict=True)
            amount.report(minutes[len(transcripts) - 1])
    ordered = [transcripts[index] for index in range(len(utterances))]
    result = score(utterances.texts, ordered, written)
    return result._replace(real_time_factor=_measure_speed(read, utterances)) if timed else result


def _measure_speed(read: _Read, utterances: Sequence[Utterance]) -> float:
    """Seconds of computing per second of speech, from a few minutes of all lengths."""
    if not isinstance(utterances, Utterances):
        utterances = Utterances.of(utterances)
    every = max(1, math.ceil(utterances.seconds.sum() / 60 / TIMED_MINUTES))
    chosen = [
        utterances[int(index)] for index in np.argsort(utterances.seconds, kind="stable")[::every]
    ]
    longest = int(60 * TIMED_MINUTES * chosen[0].sample_rate)
    chosen = [utterance._replace(waveform=utterance.waveform[:longest]) for utterance in chosen]
    if every > 1:
        read(chosen)  # compiles for these batch sizes
    start = time.perf_counter()
    read(chosen)
    seconds = sum(len(utterance.waveform) for utterance in chosen) / chosen[0].sample_rate
    return (time.perf_counter() - start) / seconds


def showcase(
    utterances: Sequence[Utterance], evaluation: Evaluation, *, number: int = 5, seed: int = 0
) -> list[PromptResult]:
    """Samples up to `number` evaluated recordings to show, sentences rather than single words.

    The sample depends on `seed`, not on the result.
    """
    order = np.random.default_rng(seed).permutation(len(utterances))
    by_length = sorted(order, key=lambda index: not is_sentence(utterances[index].text))
    shown = []
    for index in by_length[:number]:
        utterance = utterances[index]
        if evaluation.references:
            utterance = utterance._replace(text=evaluation.references[index])
        shown.append(prompt_result(utterance, evaluation.transcripts[index]))
    return shown


def is_sentence(text: str) -> bool:
    """Whether a text suits a report: more than a few words, and short enough to take in at once."""
    return 4 <= len(text.split()) <= 14


def prompt_result(utterance: Utterance, transcript: Transcript) -> PromptResult:
    """A recording and its transcript as a report shows them, with the log-mel spectrogram."""
    extract = jax.jit(mel.log_mel, static_argnums=1)  # compiles once a length, not each operation
    log_mel, _ = extract(utterance.waveform[None], utterance.sample_rate)
    return PromptResult(
        name=utterance.name,
        reference=utterance.text,
        hypothesis=transcript.text,
        waveform=utterance.waveform,
        sample_rate=utterance.sample_rate,
        log_mel=np.asarray(log_mel[0]),
        labels=transcript.labels,
    )
