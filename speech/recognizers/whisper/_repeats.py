"""Repetitions in Whisper's text: it invents some, and leaves out others that were spoken."""

import itertools
from collections import Counter
from collections.abc import Sequence

from ...decoding.biasing import fold
from ...transcript import Word, is_unspaced

# Rules of thumb, which no benchmark varies.
_PHRASE_WORDS = 3  # a shorter phrase repeats by chance
_MIN_WORD_SECONDS = 0.1  # on average; a repetition of shorter words was not spoken
_MIN_LOOP_WORD_SECONDS = 0.03  # in a loop, words of one frame were not spoken
_UNSPACED_CHARACTERS = 2.5  # count as a word; fast Japanese has 12 of them in a second
_MAX_PERIOD = 8  # words of a phrase that is said again and again


def drop_repeats(words: list[Word], loops: bool) -> tuple[list[Word], bool]:
    """Removes hallucinated repetitions; returns the other words, and whether there were any.

    Alignment is monotonic, so a phrase that was spoken once and decoded twice has almost no
    duration in one copy. A real repetition has a normal duration, and stays.

    Args:
        words: of one piece, with their times.
        loops: whether the search was cut off in a loop.
    """
    texts = [fold(word.text).strip() for word in words]
    # How many words of a spaced script the words before each amount to.
    sizes = [*itertools.accumulate(map(_count_words, texts), initial=0.0)]
    phrases = {}  # the end of the shortest phrase that begins with each word
    for first in range(len(words)):
        ends = range(first + 1, len(words) + 1)
        if end := next((x for x in ends if sizes[x] - sizes[first] >= _PHRASE_WORDS - 1e-9), None):
            phrases[first] = end
    counts = Counter(tuple(texts[first:end]) for first, end in phrases.items())

    unspoken = set()
    for first, end in phrases.items():
        seconds = words[end - 1].end - words[first].start
        is_too_fast = seconds < (sizes[end] - sizes[first]) * _MIN_WORD_SECONDS
        if counts[tuple(texts[first:end])] > 1 and is_too_fast:
            unspoken.update(range(first, end))

    kept = [word for index, word in enumerate(words) if index not in unspoken]
    if loops:  # the tail of a decoding loop is squeezed into single frames
        kept = [word for word in kept if word.end - word.start > _MIN_LOOP_WORD_SECONDS]
    return kept, bool(unspoken)


def has_refrain(words: Sequence[Word]) -> bool:
    """Tells whether two words come three times in a row at equal distances.

    Whisper then loses count.
    """
    pairs = [*itertools.pairwise(fold(word.text).strip() for word in words)]
    return any(
        first == second == third
        for period in range(1, _MAX_PERIOD + 1)
        for first, second, third in zip(pairs, pairs[period:], pairs[2 * period :], strict=False)
    )


def _count_words(text: str) -> float:
    return len(text) / _UNSPACED_CHARACTERS if is_unspaced(text[:1]) else 1.0
