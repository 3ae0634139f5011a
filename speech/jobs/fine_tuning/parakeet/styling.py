"""Capitals and punctuation for texts that lack them, taken from the model's own transcripts.

A transducer that is trained on plain texts soon stops writing either. So each word of such a text
is written as the model wrote the word that is aligned with it. The words stay those of the text.
"""

import re
from collections.abc import Sequence

from ....scoring.word_error import align

_WRITTEN = re.compile(r"(?P<before>[^\w\s]*)(?P<word>\w(?:\S*\w)?)(?P<after>[^\w\s]*)")
_PUNCTUATION = re.compile(r"[.,?!;:](\s|$)")
_STYLED_SHARE = 0.1  # of a plain list's texts, which may have an abbreviation or a name


def are_plain(texts: Sequence[str]) -> bool:
    """Tells whether nearly all texts lack punctuation, and nearly all are in one case."""
    punctuated = sum(_PUNCTUATION.search(text) is not None for text in texts)
    mixed = sum(text not in (text.lower(), text.upper()) for text in texts)
    return max(punctuated, mixed) < _STYLED_SHARE * len(texts)


def restyle(text: str, transcript: str) -> str:
    """Returns a plain text with the capitals and punctuation of a transcript of the same recording.

    Example:
        >>> from gossamer.speech.jobs.fine_tuning.parakeet.styling import restyle
        >>> restyle("CALL ANN NOT ME", "Call and, not me.")
        'Call ann, not me.'
    """
    heard = [*_WRITTEN.finditer(transcript)]
    columns = align(text.lower(), " ".join(match["word"].lower() for match in heard))
    # Pair each word of the text with the model's word in its column, if there is one.
    remaining = iter(heard)
    pairs = [(spoken, next(remaining) if aligned else None) for spoken, aligned in columns]
    pairs = [(spoken, match) for spoken, match in pairs if spoken]
    if not pairs or not heard:
        return text.lower()

    # Where the model missed or added words at an end, its sentence begins and ends with the text.
    words = []
    for place, (spoken, match) in enumerate(pairs):
        is_first, is_last = place == 0, place == len(pairs) - 1
        word, before, after = spoken, "", ""
        if match and (is_first or match is not heard[0]):
            word, before = _in_case_of(spoken, match["word"]), match["before"]
        if match and match is not heard[-1]:
            after = match["after"]
        if is_first and heard[0]["word"][0].isupper():
            word = word[0].upper() + word[1:]
        if is_last:
            after = heard[-1]["after"]
        words.append(before + word + ("" if _PUNCTUATION.search(word) else after))
    return " ".join(words)


def _in_case_of(spoken: str, heard: str) -> str:
    if spoken == heard.lower():
        return heard
    return spoken.capitalize() if heard[0].isupper() else spoken
