"""Words in scripts that have no spaces, where Whisper's tokens end anywhere within a word."""

import functools
import itertools
from typing import Any

from ....core.guards import extras
from ...transcript import is_unspaced
from .tokens import TokenSpan

# BudouX's models of where a line may break, by Whisper's code of the language. That of simplified
# Chinese also suits traditional characters, and unlike their own it never splits a number.
_PARSERS = {"ja": "japanese", "zh": "simplified_chinese", "yue": "simplified_chinese", "th": "thai"}


def join_to_words(spans: list[TokenSpan], language: str) -> list[TokenSpan]:
    """Joins what `WhisperTokens.split_words` has left apart within a word; other languages stay."""
    if language not in _PARSERS or not spans:
        return spans
    phrases = _load_parser(language).parse("".join(text for text, *_ in spans))
    breaks = set(itertools.accumulate(map(len, phrases)))
    words, position = spans[:1], len(spans[0][0])
    for text, first, spoken_end, end in spans[1:]:
        previous, start, *_ = words[-1]
        if position not in breaks and is_unspaced(previous[-1]) and is_unspaced(text[0]):
            words[-1] = previous + text, start, spoken_end, end
        else:
            words.append((text, first, spoken_end, end))
        position += len(text)
    return words


@functools.cache
def _load_parser(language: str) -> Any:
    with extras.needed("speech"):
        import budoux

    return getattr(budoux, f"load_default_{_PARSERS[language]}_parser")()
