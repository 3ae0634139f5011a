"""Chooses the batch shapes of a corpus: as few as keep the padding within a bound.

Each shape costs a compilation, and each second of padding costs its share of every epoch. A row's
size is its duration or, if that is more, the time that a fast speaker needs for its text. Dynamic
programming finds the cuts between sizes that pad least, for one bucket, for two, and so on. A
bucket is as long and as wide as its rows need, so an outlier gets a shape of its own.

A *bin* is a narrow range of row sizes in a histogram; a bucket covers consecutive bins. *Filler*
rows are repeats that complete a batch.
"""

import dataclasses
import math
from collections.abc import Iterator

import numpy as np

from .batch_plan import Bucket, Lengths, count_batches, draw_speeds

MOST_BUCKETS = 24  # unless more are asked for; a padding of 0.15 takes 8 to 16
_BOUNDS_PER_SECOND = 10  # Buckets end at tenths of a second.
_BIN_RATIO = 1.02  # of neighboring sizes between which a bucket may end
_FITTING_TEXTS = 0.98  # share of the audio whose texts leave their rows' sizes as they are
_FASTEST_TEXT = 3.0  # times the median labels per second; in a small corpus, one text is over 2%
# A bucket has all rows up to this many times the median duration. That includes the longest
# recordings of AN4 and of the bundled prompts.
_USUAL_DURATIONS = 3.0
# For the mean padding of epochs with random speeds.
_SAMPLED_ROWS, _MAX_SAMPLED_EPOCHS = 100_000, 16
_MARGIN = 0.01  # of padding: what a run's epochs may differ from that mean, or not worth a shape


@dataclasses.dataclass(frozen=True)
class _Bins:
    """The rows of some sample epochs, by ascending size."""

    counts: np.ndarray  # [epochs, bins]
    sizes: np.ndarray  # [bins]: largest row size in this bin, in seconds
    seconds: np.ndarray  # [bins]: longest duration in this bin or an earlier one
    labels: np.ndarray  # [bins]: longest text in this bin or an earlier one
    speech: float  # seconds of audio in all these epochs
    total_size: float  # sum of the row sizes in all these epochs, in seconds


def fit_buckets(
    lengths: Lengths,
    *,
    batch_size: int,
    batch_seconds: float | None = None,
    max_padding: float,
    num_buckets: int = MOST_BUCKETS,
    speed: tuple[float, float] = (1.0, 1.0),
) -> tuple[Bucket, ...]:
    """Returns ascending batch shapes, of which the last holds any row.

    This tries the best single bucket, the best two, and so on, until the padding is small enough.
    If it never is, as in a corpus of a few batches, the result is the fewest buckets that come near
    the least padding.

    Args:
        lengths: the duration and the number of labels of each utterance.
        batch_size: rows of a batch; buckets of long rows get fewer.
        batch_seconds: most padded audio in a batch. With None, the transducer's lattice is bounded.
        max_padding: the padding to reach, in seconds per second of speech.
        num_buckets: most buckets to try.
        speed: range of the speed perturbation, which changes the durations.
    """
    bins = _sort_into_bins(lengths, speed)
    # Buckets up to this duration have the full batch size.
    median_seconds = _duration_weighted_quantile(lengths.seconds, lengths, 0.5)
    usual_seconds = _USUAL_DURATIONS * median_seconds

    def make_bucket(last_bin: int, is_first: bool) -> Bucket:
        seconds = float(bins.seconds[last_bin])
        if batch_seconds is not None:
            max_rows = batch_seconds / seconds
        elif is_first:  # The shortest recordings always come in batches of the size asked for.
            max_rows = batch_size
        else:
            # Use no more memory than a full batch of `usual_seconds`. A transducer's lattice has
            # frames times labels nodes; the row size, in seconds, stands for the labels.
            usual_lattice = usual_seconds**2
            lattice = seconds * bins.sizes[last_bin]
            max_rows = batch_size * usual_lattice / lattice
        return Bucket(seconds, int(bins.labels[last_bin]), _halve_rows(batch_size, max_rows))

    tried = []
    for last_bins in _partition_bins(bins, num_buckets):
        buckets = tuple(make_bucket(last, is_first=last == last_bins[0]) for last in last_bins)
        if len(set(buckets)) < len(buckets):  # two cuts gave the same shape
            continue
        padding = _measure_padding(bins, last_bins, buckets)
        if padding <= max_padding - _MARGIN:
            return buckets
        tried.append((padding, buckets))
    least_padding = min(padding for padding, _ in tried)
    return next(buckets for padding, buckets in tried if padding <= least_padding + _MARGIN)


def _duration_weighted_quantile(values: np.ndarray, lengths: Lengths, share: float) -> float:
    """Returns the `share` quantile of per-utterance `values`, weighted by duration."""
    return float(np.quantile(values, share, weights=lengths.seconds, method="inverted_cdf"))


