"""Where subtitles and their lines break."""

import itertools
import re
import unicodedata
from collections.abc import Iterator, Sequence

from .transcript import Word, join_texts

_SENTENCE = re.compile(r"(?<!\b[A-Z])(?<!\b(?:Mr|Ms|Dr|St))(?<!\bMrs)[.?!\u3002\uff01\uff1f]\W*$")
_CLAUSE = re.compile(r"[,;:.?!\u3001\u3002\uff0c]\W*$")


def ends(words: Sequence[Word], following: Word, pause: float) -> bool:
    """Whether a pause follows some words, or they are a sentence that can be read by itself."""
    is_sentence = bool(_SENTENCE.search(words[-1].text)) and following.start - words[0].start >= 1
    return is_sentence or following.start - words[-1].end >= pause


def cut(
    words: list[Word], head: str, line_length: int, lines: int
) -> Iterator[tuple[list[Word], str]]:
    """Cues of about equal length, preferably ending at commas and pauses, with their text."""
    texts = [head] * bool(head) + [word.text for word in words]
    needed = len(_wrap(texts, line_length))
    if needed <= lines or len(words) < 2:
        # Lines of about equal length.
        narrowest = next(x for x in range(line_length + 1) if len(_wrap(texts, x)) <= needed)
        yield words, "\n".join(_wrap(texts, narrowest))
        return
    cues = -(-needed // lines)
    lengths = [*itertools.accumulate(_width(word.text) + 1 for word in words)]

    def cost(place: int) -> float:
        uneven = abs(lengths[place - 1] - lengths[-1] * (cues // 2) / cues) / (line_length * lines)
        gap = min(words[place].start - words[place - 1].end, 0.3)
        return uneven - 0.25 * bool(_CLAUSE.search(words[place - 1].text)) - gap / 2

    place = min(range(1, len(words)), key=cost)
    for half in (words[:place], words[place:]):
        yield from cut(half, head, line_length, lines)


def _wrap(texts: Sequence[str], length: int) -> list[str]:
    found: list[str] = []
    for text in texts:
        if found and _width(longer := join_texts([found[-1], text])) <= length:
            found[-1] = longer
        else:
            found.append(text)
    return found


def _width(text: str) -> int:
    return (
        len(text)
        if text.isascii()
        else sum(1 + (unicodedata.east_asian_width(x) in "WF") for x in text)
    )
