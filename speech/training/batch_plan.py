"""Batch composition as a pure function of the seed and the batch index.

Every epoch draws for each utterance a speed, joins some with others, sorts these items into
buckets of similar length, and cuts each bucket into batches of fixed size, whose order is
shuffled. Every item comes in every epoch: a bucket's last batch is completed with items of the next
shorter bucket. So only one batch of an epoch is left incomplete, and that repeats other items as
filler. They are ordinary examples, and a loss needs no weights for them.

All random numbers of epoch ``e`` come from ``numpy.random.default_rng((seed, e))``. Seeking to a
batch plans all earlier epochs without loading audio: under a microsecond for each row and epoch.

An *item* is a planned row: one utterance, or several joined by silences. *Speed* resamples the
audio, and *tempo* keeps its pitch. With `replicas`, an epoch makes one *pass* over the utterances
for each fixed speed or tempo; these are copies of the data, not of a model.
"""

import bisect
import dataclasses
import math
import sys
import threading
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ..features.resampling import SPEEDS_PER_UNIT

JOINED = (2, 3)  # utterances in a joined item
GAP_SECONDS = (0.1, 0.3)  # silence between them


class Item(NamedTuple):
    """One row of a batch."""

    indices: tuple[int, ...]  # of the utterances, joined in this order
    gaps: tuple[float, ...]  # s of silence after each but the last
    speed: float  # over 1: faster and higher
    tempo: float = 1.0  # over 1: faster


class PlannedBatch(NamedTuple):
    """The rows of a batch, and the shape they share."""

    bucket: int
    items: tuple[Item, ...]


class Bucket(NamedTuple):
    """A batch shape."""

    seconds: float  # longest row
    labels: int  # longest text
    rows: int


@dataclasses.dataclass(frozen=True)
class Lengths:
    """Durations and label counts of the utterances."""

    seconds: np.ndarray  # [utterances] float64
    labels: np.ndarray  # [utterances] int64


_MAX_JOINED = JOINED[1]  # maximum number of utterances in one row
_CACHED_EPOCHS = 2  # cached plans; near an epoch's end, readers need it and the next one


class _Rows(NamedTuple):
    """Many `Item`s as arrays; an epoch may have millions."""

    # [rows, _MAX_JOINED], filled up with -1; [rows, 1] if nothing is ever joined
    indices: np.ndarray
    gaps: np.ndarray  # one column fewer, filled up with 0
    speed: np.ndarray  # [rows]
    tempo: np.ndarray  # [rows]
    seconds: np.ndarray  # [rows], with gaps, speed and tempo
    bucket: np.ndarray  # [rows]: the first that holds the row, or else the number of buckets

    def take(self, chosen: Any) -> "_Rows":
        return _Rows(*(array[chosen] for array in self))

    def item(self, row: int) -> Item:
        """Returns one row as an `Item`, without the fill values of its arrays."""
        indices = tuple(index for index in self.indices[row].tolist() if index >= 0)
        gaps = tuple(self.gaps[row, : len(indices) - 1].tolist())
        return Item(indices, gaps, float(self.speed[row]), float(self.tempo[row]))


class _Epoch(NamedTuple):
    """The batches of an epoch."""

    rows: _Rows
    batches: list[tuple[int, np.ndarray]]  # each one's bucket, and the numbers of its rows


