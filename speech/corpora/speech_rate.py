"""The most text that a recording can hold, in any language.

Ordinary speech has 10 to 20 letters a second. The bound here is three times the upper end, or about
800 English words a minute, so a text beyond it shows that the row is wrong.
"""

import unicodedata

_MAX_LETTERS_PER_SECOND = 60
_CLIPPED_SECONDS = 0.25  # by which a segment's bounds may cut into its first and last words
_LETTERS_PER_WIDE = 2  # a character of Chinese, Japanese or Korean is a syllable, or a mora


def describe_excess(text: str, seconds: float) -> str | None:
    """Returns an error message if `text` is too long to be spoken in `seconds`, else None."""
    max_letters = _MAX_LETTERS_PER_SECOND * (seconds + _CLIPPED_SECONDS)
    # Nearly all texts are so short that they need no closer look.
    if len(text) * (1 if text.isascii() else _LETTERS_PER_WIDE) <= max_letters:
        return None
    # Unicode's letters, combining marks and numbers count; a wide ("W") character counts twice.
    letters = [x for x in text if unicodedata.category(x)[0] in "LMN"]
    weights = (_LETTERS_PER_WIDE if unicodedata.east_asian_width(x) == "W" else 1 for x in letters)
    if sum(weights) <= max_letters:
        return None
    return f"nobody speaks the {len(letters)} letters of its text in {seconds:.2f} s"
