"""Filters and completes a chunk's words by the result of voice activity detection (VAD).

VAD misses speech over music, on a radio or across a room, so loud audio is decoded anyway. Where
VAD found no speech, only phrases of high confidence are kept, since recognizers find words in music
too. Loud audio that ends up without words is reported.

Recognizers also omit speech that VAD did find. Such a gap is decoded again on its own. A phrase
that still has no words at all is reported, however short it is.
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
_MIN_SKIPPED_SECONDS = 2.0  # of sound without words; anything shorter is reported if it is speech

# Chosen on development scenes and on music, see docs/experiments/whisper.md.
_SURE_CONFIDENCE = 0.6  # the mean over the characters of a phrase
_SURE_WORDS = 3  # a shorter phrase is too easily found in any sound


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
        if _is_sure(phrase) or _touches(phrase, heard.speech)
        for word in phrase
    ]
    if words and decode_again is not None:
        words = _fill_gaps(words, heard.speech, decode_again)
    if words != result.words:  # the other hypotheses have no times to judge them by
        transcripts = [of_words(words, result.transcripts[0].score)]
        result = dataclasses.replace(result, transcripts=transcripts, words=words)
    return dataclasses.replace(result, skipped=_find_skipped(heard, words))


def _fill_gaps(
    words: list[Word], speech: Sequence[Span], decode_again: Callable[[Span], Sequence[Word]]
) -> list[Word]:
    """Decodes speech without words again, and inserts the confident phrases that it finds.

    What remains of a gap is retried as long as it keeps shrinking.
    """
    # `MARGIN` is the tolerance of all times; spans that are closer than it count as one.
    gaps = _gaps.find(join_spans(speech, MARGIN), words, MIN_PHRASE_SECONDS)
    while gaps:
        start, end = gaps.pop(0)
        again = decode_again((max(0.0, start - MARGIN), end + MARGIN))
        found = [word for phrase in _split(again) if _is_sure(phrase) for word in phrase]
        # The span has a margin, in which the words around the gap may be recognized again.
        before = [word for word in words if word.start < start]
        words = _seams.join(_seams.join(before, found), words[len(before) :])
        rest = _gaps.find([(start, end)], found, MIN_PHRASE_SECONDS)
        gaps += [(first, last) for first, last in rest if last - first < end - start - MARGIN]
    return words


def _find_skipped(heard: Heard, words: Sequence[Word]) -> list[Span]:
    """Finds long spans of loud audio without words, and speech segments without any word."""
    # `heard.sound` is all loud audio, and `heard.speech` what VAD took for speech.
    long_gaps = _gaps.find(join_spans(heard.sound, MARGIN), words, _MIN_SKIPPED_SECONDS)
    phrases = [
        (start, end)
        for start, end in join_spans(heard.speech, MARGIN)
        if not any(word.start < end and start < word.end for word in words)
    ]
    return _gaps.unite([*long_gaps, *_gaps.find(phrases, words, MIN_PHRASE_SECONDS)])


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


def _is_sure(phrase: list[Word]) -> bool:
    """Whether a phrase has enough distinct words, and a high mean confidence per character."""
    lengths = [len(word.text) for word in phrase]
    confidence = statistics.fmean([word.confidence or 0.0 for word in phrase], lengths)
    return len({word.text for word in phrase}) >= _SURE_WORDS and confidence >= _SURE_CONFIDENCE


def _touches(phrase: list[Word], spans: Sequence[Span]) -> bool:
    """Whether a phrase, widened by `MARGIN`, overlaps any of `spans`."""
    first, last = phrase[0].start - MARGIN, phrase[-1].end + MARGIN
    return any(start <= last and first <= end for start, end in spans)