class BatchPlan(Sequence[PlannedBatch]):
    """All batches by random access; the length is ``sys.maxsize`` without a number of epochs.

    Args:
        lengths: of the utterances; each must fit the last bucket.
        buckets: ascending in seconds and in labels.
        seed: of all random choices.
        num_epochs: how often every utterance is used; ``None``: forever.
        shuffle: in the given order if false (without joining).
        speed: range of the speed, drawn uniformly in hundredths.
        tempo: range of the tempo, drawn uniformly.
        join_probability: that an utterance is joined with the next one or two, if they fit.
        replicas: in place of drawing speed and tempo, an epoch has every utterance as it is, and
            at each end of the two ranges (arXiv:2103.09935, section 5.1).
        shortest_first: each epoch goes from short rows to long ones (arXiv:2108.10803, 4.1).
        every_shape: each epoch has a batch of each bucket, even if no row needs it. Otherwise a
            rare combination of speeds could bring a new shape late in a run.
    """

    def __init__(
        self,
        lengths: Lengths,
        buckets: Sequence[Bucket],
        *,
        seed: int,
        num_epochs: int | None,
        shuffle: bool = True,
        speed: tuple[float, float] = (1.0, 1.0),
        tempo: tuple[float, float] = (1.0, 1.0),
        join_probability: float = 0.0,
        replicas: bool = False,
        shortest_first: bool = False,
        every_shape: bool = False,
    ):
        """Stores the options; with a number of epochs, plans them all to count the batches."""
        # Rows of fewer utterances are padded with the index -1, which reads these appended zeros.
        self._seconds = np.append(lengths.seconds, [0.0])
        self._labels = np.append(lengths.labels + 1, [0])  # with a space after each
        self._buckets = tuple(buckets)
        self._seed = seed
        self._num_epochs = num_epochs
        self._shuffle = shuffle
        self._speed = speed
        self._tempo = tempo
        self._join_probability = join_probability
        self._replicas = replicas
        self._shortest_first = shortest_first
        self._every_shape = every_shape
        self._first_batches = [0]  # for each epoch so far, the number of its first batch
        self._kept: dict[int, _Epoch] = {}
        self._lock = threading.Lock()  # a loader reads from several threads
        for _ in range(num_epochs or 0):
            self._extend()

    def __getstate__(self) -> dict[str, Any]:
        """For readers in other processes, which need not plan the earlier epochs again."""
        with self._lock:
            known = {"_first_batches": [*self._first_batches]}  # a copy, which no thread extends
        # A lock cannot be pickled, and cached plans are large and can be drawn again.
        return vars(self) | known | {"_kept": {}, "_lock": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _lock=threading.Lock())

    def __len__(self) -> int:
        """Number of batches."""
        return sys.maxsize if self._num_epochs is None else self._first_batches[-1]

    def __getitem__(self, index: Any) -> Any:
        """The batch of an index >= 0."""
        if not 0 <= index < len(self):
            raise IndexError(f"batch {index} of {len(self)}")
        with self._lock:
            # Epochs differ in their number of batches, so all up to this batch's must be planned.
            while self._first_batches[-1] <= index:
                self._extend()
            epoch = bisect.bisect_right(self._first_batches, index) - 1
            rows, batches = self._epoch(epoch)
        bucket, row_indices = batches[index - self._first_batches[epoch]]
        return PlannedBatch(bucket, tuple(map(rows.item, row_indices)))

    def _extend(self) -> None:
        """Plans the next epoch, and notes where the one after it starts."""
        epoch = self._epoch(len(self._first_batches) - 1)
        self._first_batches.append(self._first_batches[-1] + len(epoch.batches))

    def _epoch(self, number: int) -> _Epoch:
        """Returns an epoch's plan, from a cache of the most recently planned epochs."""
        if number not in self._kept:
            if len(self._kept) == _CACHED_EPOCHS:
                del self._kept[next(iter(self._kept))]
            self._kept[number] = self._plan_epoch(number)
        return self._kept[number]

    def _plan_epoch(self, epoch: int) -> _Epoch:
        """Draws the rows of an epoch, cuts them into batches, and orders those."""
        random = np.random.default_rng((self._seed, epoch))
        rows = _concatenate([self._draw_rows(random, *ranges) for ranges in self._list_passes()])
        if np.any(rows.bucket == len(self._buckets)):  # the mark of a row that fits no bucket
            raise ValueError("`lengths` must fit the last bucket; add a longer one.")
        num_rows = len(rows.speed)
        # Each pass is shuffled already; only several passes (`replicas`) need to be mixed.
        if self._replicas and self._shuffle:
            order = random.permutation(num_rows)
        else:
            order = np.arange(num_rows)
        batches = self._cut_batches(rows, order)
        if self._shuffle and not self._shortest_first:
            batches = [batches[i] for i in random.permutation(len(batches))]
            if epoch == 0:
                batches = _move_one_of_each_bucket_first(batches)
        return _Epoch(rows, batches)

    def _cut_batches(self, rows: _Rows, order: np.ndarray) -> list[tuple[int, np.ndarray]]:
        """Splits the rows into full batches; returns (bucket, row indices) by ascending bucket.

        The rows wait in one queue, those of the longest bucket first, and each bucket takes whole
        batches from its front. So a bucket with 6 rows and a batch size of 4 also takes 2 shorter
        rows, which fit it too. Only where the queue runs out are rows repeated.

        Args:
            rows: of an epoch; `rows.bucket` is the shortest bucket that each fits.
            order: the row indices in the order to keep within a bucket, unless sorted by length.
        """
        counts = np.bincount(rows.bucket, minlength=len(self._buckets))
        num_batches = count_batches(counts, self._buckets, every_shape=self._every_shape)
        queue = np.argsort(-rows.seconds, kind="stable") if self._shortest_first else order
        longest_bucket_first = np.argsort(-rows.bucket[queue], kind="stable")
        queue = queue[longest_bucket_first]

        batches = []
        for bucket_index, bucket in reversed(list(enumerate(self._buckets))):
            capacity = num_batches[bucket_index] * bucket.rows
            chosen, queue = queue[:capacity], queue[capacity:]
            if not self._shuffle:
                chosen = np.sort(chosen)
            if len(chosen) < capacity:
                # Fill the last batch with repeats, preferably of rows that it does not contain.
                fitting = order[rows.bucket[order] <= bucket_index]
                in_last_batch = chosen[capacity - bucket.rows :]
                others = fitting[~np.isin(fitting, in_last_batch)]
                by_preference = np.concatenate([others, in_last_batch])
                filler = np.resize(by_preference, capacity - len(chosen))  # cycles if too few
                chosen = np.concatenate([chosen, filler])
            bucket_batches = chosen.reshape(-1, bucket.rows)
            if self._shortest_first:
                bucket_batches = bucket_batches[::-1, ::-1]  # the queue was longest first
            batches = [(bucket_index, batch) for batch in bucket_batches] + batches
        return batches

    def _list_passes(self) -> list[tuple[tuple[float, float], tuple[float, float]]]:
        """Lists the (speed range, tempo range) of each pass that an epoch makes over the data.

        Usually there is one pass, with random factors. With `replicas`, the speeds (0.9, 1.1) and
        no change of tempo give three passes, at the fixed speeds 1, 0.9 and 1.1.
        """
        if not self._replicas:
            return [(self._speed, self._tempo)]
        factors = [(speed, 1.0) for speed in self._speed] + [(1.0, tempo) for tempo in self._tempo]
        distinct = dict.fromkeys([(1.0, 1.0), *factors])
        return [((speed, speed), (tempo, tempo)) for speed, tempo in distinct]

    def _draw_rows(
        self,
        random: np.random.Generator,
        speed_range: tuple[float, float],
        tempo_range: tuple[float, float],
    ) -> _Rows:
        """Draws rows that have every utterance once, with a random speed and tempo.

        Some utterances are joined with the next ones, between short silences, as far as the longest
        bucket holds them.
        """
        num_utterances = len(self._seconds) - 1
        order = random.permutation(num_utterances) if self._shuffle else np.arange(num_utterances)
        # Below these speeds, an utterance would outlast the longest bucket.
        least_speeds = self._seconds[order] / self._buckets[-1].seconds
        speeds = draw_speeds(random, speed_range, least_speeds)
        gaps = random.uniform(*GAP_SECONDS, num_utterances)
        is_joined = random.random(num_utterances) < self._join_probability
        drawn_sizes = random.integers(JOINED[0], JOINED[1] + 1, num_utterances)
        num_joined = np.where(is_joined, drawn_sizes, 1)  # in a row that starts at this utterance
        tempos = np.ones(num_utterances)
        if tempo_range != (1.0, 1.0):  # else draw nothing, to keep later draws unchanged
            tempos = random.uniform(*tempo_range, num_utterances)
        # Speed and tempo together must not slow an utterance beyond the longest bucket.
        tempos = np.maximum(tempos, least_speeds / speeds)
        if not self._join_probability:
            no_gaps = np.zeros((num_utterances, 0))
            return self._make_rows(order[:, None], no_gaps, speeds, tempos)
        return self._join_utterances(order, num_joined, gaps, speeds, tempos)

    def _join_utterances(
        self,
        order: np.ndarray,
        num_joined: np.ndarray,
        gaps: np.ndarray,
        speeds: np.ndarray,
        tempos: np.ndarray,
    ) -> _Rows:
        """Groups consecutive utterances of `order` into rows that fit the longest bucket.

        All arguments have an entry for each position in `order`. To work on whole arrays, this
        builds the row that would start at every position, of `num_joined` utterances, shortens
        those that are too long, and then keeps rows that do not overlap. With the `order` a b c d
        and `num_joined` [2, 3, 1, 1], the rows ab, bcd, c and d are built; ab, c and d are kept.
        """
        num_utterances = len(order)
        starts, slots = np.arange(num_utterances), np.arange(_MAX_JOINED)
        num_joined = np.minimum(num_joined, num_utterances - starts)
        # [rows, slots]. The modulo only keeps unused slots within bounds.
        positions = (starts[:, None] + slots) % num_utterances
        while True:
            is_used = slots < num_joined[:, None]
            indices = np.where(is_used, order[positions], -1)
            # A silence follows an utterance if the next slot is used.
            silences = np.where(is_used[:, 1:], gaps[positions[:, :-1]], 0.0)
            rows = self._make_rows(indices, silences, speeds, tempos)
            fits_no_bucket = rows.bucket == len(self._buckets)
            must_shorten = fits_no_bucket & (num_joined > 1)
            if not must_shorten.any():
                return rows.take(_row_starts(num_joined.tolist()))
            num_joined[must_shorten] -= 1

    def _make_rows(
        self, indices: np.ndarray, gaps: np.ndarray, speed: np.ndarray, tempo: np.ndarray
    ) -> _Rows:
        """Builds `_Rows`, computing each row's duration and the first bucket that it fits.

        `indices` ``[rows, utterances]`` are filled up with -1, which has no duration and no labels.
        """
        seconds = self._seconds[indices].sum(axis=1) / (speed * tempo) + gaps.sum(axis=1)
        labels = self._labels[indices].sum(axis=1) - 1  # no space after the last utterance
        # Shorter buckets overwrite longer ones. The tolerance admits a row that was slowed to
        # exactly a bucket's length, despite rounding.
        first_fit = np.full(len(indices), len(self._buckets), np.int16)
        for bucket_index, bucket in reversed(list(enumerate(self._buckets))):
            fits = (labels <= bucket.labels) & (seconds <= bucket.seconds * (1 + 1e-9))
            first_fit[fits] = bucket_index
        return _Rows(indices, gaps, speed, tempo, seconds, first_fit)


