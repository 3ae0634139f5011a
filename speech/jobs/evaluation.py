"""Scoring a recognizer on held-out recordings.

To *read* recordings is to transcribe them.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import jax
import numpy as np
import rich.console

from ...core.runs.progress import Amount
from ..audio.files import reading
from ..corpora.corpus import Utterance, Utterances
from ..features import mel
from ..pipeline.engine import Engine
from ..pipeline.pipeline import Pipeline
from ..recognizers.transducer import batched_engine, module_transducer
from ..recognizers.transducer.recognizer import Recognizer
from ..runtime.transcriber.transcriber import Search
from ..scoring import numerals, word_error
from ..text import has_numerals, normalize_words
from ..transcript import Transcript
from .reports.summary import PromptResult

PART_MINUTES = 10.0  # of speech in memory at once
_Read = Callable[[list[Utterance]], list[Transcript]]


class Evaluation(NamedTuple):
    """A recognizer's results on a set of recordings."""

    errors: word_error.WordErrorRate
    transcripts: list[Transcript]  # in the order of the recordings
    real_time_factor: float  # seconds of computing per second of speech; NaN if it was not timed
    references: Sequence[str] = ()  # as they were scored, if numerals have changed any


def evaluate_engine(
    engine: Engine,
    utterances: Sequence[Utterance],
    *,
    vad: bool = True,
    timed: bool = True,
    written: Mapping[int, str] | None = None,
) -> Evaluation:
    """Transcribes recordings, and scores them against their texts.

    Args:
        engine: the recognizer with its search, as `families.open_model` returns it.
        utterances: recordings with texts.
        vad: whether the voice activity detector is on for rows beyond `Engine.max_row_seconds`.
        timed: see `evaluate_reader`.
        written: see `evaluate_reader`.
    """

    def transcribe_part(part: list[Utterance]) -> list[Transcript]:
        # The feature mean and variance of each utterance's channel, if the model needs them.
        moments = utterances.moments_of(part) if isinstance(utterances, Utterances) else None
        nbest_lists = transcribe(engine, part, moments, vad=vad)
        # "und" (undetermined language) keeps all letters, and drops only case and punctuation.
        return [best._replace(text=normalize_words(best.text, "und")) for (best,) in nbest_lists]

    return _evaluate(transcribe_part, utterances, written, timed=timed)


def evaluate(
    model: Recognizer, utterances: Sequence[Utterance], *, timed: bool = True
) -> Evaluation:
    """Scores an unsaved transducer, as during training: with greedy search and without VAD."""
    # With `cached`, a frozen encoder reads its frames from disk in repeated evaluations.
    loaded = module_transducer.of_recognizer(model, cached=True)
    engine = batched_engine.make_engine(loaded, Search())
    return evaluate_engine(engine, utterances, vad=False, timed=timed)


def transcribe(
    engine: Engine,
    utterances: Sequence[Utterance],
    moments: Sequence[np.ndarray] | None = None,
    *,
    vad: bool,
    nbest: int = 1,
) -> list[list[Transcript]]:
    """Returns the n-best list of each utterance, the best transcript first.

    Args:
        engine: the recognizer with its search.
        utterances: recordings at any sample rate.
        moments: of each utterance's side, for a model that normalizes by sides; see `Utterances`.
        vad: see `evaluate_engine`.
        nbest: the most transcripts of an utterance.
    """
    waveforms = [_resample(utterance, engine.sample_rate) for utterance in utterances]
    pipeline = Pipeline(engine.for_many_recordings(), vad=vad, nbest=nbest)
    results = pipeline.read_whole(waveforms, moments)
    return [result.transcripts for result in results]


