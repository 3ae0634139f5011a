"""Intervals over training runs that are tested on overlapping halves of the same speakers.

A measured difference has three sources of noise: the training run, the test speakers, and their
interaction. Student's interval over splits misses the second, which more splits do not reduce. So
we add the covariance of results that share a speaker, as in two-way clustering:

    variance = clustered by split + max(0, clustered by speaker - unclustered)

with Satterthwaite's degrees of freedom. The interval holds for new seeds and new test speakers.
As in the papers, the corpus that the training speakers come from is taken as given.
"""

import math

import numpy as np
import scipy.stats
from numpy.typing import ArrayLike

from .. import claims
from ..claims import Estimate


def over_splits(amounts: ArrayLike, totals: ArrayLike, *, comparisons: int = 1) -> Estimate:
    """Estimates ``100 * amounts.sum() / totals.sum()``, with an interval.

    Args:
        amounts: ``[splits, speakers]``, such as one model's word errors minus another's.
        totals: ``[splits, speakers]``: words for a result in points of WER, or the baseline's
            errors for a relative one. Both arrays are 0 where a split does not test a speaker.
        comparisons: number of intervals that must hold together (Bonferroni's correction).
    """
    ratio, residuals = _linearize(amounts, totals)
    num_splits, num_speakers = residuals.shape
    if num_splits < 2:  # One run tells nothing of the scatter.
        return Estimate(ratio, -math.inf, math.inf, math.inf)

    by_split = np.square(residuals.sum(1)).sum() * num_splits / (num_splits - 1)
    by_speaker = np.square(residuals.sum(0)).sum()
    shared = max(by_speaker - np.square(residuals).sum(), 0.0) * num_speakers / (num_speakers - 1)
    # The speakers' variance enters `shared` with the weight R - 2 and `by_split` with 1, for R
    # splits into halves. Its true weight is R.
    shared *= (num_splits - 1) / max(num_splits - 2, 1)
    if by_split + shared == 0:
        return Estimate(ratio, ratio, ratio, 0.0, comparisons)

    error, freedom = _combine(by_split, num_splits, shared, num_speakers)
    tail = (1 - claims.CONFIDENCE) / (2 * comparisons)
    bound, shift = scipy.stats.t.ppf([1 - tail, claims.POWER], freedom).tolist()
    low, high = ratio - bound * error, ratio + bound * error
    return Estimate(ratio, low, high, (bound + shift) * error, comparisons)


def predict_power(
    amounts: ArrayLike,
    totals: ArrayLike,
    *,
    effect: float,
    num_splits: int,
    num_speakers: int,
    comparisons: int = 1,
) -> float:
    """Predicts from a pilot how likely the interval of `over_splits` is to clear a bar.

    Args:
        amounts: ``[runs, speakers]``, of at least two runs that all scored the validation speakers.
            With a leading axis of similar comparisons, their scatter is pooled.
        totals: ``[runs, speakers]``, as for `over_splits`.
        effect: distance of the true value from the bar, in the estimate's unit.
        num_splits: of the planned experiment.
        num_speakers: of the planned experiment; each split tests half of them.
        comparisons: number of intervals that must hold together.
    """
    tables = np.reshape(amounts, (-1, *np.shape(totals)))
    variances = np.mean([_analyze_variance(table, totals) for table in tables], axis=0)
    of_run, of_speaker, of_cell = np.maximum(variances, 0.0)

    by_split = (of_run + of_cell / (num_speakers / 2)) / num_splits
    shared = of_speaker / num_speakers
    if by_split + shared == 0:
        return 1.0
    error, freedom = _combine(by_split, num_splits, shared, num_speakers)
    bound = scipy.stats.t.ppf(1 - (1 - claims.CONFIDENCE) / (2 * comparisons), freedom)
    return float(scipy.stats.nct.sf(bound, freedom, effect / error))


def _analyze_variance(amounts: ArrayLike, totals: ArrayLike) -> tuple[float, float, float]:
    """Estimates the variances of runs, of speakers and of their interaction, from a full table."""
    _, residuals = _linearize(amounts, totals)
    num_runs, num_speakers = residuals.shape
    cells = residuals * residuals.size  # Their mean is the estimate's error.
    run_means, speaker_means = cells.mean(1), cells.mean(0)
    interactions = cells - run_means[:, None] - speaker_means[None, :]
    of_cell = np.square(interactions).sum() / ((num_runs - 1) * (num_speakers - 1))
    of_run = run_means.var(ddof=1) - of_cell / num_speakers
    return of_run, speaker_means.var(ddof=1) - of_cell / num_runs, of_cell


def _linearize(amounts: ArrayLike, totals: ArrayLike) -> tuple[float, np.ndarray]:
    """Returns the ratio in percent, and each cell's share of its error (the delta method)."""
    amounts, totals = np.asarray(amounts, float), np.asarray(totals, float)
    total = totals.sum() or 1.0  # A baseline may have no errors.
    ratio = amounts.sum() / total
    return float(100 * ratio), 100 * (amounts - ratio * totals) / total


def _combine(
    by_split: float, num_splits: int, shared: float, num_speakers: int
) -> tuple[float, float]:
    """Returns the standard error of two variances together, and its degrees of freedom."""
    variance = by_split + shared
    uncertainty = by_split**2 / (num_splits - 1) + shared**2 / (num_speakers - 1)
    return math.sqrt(variance), variance**2 / uncertainty
