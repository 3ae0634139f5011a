"""Cuts a long utterance into overlapping chunks (*pieces*), and merges their words.

A recognizer takes the ends of a piece for those of a sentence: it writes a period and a capital
there, and drops or invents a word. So a piece goes on for some seconds beyond the pause at which
the next one begins, and the text changes over at a word that both have heard:

    first piece     ... and then we | went to the.
    second piece                    | Went to the station, where ...
    text            ... and then we   went to     the station, where ...

The *seam* is the time at which the next piece begins; the text switches where both pieces agree.
No piece waits for the text of the one before it, so they can be decoded in one batch.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ..audio import pauses
from ..audio.voice_activity import Span
from ..transcript import Word, of_words
from . import _gaps
from .engine import Result

_SAME_WORD_SECONDS = 0.4  # by which two pieces may differ in the end of one word; a rule of thumb


class Cut(NamedTuple):
    """A piece of an utterance."""

    offset: int  # its first sample
    waveform: np.ndarray
    own_samples: int  # samples until the next piece begins; the rest is the overlap with it


class Cutter:
    """Cuts an utterance at its pauses, while its samples come in.

    Args:
        sample_rate: in Hz.
        max_seconds: length of the longest piece.
        overlap_seconds: how far a piece reaches into the next one.
    """

    def __init__(self, sample_rate: int, max_seconds: float, overlap_seconds: float):
        """Converts the limits to samples, and starts with an empty buffer."""
        self._rate, self._max_own_seconds = sample_rate, max_seconds - overlap_seconds
        self._longest = int(max_seconds * sample_rate)
        self._overlap = int(overlap_seconds * sample_rate)
        self._offset, self._length = 0, 0  # of the samples that are held
        self._held = [np.zeros(0, np.float32)]

    def feed(self, block: np.ndarray) -> list[Cut]:
        """Buffers the next samples, and cuts off pieces while the buffer exceeds the longest piece.

        With an overlap of 2 s and a pause at 20 s, the piece covers 0 to 22 s, and the buffer keeps
        the samples from 20 s on.
        """
        self._held = [*self._held, block] if self._length else [block]
        self._length += len(block)
        cuts = []
        while self._length > self._longest:
            buffered = np.concatenate(self._held) if len(self._held) > 1 else self._held[0]
            window = buffered[: self._longest + 1]  # too long for one piece, so it will be cut
            # The next piece begins at a pause, early enough that this one has room for the overlap.
            boundaries = pauses.cut(window, self._rate, max_seconds=self._max_own_seconds)
            next_offset = boundaries[1]  # in samples; the first boundary is 0
            waveform = buffered[: next_offset + self._overlap]
            cuts.append(Cut(self._offset, waveform, own_samples=next_offset))
            self._offset += next_offset
            self._held = [buffered[next_offset:]]
            self._length = len(buffered) - next_offset
        return cuts

    def finish(self) -> Cut:
        """Returns the last piece, which may be empty."""
        return Cut(self._offset, np.concatenate(self._held), self._length)


class Joiner:
    """Joins the results of the overlapping pieces of one channel, in their order."""

    def __init__(self) -> None:
        self._overlap_words: list[Word] = []  # the previous piece's words beyond the seam
        self._overlap_gaps: list[Span] = []  # its spans beyond the seam that have no words

    def take(self, result: Result, next_start: float | None) -> Result:
        """Merges a piece's result with the previous piece's overlap, and returns its final part.

        Words after `next_start` are held back, to be merged with the next piece in the next call.

        Args:
            result: of the next piece, with times from the start of the recording.
            next_start: s, where the piece after it begins; None if the two do not overlap.
        """
        words = join(self._overlap_words, result.words)
        self._overlap_words = []
        # `skipped` lists the spans of loud audio that gave no words.
        result = dataclasses.replace(result, skipped=self._finalize_gaps(result, words, next_start))
        if next_start is not None:
            # The words beyond the seam wait until the next piece has heard them too.
            num_final = sum(_middle(word) < next_start for word in words)
            words, overlap_words = words[:num_final], words[num_final:]
            # No word may begin before the result that will hold it.
            self._overlap_words = [
                word._replace(start=max(word.start, next_start)) for word in overlap_words
            ]
        if words == result.words:
            return result
        # The words have changed, so rebuild the best transcript, and drop the other hypotheses.
        transcripts = [of_words(words, result.transcripts[0].score)]
        return dataclasses.replace(result, transcripts=transcripts, words=words)

    def _finalize_gaps(
        self, result: Result, words: Sequence[Word], next_start: float | None
    ) -> list[Span]:
        """Returns the spans before the next piece in which neither overlapping piece has words.

        `words` are the merged words of this piece and the previous one. Spans after `next_start`
        are kept for the next call.
        """
        spans = _gaps.unite([*self._overlap_gaps, *result.skipped])
        gaps = _gaps.find(spans, words, _gaps.MIN_PHRASE_SECONDS)
        seam = math.inf if next_start is None else next_start
        # Gaps beyond the seam wait, since the next piece may find words in them.
        self._overlap_gaps = [(max(start, seam), end) for start, end in gaps if end > seam]
        return [(start, min(end, seam)) for start, end in gaps if start < seam]


def join(earlier: Sequence[Word], later: Sequence[Word]) -> list[Word]:
    """Merges the words of two overlapping pieces, switching at a word that both recognized.

    "we went to the." and "Went to the station" switch at "to", the first common word that both
    write alike, and give "we went to the station".
    """
    if not earlier or not later:
        return [*earlier, *later]
    common_pairs = _pair(earlier, later)
    if not common_pairs:  # then the later piece is right wherever it has words
        kept = [word for word in earlier if _middle(word) < later[0].start]
        return _concatenate_words(kept, later)

    def switch_cost(pair: tuple[int, int]) -> tuple[bool, float]:
        """Prefers a word with the same capitals and punctuation, and then the earliest."""
        earlier_index, later_index = pair
        first, second = earlier[earlier_index], later[later_index]
        is_written_differently = first.text != second.text
        time_disagreement = abs(first.end - second.end)
        return is_written_differently, first.end + time_disagreement

    earlier_index, later_index = min(common_pairs, key=switch_cost)
    shared_word = _merge_word(earlier[earlier_index], later[later_index])
    return _concatenate_words(earlier[:earlier_index], [shared_word, *later[later_index + 1 :]])


def _merge_word(earlier: Word, later: Word) -> Word:
    """Combines two pieces' versions of the same word, such as "went." and "Went," into "went,".

    The earlier piece saw the left context, so it decides the capital. The later piece saw the right
    context, and gives the punctuation and all else.
    """
    earlier_initial, later_initial = earlier.text[0], later.text[0]
    # If either word begins with a mark, such as a quote, their first characters do not correspond.
    if earlier_initial.isalnum() and later_initial.isalnum():
        return later._replace(text=earlier_initial + later.text[1:])
    return later


def _pair(earlier: Sequence[Word], later: Sequence[Word]) -> list[tuple[int, int]]:
    """Returns the index pairs (in `earlier`, in `later`) of words that both pieces recognized.

    A word that is said twice has two partners of the same letters. Two words are a pair only if
    each is the other's nearest in time.
    """
    candidates = []
    for left, word in enumerate(earlier):
        for right, other in enumerate(later):
            is_near = abs(word.end - other.end) <= _SAME_WORD_SECONDS
            if not is_near:
                continue
            if _without_case_or_punctuation(word) == _without_case_or_punctuation(other):
                # In whole milliseconds, so that the order of the words breaks ties, not rounding.
                distance = round(abs(_middle(word) - _middle(other)), 3)
                candidates.append((distance, left, right))
    # In the order of distance, the first partner that a word meets is its nearest.
    nearest_later, nearest_earlier = {}, {}
    for _, left, right in sorted(candidates):
        nearest_later.setdefault(left, right)
        nearest_earlier.setdefault(right, left)
    return sorted(
        (left, right) for left, right in nearest_later.items() if nearest_earlier[right] == left
    )


def _concatenate_words(earlier: Sequence[Word], later: Sequence[Word]) -> list[Word]:
    """Concatenates words, clipping the times of `earlier` to the start of `later`."""
    limit = later[0].start
    clipped = [
        word._replace(start=min(word.start, limit), end=min(word.end, limit)) for word in earlier
    ]
    return [*clipped, *later]


def _without_case_or_punctuation(word: Word) -> str:
    return "".join(filter(str.isalnum, word.text.casefold()))


def _middle(word: Word) -> float:
    return (word.start + word.end) / 2
