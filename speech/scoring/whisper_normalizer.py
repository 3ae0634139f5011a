"""Whisper's rules for comparing texts: case, punctuation, and in English numbers and spellings."""

import functools
import warnings
from collections.abc import Callable

from ...core.guards import extras
from ..text import remove_marks


def normalize(text: str, language: str) -> str:
    """The words of a text by which errors are counted; `language` is a code such as ``en``."""
    return " ".join(_load(language.lower()[:2] == "en")(remove_marks(text)).split())


@functools.cache
def _load(is_english: bool) -> Callable[[str], str]:
    # It warns of an escape in one of its docstrings.
    with warnings.catch_warnings(action="ignore"), extras.needed("speech"):
        from whisper_normalizer.basic import BasicTextNormalizer
        from whisper_normalizer.english import EnglishTextNormalizer
    return EnglishTextNormalizer() if is_english else BasicTextNormalizer()
