"""References with numerals and symbols, for models that may write them as words.

"20" may have been read as "twenty" or as "two zero". As with sclite's alternatives, the reading
that is closest to the hypothesis counts, so a reference scores alike in numerals and in words.
"""

import functools

from ...core.guards import extras
from .. import _written
from ..text import has_numerals, normalize_words

with extras.needed("speech"):
    import kaldialign


class Reference(str):
    """A text as it is written, which knows the language of its numerals."""

    language: str

    def __new__(cls, text: str, language: str = "en") -> "Reference":
        """Takes the text and the code of its language."""
        reference = super().__new__(cls, text)
        reference.language = language
        return reference


def spell_as_heard(written: str, hypothesis: str) -> str:
    """Normalizes a reference, and spells its numbers in the way that gives fewest errors.

    Args:
        written: the reference, with capitals, punctuation and numerals. It is English, unless it is
            a `Reference` in another language.
        hypothesis: a normalized transcript. Where it does not decide, the likeliest reading counts.
            If it has numerals itself, those of the reference may also stay as they are written.
    """
    language = written.language if isinstance(written, Reference) else "en"
    units = _written.split(written, language)
    chosen, heard = [readings[0] for _, readings in units], hypothesis.split()
    writes_numerals = has_numerals(hypothesis)

    def count_errors(reference: str) -> int:
        return int(kaldialign.edit_distance(reference.split(), heard)["total"])

    def count_errors_with(position: int, reading: str) -> int:
        return count_errors(" ".join([*chosen[:position], reading, *chosen[position + 1 :]]))

    for position, (label, readings) in enumerate(units):
        if writes_numerals and has_numerals(label):
            readings = [*readings, normalize_words(label, language)]
        if len(readings) > 1:
            chosen[position] = min(readings, key=functools.partial(count_errors_with, position))
    spelled = " ".join(chosen)
    if not writes_numerals:
        return spelled
    # The target keeps whole what `split` takes apart, as "401k" and "24/7".
    return min(_written.make_target(written, language), spelled, key=count_errors)