def draw_speeds(
    random: np.random.Generator, speed_range: tuple[float, float], least_speeds: np.ndarray
) -> np.ndarray:
    """Draws one speed factor per entry of `least_speeds`, and no lower than that entry.

    Speeds are rounded to hundredths and then clipped to `speed_range`.
    """
    drawn = random.uniform(*speed_range, least_speeds.shape)
    speeds = np.clip(np.round(drawn * SPEEDS_PER_UNIT) / SPEEDS_PER_UNIT, *speed_range)
    # 1e-9 keeps a rounding error from raising an exact hundredth to the next.
    least_rounded_up = np.ceil(least_speeds * SPEEDS_PER_UNIT - 1e-9) / SPEEDS_PER_UNIT
    return np.where(speeds < least_speeds, least_rounded_up, speeds)


def count_batches(counts: np.ndarray, buckets: Sequence[Bucket], *, every_shape: bool) -> list[int]:
    """Counts each bucket's batches per epoch; for `counts[b]` rows, b is the shortest that fits.

    From the longest bucket down, each takes the rows that no shorter one can hold, and completes
    its last batch with shorter rows. With batches of 4, the counts [6, 5] give [1, 2]: the long
    bucket takes its 5 rows and 3 short ones, which leaves 3. With `every_shape`, each bucket gets
    at least one batch.
    """
    num_fitting = np.cumsum(counts).tolist()  # rows that each bucket could hold
    num_rows = num_fitting[-1]
    num_batches = [0] * len(buckets)
    num_left = num_rows
    for bucket_index, bucket in reversed(list(enumerate(buckets))):
        num_for_shorter = 0
        if bucket_index > 0:
            shorter = bucket_index - 1
            # Fewer rows than a batch stay here, since their own batch would be mostly repeats.
            fills_a_batch = num_fitting[shorter] >= min(buckets[shorter].rows, num_rows)
            if fills_a_batch or every_shape:
                num_for_shorter = num_fitting[shorter]
        needed = math.ceil((num_left - num_for_shorter) / bucket.rows)
        num_batches[bucket_index] = max(needed, 1 if every_shape else 0)
        num_left -= num_batches[bucket_index] * bucket.rows
    return num_batches