def _resample(utterance: Utterance, sample_rate: int) -> np.ndarray:
    """Returns an utterance's waveform ``[samples]`` at `sample_rate`."""
    if utterance.sample_rate == sample_rate:
        return utterance.waveform
    blocks = reading.convert_samples([utterance.waveform], utterance.sample_rate, sample_rate)
    return np.concatenate(list(blocks))[:, 0]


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
        timed: whether the result has a real-time factor, which includes any compilation.
        written: the references that have numerals, as they are written, by their index. By default
            those that the normalized texts have kept.
    """

    def transcribe_part(part: list[Utterance]) -> list[Transcript]:
        return read([utterance.waveform for utterance in part])

    return _evaluate(transcribe_part, utterances, written, timed=timed)


def score(
    texts: Sequence[str], transcripts: list[Transcript], written: Mapping[int, str] | None
) -> Evaluation:
    """Computes the WER of `transcripts` against the normalized reference `texts`.

    `written` maps the index of each reference with numerals to its unnormalized text ("room 101"),
    which is spelled out and replaces the entry of `texts`.
    """
    hypotheses, references = [transcript.text for transcript in transcripts], list(texts)
    for index, text in (written or {}).items():
        # A numeral has several correct readings; use the one nearest to the hypothesis.
        references[index] = numerals.spell_as_heard(text, hypotheses[index])
    errors = word_error.word_error_rate(references, hypotheses)
    changed = references if written else ()  # otherwise they equal `texts`
    return Evaluation(errors, transcripts, real_time_factor=math.nan, references=changed)


def _evaluate(
    read: _Read, utterances: Sequence[Utterance], written: Mapping[int, str] | None, *, timed: bool
) -> Evaluation:
    """Transcribes utterances with `read`, and scores them; `evaluate_reader` has the arguments.

    Sorting by length keeps padding small. Only `PART_MINUTES` of audio are loaded at a time, which
    bounds the memory. The transcripts are returned in the order of `utterances`.
    """
    if not len(utterances):
        raise ValueError("`utterances` must not be empty; the corpus has no such split.")
    if not isinstance(utterances, Utterances):
        utterances = Utterances.of(utterances)
    if written is None:
        written = {
            index: numerals.Reference(text, utterances.language)
            for index, text in enumerate(utterances.texts)
            if has_numerals(text)
        }
    by_length = np.argsort(utterances.seconds, kind="stable")
    minutes = np.cumsum(utterances.seconds[by_length]) / 60  # running total
    # A new part begins wherever the total passes a multiple of `PART_MINUTES`.
    part_numbers = minutes // PART_MINUTES
    part_starts = np.flatnonzero(np.diff(part_numbers)) + 1
    transcripts: dict[int, Transcript] = {}  # by the index of the utterance
    compute_seconds = 0.0
    # The progress bar is shown only for more than one part.
    console = rich.console.Console(stderr=True, quiet=minutes[-1] < PART_MINUTES)
    with Amount(round(minutes[-1], 2), "minutes of speech", console=console) as progress_bar:
        for part in np.split(by_length, part_starts):
            loaded = [utterances[int(index)] for index in part]
            start = time.perf_counter()
            decoded = read(loaded)
            compute_seconds += time.perf_counter() - start
            transcripts |= zip(part.tolist(), decoded, strict=True)
            progress_bar.report(minutes[len(transcripts) - 1])
    ordered = [transcripts[index] for index in range(len(utterances))]
    result = score(utterances.texts, ordered, written)
    real_time_factor = compute_seconds / (60 * float(minutes[-1])) if timed else math.nan
    return result._replace(real_time_factor=real_time_factor)


def showcase(
    utterances: Sequence[Utterance], evaluation: Evaluation, *, number: int = 5, seed: int = 0
) -> list[PromptResult]:
    """Samples up to `number` evaluated recordings to show, sentences rather than single words.

    The sample depends on `seed`, not on the result.
    """
    order = np.random.default_rng(seed).permutation(len(utterances)).tolist()
    sentences_first = sorted(order, key=lambda index: not is_sentence(utterances[index].text))
    shown = []
    for index in sentences_first[:number]:
        utterance = utterances[index]
        if evaluation.references:  # with numerals spelled as they were scored
            utterance = utterance._replace(text=evaluation.references[index])
        shown.append(prompt_result(utterance, evaluation.transcripts[index]))
    return shown


def is_sentence(text: str) -> bool:
    """Whether a text suits a report: more than a few words, and short enough to take in at once."""
    return 4 <= len(text.split()) <= 14


def prompt_result(utterance: Utterance, transcript: Transcript) -> PromptResult:
    """Returns a report's entry for one recording: reference, hypothesis, audio and log-mels."""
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
