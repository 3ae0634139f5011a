"""References in which English numbers are written as numerals, for models that write words.

"20" may have been read as "twenty" or as "two zero". As with sclite's alternatives, the reading
that is closest to the hypothesis counts, so a reference scores alike in numerals and in words.
"""

from ...core.guards import extras
from .. import _written
from ..text import normalize

with extras.needed("speech"):
    import kaldialign


def spell_as_heard(written: str, hypothesis: str) -> str:
    """Normalizes an English reference, and spells its numbers in the way that gives fewest errors.

    Args:
        written: the reference, with capitals, punctuation and numerals.
        hypothesis: a normalized transcript. Where it does not decide, the likeliest reading counts.
    """
    units = _written.split(written, "en")
    chosen, heard = [readings[0] for _, readings in units], hypothesis.split()

    def count_errors(position: int, reading: str) -> int:
        reference = " ".join([*chosen[:position], reading, *chosen[position + 1 :]])
        return int(kaldialign.edit_distance(reference.split(), heard)["total"])

    for position, (label, readings) in enumerate(units):
        # Training spells every digit, so a model may have learned that for prices too.
        candidates = list(dict.fromkeys([*readings, normalize(label)]))
        if len(candidates) > 1:
            errors = [count_errors(position, reading) for reading in candidates]
            chosen[position] = candidates[errors.index(min(errors))]
    return " ".join(chosen)