def _sort_into_bins(lengths: Lengths, speed: tuple[float, float]) -> _Bins:
    """Simulates epochs with speed perturbation, and builds a histogram of their row sizes.

    For each bin, it also records the seconds and labels that a bucket needs if it ends there, and
    so must hold all rows of this bin and of the earlier ones.
    """
    label_rates = lengths.labels / lengths.seconds
    # A fast speaker's labels per second, which convert a text's length into a size in seconds.
    fast_rate = min(
        _duration_weighted_quantile(label_rates, lengths, _FITTING_TEXTS),
        _FASTEST_TEXT * _duration_weighted_quantile(label_rates, lengths, 0.5),
    )
    longest = _round_up(lengths.seconds.max())

    # The seed is fixed, so that runs of all seeds share their shapes and compiled steps.
    random = np.random.default_rng(0)
    num_epochs = min(_MAX_SAMPLED_EPOCHS, math.ceil(_SAMPLED_ROWS / len(label_rates)))
    # No utterance may be slowed beyond the longest.
    least_speeds = np.tile(lengths.seconds / longest, (num_epochs, 1))
    seconds = lengths.seconds / draw_speeds(random, speed, least_speeds)  # [epochs, rows]
    text_seconds = lengths.labels / max(fast_rate, 1e-9)
    sizes = np.maximum(seconds, text_seconds)
    bin_indices, num_bins = _assign_bins(sizes)

    def running_max(values: np.ndarray) -> np.ndarray:
        """For each bin, the largest of `values` among the rows in it or in an earlier bin."""
        row_values = np.broadcast_to(values, bin_indices.shape)
        maxima = np.zeros(num_bins, values.dtype)
        np.maximum.at(maxima, bin_indices.ravel(), row_values.ravel())
        return np.maximum.accumulate(maxima)

    bounds = _round_up(running_max(seconds))
    bounds[-1] = longest  # also where all speeds are above 1
    return _Bins(
        counts=np.stack([np.bincount(epoch, minlength=num_bins) for epoch in bin_indices]),
        sizes=np.maximum(running_max(sizes), bounds),
        seconds=bounds,
        labels=running_max(lengths.labels),
        speech=float(seconds.sum()),
        total_size=float(sizes.sum()),
    )


def _assign_bins(sizes: np.ndarray) -> tuple[np.ndarray, int]:
    """Returns the histogram bin of each row size, and the number of bins.

    Bins are evenly spaced on a log scale, and only those that hold a row are numbered: the sizes
    [1.0, 8.0, 1.0, 2.0] are in the bins [0, 2, 0, 1].
    """
    log_bins = np.ceil(np.log(_round_up(sizes)) / np.log(_BIN_RATIO)).astype(np.intp)
    log_bins -= log_bins.min()
    is_used = np.bincount(log_bins.ravel()) > 0
    index_among_used = np.cumsum(is_used) - 1
    return index_among_used[log_bins], int(is_used.sum())


def _round_up(seconds: np.ndarray) -> np.ndarray:
    """Returns the least multiple of a tenth of a second that is at least `seconds`.

    Unlike `ceil`, this compares the result itself, so the product's rounding error cannot move it.
    """
    tenths = np.round(seconds * _BOUNDS_PER_SECOND)
    was_rounded_down = tenths / _BOUNDS_PER_SECOND < seconds
    return np.where(was_rounded_down, tenths + 1, tenths) / _BOUNDS_PER_SECOND


def _partition_bins(bins: _Bins, num_buckets: int) -> Iterator[list[int]]:
    """Yields the partition of the bins that pads least, for 1, 2, ... up to `num_buckets` buckets.

    A partition lists the last bin of each bucket: [2, 4] means the bins 0 to 2, and 3 to 4. A
    bucket costs its number of rows times the size of its last bin, to which all are padded.
    """
    num_bins = len(bins.sizes)
    rows_up_to = np.cumsum(bins.counts.sum(axis=0))
    # costs[i, j] is the padded size of a bucket that begins after bin i, and ends with bin j.
    costs = (rows_up_to[None, :] - rows_up_to[:, None]) * bins.sizes
    costs[np.tril_indices(num_bins)] = np.inf  # a bucket needs at least one bin

    # For each bin, the best buckets that end with it, and their cost.
    best_partitions = [[last] for last in range(num_bins)]
    least_costs = rows_up_to * bins.sizes
    for _ in range(min(num_buckets, num_bins)):
        yield best_partitions[-1]
        # Add one bucket: for each last bin, choose the best end of the buckets before it.
        totals = least_costs[:, None] + costs  # [previous last bin, new last bin]
        best_previous = totals.argmin(axis=0)
        best_partitions = [
            [*best_partitions[previous], last] for last, previous in enumerate(best_previous)
        ]
        least_costs = totals.min(axis=0)


def _halve_rows(batch_size: int, most_rows: float) -> int:
    """Halves the batch size until it is at most `most_rows`; 2, 4 or 8 devices still divide it."""
    rows = batch_size
    while rows > max(1, most_rows):
        rows //= 2
    return rows


def _measure_padding(bins: _Bins, last_bins: list[int], buckets: tuple[Bucket, ...]) -> float:
    """Returns the padding overhead: padded total / unpadded total - 1, filler rows included.

    It is measured both in seconds of audio and in row sizes; the larger of the two counts.
    `bins` is the histogram of some sample epochs, and `last_bins` has the last bin of each bucket.
    """
    first_bins = [0, *(last + 1 for last in last_bins[:-1])]
    rows_by_epoch = np.add.reduceat(bins.counts, first_bins, axis=1)  # [epochs, buckets]
    num_batches = [count_batches(counts, buckets, every_shape=True) for counts in rows_by_epoch]
    # The rows of each bucket over all epochs, filler included; each is padded to its bucket's size.
    rows = np.sum(num_batches, axis=0) * [bucket.rows for bucket in buckets]
    padded_seconds = rows @ bins.seconds[last_bins]
    padded_size = rows @ bins.sizes[last_bins]
    audio_ratio = padded_seconds / bins.speech
    size_ratio = padded_size / bins.total_size
    return float(max(audio_ratio, size_ratio)) - 1
