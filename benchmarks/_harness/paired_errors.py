"""Differences of word error rates on the same utterances, with intervals by a paired bootstrap."""

from collections.abc import Iterable, Sequence

import kaldialign
import numpy as np

from ...speech.jobs.evaluation import Evaluation

RESAMPLES = 10_000


def wrong_words(references: Sequence[str], texts: Sequence[str]) -> np.ndarray:
    """Counts the word errors of each text against its reference."""
    pairs = zip(references, texts, strict=True)
    return np.array([kaldialign.edit_distance(a.split(), b.split())["total"] for a, b in pairs])


def difference(change: np.ndarray, lengths: np.ndarray) -> str:
    """Formats the difference of two word error rates in points, with its 95% interval.

    Args:
        change: ``[utterances]``, wrong words more than in the other run.
        lengths: ``[utterances]``, words of the references.
    """
    # Both runs are resampled by the same draws, so the spread between utterances cancels.
    draws = np.random.default_rng(0).integers(len(lengths), size=(RESAMPLES, len(lengths)))
    resampled = change[draws].sum(1) / lengths[draws].sum(1)  # [RESAMPLES]
    low, high = 100 * np.percentile(resampled, [2.5, 97.5])
    points = 100 * (change.sum() / lengths.sum())
    return f"{points:+.1f} ({low:+.1f} to {high:+.1f})"


def print_differences(references: Sequence[str], results: Iterable[tuple[str, Evaluation]]) -> None:
    """Prints a line for each title and result as it comes, with its difference from the first."""
    lengths = np.array([len(text.split()) for text in references])
    wrong = []
    for title, result in results:
        errors, heard = result.errors, result.transcripts
        wrong.append(wrong_words(references, [transcript.text for transcript in heard]))
        print(
            f"{title}: {errors.rate:.1%} ({errors.low:.1%} to {errors.high:.1%}) of {errors.words} "
            f"words wrong, {difference(wrong[-1] - wrong[0], lengths)}",
            flush=True,
        )
