"""Chooses the batch shapes of a corpus: as few as keep the padding within a bound.

Each shape costs a compilation, and each second of padding costs its share of every epoch. A row's
size is its duration or, if that is more, the time that a fast speaker needs for its text. Dynamic
programming finds the cuts between sizes that pad least, for one bucket, for two, and so on. A
bucket is as long and as wide as its rows need, so an outlier gets a shape of its own.

A *row* is one example of a batch, and a `Bucket` is a batch shape: seconds, labels and batch size
(`rows`). A *bin* is a narrow range of row sizes in a histogram; a bucket covers consecutive bins.
*Filler* rows are repeats that complete a batch.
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

    `batching.batches` describes the arguments. If no number of buckets reaches `max_padding`, as
    in a corpus of a few batches, the result is the fewest that come near the least padding.
    """
    bins = _sort_into_bins(lengths, speed)
    # Buckets up to this duration have the full batch size.
    usual_seconds = _USUAL_DURATIONS * _duration_weighted_quantile(lengths.seconds, lengths, 0.5)

    def make_bucket(last_bin: int, is_first: bool) -> Bucket:
        seconds = float(bins.seconds[last_bin])
        if batch_seconds is not None:
            max_rows = batch_seconds / seconds
        elif is_first:  # The shortest recordings always come in batches of the size asked for.
            max_rows = batch_size
        else:  # A transducer's lattice grows with the product of frames and labels.
            # A row's size is in seconds, and stands for its number of labels.
            usual_area, area = usual_seconds**2, seconds * bins.sizes[last_bin]
            max_rows = batch_size * usual_area / area
        return Bucket(seconds, int(bins.labels[last_bin]), _halve_rows(batch_size, max_rows))

    tried = []
    for last_bins in _partition_bins(bins, num_buckets):
        buckets = tuple(make_bucket(last, last == last_bins[0]) for last in last_bins)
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
    """Simulates epochs with speed perturbation, and builds a histogram of their row sizes."""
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
    least_speeds = np.tile(lengths.seconds / longest, (num_epochs, 1))
    seconds = lengths.seconds / draw_speeds(random, speed, least_speeds)  # [epochs, rows]
    sizes = np.maximum(seconds, lengths.labels / max(fast_rate, 1e-9))

    # Bins are evenly spaced on a log scale; empty ones are dropped, and the rest renumbered.
    log_bins = np.ceil(np.log(_round_up(sizes)) / np.log(_BIN_RATIO)).astype(np.intp)
    log_bins -= log_bins.min()
    is_used = np.bincount(log_bins.ravel()) > 0
    bin_indices, num_bins = (np.cumsum(is_used) - 1)[log_bins], int(is_used.sum())

    def running_max(values: np.ndarray) -> np.ndarray:
        maxima = np.zeros(num_bins, values.dtype)
        np.maximum.at(
            maxima, bin_indices.ravel(), np.broadcast_to(values, bin_indices.shape).ravel()
        )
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


def _round_up(seconds: np.ndarray) -> np.ndarray:
    """Rounds up to tenths of a second; unlike `ceil`, never past a bound by float error."""
    nearest = np.round(seconds * _BOUNDS_PER_SECOND)
    return (nearest + (nearest / _BOUNDS_PER_SECOND < seconds)) / _BOUNDS_PER_SECOND


def _partition_bins(bins: _Bins, num_buckets: int) -> Iterator[list[int]]:
    """Yields each bucket's last bin, for the least padded size with 1, 2, ... buckets."""
    num_bins = len(bins.sizes)
    rows_up_to = np.cumsum(bins.counts.sum(axis=0))
    # costs[i, j] is the padded size of a bucket that begins after bin i, and ends with bin j.
    costs = (rows_up_to[None, :] - rows_up_to[:, None]) * bins.sizes
    costs[np.tril_indices(num_bins)] = np.inf  # a bucket needs at least one bin

    # For each bin, the best buckets that end with it, and their cost.
    best_partitions, least_costs = [[last] for last in range(num_bins)], rows_up_to * bins.sizes
    for _ in range(min(num_buckets, num_bins)):
        yield best_partitions[-1]
        # Add one bucket: for each last bin, choose the best end of the buckets before it.
        totals = least_costs[:, None] + costs
        best_partitions = [
            [*best_partitions[before], last] for last, before in enumerate(totals.argmin(axis=0))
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
    """
    first_bins = [0, *(last + 1 for last in last_bins[:-1])]
    rows_by_epoch = np.add.reduceat(bins.counts, first_bins, axis=1)  # [epochs, buckets]
    num_batches = [count_batches(counts, buckets, every_shape=True) for counts in rows_by_epoch]
    # The rows of each bucket over all epochs, filler included; each is padded to its bucket's size.
    rows = np.sum(num_batches, axis=0) * [bucket.rows for bucket in buckets]
    audio_ratio = rows @ bins.seconds[last_bins] / bins.speech
    size_ratio = rows @ bins.sizes[last_bins] / bins.total_size
    return float(max(audio_ratio, size_ratio)) - 1
