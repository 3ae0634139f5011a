"""Where subtitles (cues) and their lines break."""

import itertools
import math
import re
import unicodedata
from collections.abc import Iterator, Sequence

from ..transcript import Word, join_texts

# The end of a sentence, but not the period of an initial or a title; and the end of any clause.
_SENTENCE = re.compile(r"(?<!\b[A-Z])(?<!\b(?:Mr|Ms|Dr|St))(?<!\bMrs)[.?!\u3002\uff01\uff1f]\W*$")
_CLAUSE = re.compile(r"[,;:.?!\u3001\u3002\uff0c]\W*$")
_MIN_SENTENCE_SECONDS = 1.0  # a shorter sentence cannot be read alone, so the next one joins it

# A break costs its distance from the ideal place, in units of a full cue. These are taken off.
_CLAUSE_BONUS = 0.25  # after punctuation
_GAP_BONUS_PER_SECOND = 0.5  # at a silence between two words
_MAX_GAP_SECONDS = 0.3  # a longer silence earns no more


def ends(words: Sequence[Word], following: Word, pause: float) -> bool:
    """Tells whether `words` end before `following`: by `pause` seconds, or as a sentence."""
    is_readable = following.start - words[0].start >= _MIN_SENTENCE_SECONDS
    is_sentence = is_readable and bool(_SENTENCE.search(words[-1].text))
    return is_sentence or following.start - words[-1].end >= pause


def cut(
    words: list[Word], label: str, line_length: int, lines: int
) -> Iterator[tuple[list[Word], str]]:
    """Divides a sentence into cues of about equal length, preferably at commas and pauses.

    Args:
        words: the sentence.
        label: begins each cue, such as "Channel 1:"; it may be empty.
        line_length: most columns of a line.
        lines: most lines of a cue.

    Yields:
        The words of each cue, and its text with line breaks.
    """
    texts = [word.text for word in words]
    if label:
        texts.insert(0, label)
    lines_needed = len(_wrap(texts, line_length))
    if lines_needed <= lines or len(words) < 2:
        # The narrowest wrapping that takes no further line has lines of about equal length.
        wrappings = (_wrap(texts, columns) for columns in range(line_length + 1))
        yield words, "\n".join(next(rows for rows in wrappings if len(rows) <= lines_needed))
        return

    # Break in two, so that the first half has room for half of the cues, and recurse.
    num_cues = math.ceil(lines_needed / lines)
    word_ends = list(itertools.accumulate(width(word.text) + 1 for word in words))  # in columns
    ideal_end = word_ends[-1] * (num_cues // 2) / num_cues

    def cost_of_break_before(index: int) -> float:
        distance = abs(word_ends[index - 1] - ideal_end) / (line_length * lines)
        ends_clause = bool(_CLAUSE.search(words[index - 1].text))
        gap = min(words[index].start - words[index - 1].end, _MAX_GAP_SECONDS)
        return distance - _CLAUSE_BONUS * ends_clause - _GAP_BONUS_PER_SECOND * gap

    index = min(range(1, len(words)), key=cost_of_break_before)
    for half in (words[:index], words[index:]):
        yield from cut(half, label, line_length, lines)


def _wrap(texts: Sequence[str], columns: int) -> list[str]:
    """Fills lines greedily with words; a word that is too long gets a line to itself."""
    lines: list[str] = []
    for text in texts:
        if lines and width(longer := join_texts([lines[-1], text])) <= columns:
            lines[-1] = longer
        else:
            lines.append(text)
    return lines


def width(text: str) -> int:
    """Returns the columns that a text takes; wide East Asian characters take two."""
    if text.isascii():
        return len(text)
    return sum(2 if unicodedata.east_asian_width(letter) in "WF" else 1 for letter in text)
