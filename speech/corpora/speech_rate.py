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
    # A cheap upper bound on the count below settles nearly all texts.
    upper_bound = len(text) if text.isascii() else _LETTERS_PER_WIDE * len(text)
    if upper_bound <= max_letters:
        return None
    # Only Unicode's letters (L), combining marks (M) and numbers (N) are spoken.
    letters = [character for character in text if unicodedata.category(character)[0] in "LMN"]
    weighted_count = 0
    for letter in letters:
        is_wide = unicodedata.east_asian_width(letter) == "W"  # a whole syllable, as in Chinese
        weighted_count += _LETTERS_PER_WIDE if is_wide else 1
    if weighted_count <= max_letters:
        return None
    return f"nobody speaks the {len(letters)} letters of its text in {seconds:.2f} s"
