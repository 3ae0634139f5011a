"""Gaps: the spans of speech or loud audio near which a transcript has no word.

A `Span` is (start, end) in seconds. "Near" means within `MARGIN` seconds.
"""

from collections.abc import Iterable, Iterator, Sequence

from ..audio.voice_activity import Span
from ..transcript import Word

MARGIN = 0.5  # s, by which voice activity detection (VAD) and the times of words may be off
MIN_PHRASE_SECONDS = 0.3  # of speech by VAD; less is a click or a breath


def find(spans: Sequence[Span], words: Sequence[Word], min_seconds: float) -> list[Span]:
    """Finds the parts of some spans that have no words, and last `min_seconds` or more."""
    gaps = (gap for span in spans for gap in _without_words(span, words))
    return [(start, end) for start, end in gaps if end - start >= min_seconds]


def unite(spans: Iterable[Span]) -> list[Span]:
    """Sorts spans, and merges those that overlap."""
    united: list[Span] = []
    for start, end in sorted(spans):
        if united and start <= united[-1][1]:
            earlier_start, earlier_end = united.pop()
            start, end = earlier_start, max(earlier_end, end)
        united.append((start, end))
    return united


def _without_words(span: Span, words: Sequence[Word]) -> Iterator[Span]:
    """Yields the parts of a span that lie before, between and after `words`, which are in order.

    The span (0, 5) with a word from 2 to 3 gives (0, 1.5) and (3.5, 5), at a `MARGIN` of 0.5. Where
    there is no room, a part ends at or before its start; the caller filters by duration.
    """
    start, end = span
    for word in words:
        yield start, min(end, word.start - MARGIN)
        start = max(start, word.end + MARGIN)
    yield start, end
