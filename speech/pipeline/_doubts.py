"""What becomes of sound that the voice activity detector has rejected.

The detector misses speech over music, on a radio or across a room. So loud sound is decoded
whatever it says. Where it heard no speech, only the phrases stay of which the recognizer is sure,
since recognizers find words in music too. Loud sound that ends up without words is reported.

Recognizers also leave out speech that the detector did hear. Such a gap is decoded again, alone.
A piece of speech that still has no words at all is reported, however short it is.
"""

import dataclasses
import statistics
from collections.abc import Callable, Iterator, Sequence

from ..audio.voice_activity import Heard, Span, join_spans
from ..transcript import Word, of_words
from . import _cues, _seams
from .engine import Result

_PHRASE_PAUSE = 0.6  # s without a word that end a phrase
_MARGIN = 0.5  # s, by which the detector and the times of words may be off
_MIN_SKIPPED_SECONDS = 2.0  # of sound without words; anything shorter is not reported
_MIN_PHRASE_SECONDS = 0.3  # of speech by the detector; less is a click or a breath

# Chosen on development scenes and on music, see docs/experiments/whisper.md.
_SURE_CONFIDENCE = 0.6  # the mean over the characters of a phrase
_SURE_WORDS = 3  # a shorter phrase is too easily found in any sound


def settle(
    result: Result, heard: Heard, decode_again: Callable[[Span], Sequence[Word]] | None = None
) -> Result:
    """Drops the doubtful words of a piece, and notes the sound that is left without any.

    Args:
        result: of the piece.
        heard: what the detector made of it.
        decode_again: gives the words of a part of the piece, with times as in `result`.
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
    skipped = _find_gaps(heard.sound, words)
    if not (words or skipped):
        skipped = [
            (start, end)
            for start, end in join_spans(heard.speech, _MARGIN)
            if end - start >= _MIN_PHRASE_SECONDS
        ]
    return dataclasses.replace(result, skipped=skipped)


def _fill_gaps(
    words: list[Word], speech: Sequence[Span], decode_again: Callable[[Span], Sequence[Word]]
) -> list[Word]:
    """Adds the sure words of each gap; what is left of a gap is decoded again while that helps."""
    gaps = _find_gaps(speech, words)
    while gaps:
        start, end = gaps.pop(0)
        again = decode_again((max(0.0, start - _MARGIN), end + _MARGIN))
        found = [word for phrase in _split(again) if _is_sure(phrase) for word in phrase]
        # The part has a margin, in which it may hear the words around the gap once more.
        before = [word for word in words if word.start < start]
        words = _seams.join(_seams.join(before, found), words[len(before) :])
        rest = _find_gaps([(start, end)], found)
        gaps += [(first, last) for first, last in rest if last - first < end - start - _MARGIN]
    return words


def _find_gaps(spans: Sequence[Span], words: Sequence[Word]) -> list[Span]:
    """Finds the long parts of some spans that have no words."""
    gaps = (gap for span in join_spans(spans, _MARGIN) for gap in _without_words(span, words))
    return [(start, end) for start, end in gaps if end - start >= _MIN_SKIPPED_SECONDS]


def _split(words: Sequence[Word]) -> Iterator[list[Word]]:
    phrase: list[Word] = []
    for word in words:
        if phrase and _cues.ends(phrase, word, _PHRASE_PAUSE):
            yield phrase
            phrase = []
        phrase.append(word)
    if phrase:
        yield phrase


def _is_sure(phrase: list[Word]) -> bool:
    lengths = [len(word.text) for word in phrase]
    confidence = statistics.fmean([word.confidence or 0.0 for word in phrase], lengths)
    return len({word.text for word in phrase}) >= _SURE_WORDS and confidence >= _SURE_CONFIDENCE


def _touches(phrase: list[Word], spans: Sequence[Span]) -> bool:
    first, last = phrase[0].start - _MARGIN, phrase[-1].end + _MARGIN
    return any(start <= last and first <= end for start, end in spans)


def _without_words(span: Span, words: Sequence[Word]) -> Iterator[Span]:
    """Yields the parts of a span that are not near any word; some may be empty or reversed."""
    start, end = span
    for word in words:
        yield start, min(end, word.start - _MARGIN)
        start = max(start, word.end + _MARGIN)
    yield start, end
