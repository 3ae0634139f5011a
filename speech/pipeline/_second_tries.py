"""Decodes low-confidence audio again, and keeps the more confident transcript.

A long piece is halved at a pause: a recognizer that has drifted into another language, or has met a
second one, recovers where a piece begins. A short phrase is padded with faint noise instead.
"""

import statistics
from collections.abc import Callable, Sequence

import numpy as np

from ..audio import pauses
from ..transcript import Word, of_words
from .engine import Result, join_results

Decode = Callable[[np.ndarray], Result]  # of samples; times count from their start

# Rules of thumb, which no benchmark varies.
_MIN_HALVED_SECONDS = 5.0  # a shorter piece is one phrase
_MAX_FIRST_HALF = 0.7  # of a piece; it is cut between half of this and this
_BREAK_EVEN = 0.5  # the confidence at which a word is as likely wrong as right

# The best of eight windows on three short phrases of a validation call.
_QUIET_SECONDS = 2.0  # before and after a phrase
_QUIET_LEVEL = 0.02  # of the phrase's RMS. In pure silence Parakeet finds fewer words.


def improve(
    result: Result, waveform: np.ndarray, sample_rate: int, decode: Decode, sure_confidence: float
) -> Result:
    """Retries a piece whose mean word confidence is low, and returns the better result.

    Args:
        result: of the first try.
        waveform: the piece, ``[samples]``.
        sample_rate: in Hz.
        decode: the recognizer.
        sure_confidence: the mean word confidence from which a result is accepted without a retry.
    """
    if _mean_confidence(result.words) >= sure_confidence:
        return result
    seconds = len(waveform) / sample_rate
    if seconds < _MIN_HALVED_SECONDS:
        retry = decode_in_quiet(waveform, sample_rate, decode)
        return retry if _confidence_score(retry.words) > _confidence_score(result.words) else result

    # `pauses.cut` returns boundaries in samples, from 0 on; only the first cut is used.
    cut_sample = pauses.cut(waveform, sample_rate, max_seconds=_MAX_FIRST_HALF * seconds)[1]
    halves = waveform[:cut_sample], waveform[cut_sample:]
    first, second = map(decode, halves)
    # Where halving has not helped, the speech itself is hard, and further tries would waste time.
    score_of_halves = _confidence_score(first.words) + _confidence_score(second.words)
    if score_of_halves <= _confidence_score(result.words):
        return result
    first = improve(first, halves[0], sample_rate, decode, sure_confidence)
    second = improve(second, halves[1], sample_rate, decode, sure_confidence)
    return join_results([first, second.after(cut_sample / sample_rate)], nbest=1)


def decode_in_quiet(waveform: np.ndarray, sample_rate: int, decode: Decode) -> Result:
    """Decodes a phrase with faint noise before and after it; times count from its own start."""
    shape = 2, round(_QUIET_SECONDS * sample_rate)
    # With a fixed seed, so that a recording always gets the same text.
    noise = np.random.default_rng(0).standard_normal(shape, np.float32)
    before, after = noise * np.float32(_QUIET_LEVEL * waveform.std())
    result = decode(np.concatenate([before, waveform, after]))
    seconds = len(waveform) / sample_rate

    def to_phrase_time(time: float) -> float:
        return min(max(time - _QUIET_SECONDS, 0.0), seconds)

    words = [
        word._replace(start=to_phrase_time(word.start), end=to_phrase_time(word.end))
        for word in result.words
    ]
    return Result([of_words(words, result.transcripts[0].score)], words, result.language)


def _mean_confidence(words: Sequence[Word]) -> float:
    return statistics.fmean(word.confidence or 0.0 for word in words) if words else 0.0


def _confidence_score(words: Sequence[Word]) -> float:
    """Scores a transcript, to compare two tries: the sum of each word's confidence minus 0.5.

    A word that is probably right adds to the score, and one that is probably wrong subtracts. A
    mean would instead favor a transcript that omits all but its surest word.
    """
    return sum((word.confidence or 0.0) - _BREAK_EVEN for word in words)
