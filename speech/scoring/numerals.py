"""References in which numbers are written as numerals, for models that write words.

"20" may have been read as "twenty" or as "two zero". As with sclite's alternatives, the reading
that is closest to the hypothesis counts, so a reference scores alike in numerals and in words.
"""

from ...core.guards import extras
from .. import _written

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
    """
    language = written.language if isinstance(written, Reference) else "en"
    units = _written.split(written, language)
    chosen, heard = [readings[0] for _, readings in units], hypothesis.split()

    def count_errors(position: int, reading: str) -> int:
        reference = " ".join([*chosen[:position], reading, *chosen[position + 1 :]])
        return int(kaldialign.edit_distance(reference.split(), heard)["total"])

    for position, (label, readings) in enumerate(units):
        # Outside English, a model may have digits among its letters.
        keeps_digits = language != "en" and label.isdigit()
        candidates = list(dict.fromkeys([*readings, label])) if keeps_digits else readings
        if len(candidates) > 1:
            errors = [count_errors(position, reading) for reading in candidates]
            chosen[position] = candidates[errors.index(min(errors))]
    return " ".join(chosen)