def _move_one_of_each_bucket_first(
    batches: list[tuple[int, np.ndarray]],
) -> list[tuple[int, np.ndarray]]:
    """Moves a batch of each bucket to the front, so that a lack of memory shows at once.

    The most frequent bucket is first, since scripts calibrate their models on the first batch.
    """
    buckets = np.array([bucket for bucket, _ in batches])
    _, firsts, counts = np.unique(buckets, return_index=True, return_counts=True)
    leading = firsts[np.argsort(-counts, kind="stable")]
    others = np.delete(np.arange(len(batches)), leading)
    return [batches[i] for i in (*leading, *others)]


def _concatenate(parts: list[_Rows]) -> _Rows:
    return _Rows(*map(np.concatenate, zip(*parts, strict=True)))


def _row_starts(sizes: list[int]) -> list[int]:
    """Returns the starts of back-to-back rows, if one that starts at i has `sizes[i]` utterances.

    The sizes [2, 3, 1, 1] give [0, 2, 3]: position 1 lies inside the first row.
    """
    starts, position = [], 0
    while position < len(sizes):
        starts.append(position)
        position += sizes[position]
    return starts


def make_buckets(
    buckets: Sequence[tuple[float, int]], *, labels_per_second: float
) -> tuple[Bucket, ...]:
    """Makes batch shapes of (longest seconds, rows) pairs, which must ascend in seconds.

    Each bucket has room for `labels_per_second` labels per second of its length, rounded up. Raises
    `ValueError` for values out of order or not positive.
    """
    seconds = [float(bound) for bound, _ in buckets]
    if not seconds or seconds != sorted(set(seconds)) or seconds[0] <= 0:
        raise ValueError(f"`buckets` must ascend in their positive seconds, got {tuple(buckets)}.")
    if any(rows < 1 for _, rows in buckets):
        raise ValueError(f"`buckets` must have at least one row each, got {tuple(buckets)}.")
    if labels_per_second <= 0:
        raise ValueError(f"`labels_per_second` must be positive, got {labels_per_second}.")
    return tuple(
        Bucket(float(bound), math.ceil(bound * labels_per_second), rows) for bound, rows in buckets
    )
