"""Word and character error rates, their confidence interval, and alignments to show.

    rate = (substitutions + deletions + insertions) / words in the references

over the cheapest alignment of every hypothesis with its reference, counted over the whole corpus.
The interval is a bootstrap: utterances are drawn with replacement, since words within one are not
independent, and the rate is taken of each draw.

References:
    Bisani, Ney, Bootstrap estimates for confidence intervals in ASR performance evaluation, ICASSP
    2004.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...core.guards import extras

with extras.needed("speech"):
    import kaldialign

Column = tuple[str | None, str | None]
_GAP = ""  # no word is empty


class WordErrorRate(NamedTuple):
    """Errors of a recognizer on a corpus."""

    rate: float  # errors per word of the references; above 1 where insertions abound
    low: float  # ends of the bootstrap interval
    high: float
    substitutions: int
    deletions: int
    insertions: int
    words: int  # in the references
    character_error_rate: float  # spaces between words count as characters


def word_error_rate(
    references: Sequence[str],
    hypotheses: Sequence[str],
    *,
    confidence: float = 0.95,
    num_samples: int = 10_000,
    seed: int = 0,
) -> WordErrorRate:
    """Word and character error rates of hypotheses, with a bootstrap confidence interval.

    Args:
        references: one text per utterance; words are separated by white space.
        hypotheses: in the same order.
        confidence: probability mass of the interval, split evenly over its two sides.
        num_samples: bootstrap draws.
        seed: seed of the draws.

    Returns:
        The rates.  Where the references hold no word at all, a rate is 0 without errors and
        infinite with insertions.

    Raises:
        TypeError: if a string is passed instead of a sequence of strings.
        ValueError: if there is no utterance, the numbers of texts differ, or an option is out of
            range.

    Example:
        >>> from gossamer.speech import word_error_rate
        >>> errors = word_error_rate(["thank you", "goodbye"], ["thank", "good bye"])
        >>> errors.rate, errors.deletions, errors.words
        (1.0, 1, 3)
    """
    if isinstance(references, str) or isinstance(hypotheses, str):
        raise TypeError("`references` and `hypotheses` must be sequences of texts, got one text.")
    if not len(references) == len(hypotheses) > 0:
        raise ValueError(
            "`references` and `hypotheses` must have the same positive length, got "
            f"{len(references)} and {len(hypotheses)}."
        )
    if not 0 < confidence < 1:
        raise ValueError(f"`confidence` must lie between 0 and 1, got {confidence}.")
    if num_samples < 1:
        raise ValueError(f"`num_samples` must be positive, got {num_samples}.")

    counts = _count_all(references, hypotheses)
    substitutions, deletions, insertions, words, character_errors, characters = counts.sum(axis=0)
    errors, reference_lengths = _word_errors(counts)  # of each utterance
    low, high = _bootstrap(errors, reference_lengths, confidence, num_samples, seed)
    return WordErrorRate(
        rate=_ratio(errors.sum(), words),
        low=low,
        high=high,
        substitutions=int(substitutions),
        deletions=int(deletions),
        insertions=int(insertions),
        words=int(words),
        character_error_rate=_ratio(character_errors, characters),
    )


class Difference(NamedTuple):
    """The word error rate of one recognizer minus another's, on the same utterances."""

    change: float
    low: float  # ends of the interval of a paired bootstrap
    high: float


def paired_difference(
    references: Sequence[str], first: Sequence[str], second: Sequence[str]
) -> Difference:
    """The word error rate of the second hypotheses minus that of the first, with a 95% interval.

    Utterances are resampled in pairs, so the spread between them does not widen the interval.

    Example:
        >>> from gossamer.speech.scoring import paired_difference
        >>> paired_difference(["a b", "c d"], ["a x", "c x"], ["a b", "c d"])
        Difference(change=-0.5, low=-0.5, high=-0.5)
    """
    first_errors, words = _word_errors(_count_all(references, first))
    second_errors, _ = _word_errors(_count_all(references, second))
    extra_errors = second_errors - first_errors
    change = _ratio(extra_errors.sum(), words.sum())
    low, high = _bootstrap(extra_errors, words, confidence=0.95, num_samples=10_000, seed=0)
    return Difference(change, low, high)


def align(reference: str, hypothesis: str) -> list[Column]:
    """Aligns the words of a hypothesis with those of its reference.

    Returns:
        Pairs of a reference and a hypothesis word in order: equal words are right, different ones a
        substitution, ``(word, None)`` is a deletion and ``(None, word)`` an insertion.

    Example:
        >>> from gossamer.speech.scoring.word_error import align
        >>> align("thank you very much", "thank her very")
        [('thank', 'thank'), ('you', 'her'), ('very', 'very'), ('much', None)]
    """
    pairs = kaldialign.align(reference.split(), hypothesis.split(), _GAP)
    return [
        (reference_word or None, hypothesis_word or None)
        for reference_word, hypothesis_word in pairs
    ]


def _count_all(references: Sequence[str], hypotheses: Sequence[str]) -> np.ndarray:
    """Returns the six counts of `_count` for each utterance, ``[utterances, 6]``."""
    return np.array([_count(*pair) for pair in zip(references, hypotheses, strict=True)])


def _word_errors(counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns each utterance's word errors and reference words, from its row of `_count_all`."""
    substitutions, deletions, insertions, words = counts[:, :4].T
    return substitutions + deletions + insertions, words


def _count(reference: str, hypothesis: str) -> tuple[int, int, int, int, int, int]:
    """Counts substitutions, deletions, insertions, words, character errors and characters.

    Words and characters are those of the reference; a run of white space is one character.
    """
    # Pairs of a reference word and a hypothesis word, with None where one has no partner.
    word_pairs = align(reference, hypothesis)
    deletions = sum(in_hypothesis is None for _, in_hypothesis in word_pairs)
    insertions = sum(in_reference is None for in_reference, _ in word_pairs)
    errors = sum(in_reference != in_hypothesis for in_reference, in_hypothesis in word_pairs)
    substitutions = errors - deletions - insertions
    words = len(word_pairs) - insertions

    reference, hypothesis = " ".join(reference.split()), " ".join(hypothesis.split())
    character_errors = int(kaldialign.edit_distance(reference, hypothesis)["total"])
    return substitutions, deletions, insertions, words, character_errors, len(reference)


def _bootstrap(
    errors: np.ndarray, words: np.ndarray, confidence: float, num_samples: int, seed: int
) -> tuple[float, float]:
    """The confidence interval of ``sum(errors) / sum(words)``, both given per utterance."""
    if words.sum() == 0:
        rate = _ratio(errors.sum(), 0)
        return rate, rate
    rng = np.random.default_rng(seed)
    draws = (rng.integers(len(words), size=len(words)) for _ in range(num_samples))
    sums = np.array([(errors[draw].sum(), words[draw].sum()) for draw in draws])
    sums = sums[sums[:, 1] > 0]  # a draw of empty references alone has no rate
    tail = (1 - confidence) / 2
    low, high = np.quantile(sums[:, 0] / sums[:, 1], [tail, 1 - tail])
    return float(low), float(high)


def _ratio(errors: int, length: int) -> float:
    """Errors per word or character; without any, infinite if there are errors, else 0."""
    if length == 0:
        return float("inf") if errors else 0.0
    return float(errors / length)
