"""Filters and completes a chunk's words by the result of voice activity detection (VAD).

VAD misses speech over music, on a radio or across a room, so loud audio is decoded anyway. Where
VAD found no speech, only phrases of high confidence are kept, since recognizers find words in music
too. Loud audio that ends up without words is reported.

Recognizers also omit speech that VAD did find. Such a gap is decoded again on its own. A phrase
that still has no words at all is reported, however short it is.

A *phrase* is a run of words between pauses or sentence ends. A `Span` is (start, end) in seconds,
and `_gaps.find` returns the parts of spans that have no word and a minimum duration.
"""

import dataclasses
import statistics
from collections.abc import Callable, Iterator, Sequence

from ..audio.voice_activity import Heard, Span, join_spans
from ..transcript import Word, of_words
from . import _cues, _gaps, _seams
from ._gaps import MARGIN, MIN_PHRASE_SECONDS
from .engine import Result

_PHRASE_PAUSE = 0.6  # s without a word that end a phrase
_MIN_SKIPPED_SECONDS = 2.0  # of loud audio without words; less is reported only if it is speech

# Chosen on validation recordings and on music, see docs/experiments/whisper.md.
_SURE_CONFIDENCE = 0.6  # the mean over the characters of a phrase
_MIN_WORDS = 3  # a shorter phrase is too easily found in any audio


def settle(
    result: Result, heard: Heard, decode_again: Callable[[Span], Sequence[Word]] | None = None
) -> Result:
    """Drops low-confidence phrases outside detected speech, and records untranscribed audio.

    Args:
        result: the result of one chunk.
        heard: the chunk's spans of speech and of loud audio, from VAD.
        decode_again: returns the words in a span of the chunk, with times as in `result`.
    """
    words = [
        word
        for phrase in _split(result.words)
        if _is_confident(phrase) or _overlaps_any(phrase, heard.speech)
        for word in phrase
    ]
    if words and decode_again is not None:
        words = _fill_gaps(words, heard.speech, decode_again)
    if words != result.words:
        # Rebuild the best transcript. The other hypotheses have no word times, so they cannot be
        # filtered alike, and are dropped.
        transcripts = [of_words(words, result.transcripts[0].score)]
        result = dataclasses.replace(result, transcripts=transcripts, words=words)
    return dataclasses.replace(result, skipped=_find_skipped(heard, words))


def _fill_gaps(
    words: list[Word], speech: Sequence[Span], decode_again: Callable[[Span], Sequence[Word]]
) -> list[Word]:
    """Decodes speech without words again, and inserts the confident phrases that it finds.

    What remains of a gap is retried as long as it keeps shrinking.

    Args:
        words: the chunk's words so far, in the order of time.
        speech: the spans in which VAD found speech.
        decode_again: returns the words that the recognizer finds in a span on its own.
    """
    # `MARGIN` is the tolerance of all times; spans that are closer than it count as one.
    gaps = _gaps.find(join_spans(speech, MARGIN), words, MIN_PHRASE_SECONDS)
    while gaps:
        start, end = gaps.pop(0)
        retried_words = decode_again((max(0.0, start - MARGIN), end + MARGIN))
        confident_words = [
            word for phrase in _split(retried_words) if _is_confident(phrase) for word in phrase
        ]
        # The span has a margin, in which the words around the gap may be recognized again;
        # `_seams.join` merges two overlapping word lists without such duplicates.
        words_before = [word for word in words if word.start < start]
        words_after = words[len(words_before) :]
        words = _seams.join(words_before, confident_words)
        words = _seams.join(words, words_after)
        # Each retried gap must be shorter by more than `MARGIN`, so that the loop ends.
        for rest_start, rest_end in _gaps.find([(start, end)], confident_words, MIN_PHRASE_SECONDS):
            if rest_end - rest_start < end - start - MARGIN:
                gaps.append((rest_start, rest_end))
    return words


def _find_skipped(heard: Heard, words: Sequence[Word]) -> list[Span]:
    """Returns the untranscribed spans that are worth reporting to the user, sorted and merged.

    These are long stretches of loud audio without words, and spans of speech that have no word at
    all, even short ones.
    """
    # `heard.sound` is all loud audio, and `heard.speech` what VAD took for speech.
    long_gaps = _gaps.find(join_spans(heard.sound, MARGIN), words, _MIN_SKIPPED_SECONDS)
    wordless_speech = [
        (start, end)
        for start, end in join_spans(heard.speech, MARGIN)
        if not any(word.start < end and start < word.end for word in words)
    ]
    # This trims what lies within `MARGIN` of a neighboring word, and drops clicks and breaths.
    missed_phrases = _gaps.find(wordless_speech, words, MIN_PHRASE_SECONDS)
    return _gaps.unite([*long_gaps, *missed_phrases])


def _split(words: Sequence[Word]) -> Iterator[list[Word]]:
    """Splits words into phrases, at pauses and at the ends of sentences."""
    phrase: list[Word] = []
    for word in words:
        if phrase and _cues.ends(phrase, word, _PHRASE_PAUSE):
            yield phrase
            phrase = []
        phrase.append(word)
    if phrase:
        yield phrase


def _is_confident(phrase: list[Word]) -> bool:
    """Whether a phrase has enough distinct words, and a high mean confidence per character."""
    lengths = [len(word.text) for word in phrase]
    confidence = statistics.fmean([word.confidence or 0.0 for word in phrase], lengths)
    return len({word.text for word in phrase}) >= _MIN_WORDS and confidence >= _SURE_CONFIDENCE


def _overlaps_any(phrase: list[Word], spans: Sequence[Span]) -> bool:
    """Whether a phrase, widened by `MARGIN`, overlaps any of `spans`."""
    first, last = phrase[0].start - MARGIN, phrase[-1].end + MARGIN
    return any(start <= last and first <= end for start, end in spans)
