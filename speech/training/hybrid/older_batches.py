"""The order of batches in hybrid runs that began under release 0.11.0 or earlier.

Such a run resumes with the batches that it would have seen; all other runs use `loader`. In each
epoch every bucket is shuffled and cut into batches, and the batches of all buckets are shuffled.
"""

import functools
from typing import Any

import numpy as np

from ....core.training.numbered_batches import LearnerRows
from ....core.training.readers import ReadAhead, count_readers
from ...config.hybrid import HybridRun
from ...corpora.corpus import Utterances
from ..batch_plan import Bucket, Item, PlannedBatch
from ..batch_reading import Batch, read_batch
from .hybrid_targets import Targets


def batches(
    config: HybridRun, utterances: Utterances, targets: Targets, *, by_learner: bool
) -> Any:
    """Returns what `loader.batches` does or, with `by_learner`, what `loader.shards` does."""
    bounds, seconds = [bound for bound, _ in config.data.buckets], np.asarray(utterances.seconds)
    # A bucket must hold a recording at its lowest speed. Slowing stops at the last bucket's length.
    slowest_seconds = np.maximum(seconds, np.minimum(seconds / config.data.speed[0], bounds[-1]))
    buckets = np.searchsorted(bounds, slowest_seconds)
    has_targets = np.array([frames is not None for frames in targets])
    members = [np.flatnonzero(has_targets & (buckets == number)) for number in range(len(bounds))]
    load = functools.partial(_load, config, utterances, targets, members)
    if by_learner:
        return LearnerRows(load)
    return ReadAhead(load, count_readers(config.learners.readers), state_key="position")


def _load(
    config: HybridRun,
    utterances: Utterances,
    targets: Targets,
    members: list[np.ndarray],
    step: int,
) -> Batch:
    """Reads the batch of a step, given the recordings of each bucket."""
    number, indices = _choose(config, members, step)
    seconds, rows = config.data.buckets[number]
    rate, (slowest, fastest) = config.data.sample_rate, config.data.speed
    max_samples, random = int(seconds * rate), np.random.default_rng([config.seed, step, 1])
    items = []
    for index in indices:
        speed = random.uniform(slowest, fastest) if slowest < fastest else slowest
        least_speed = len(utterances[index].waveform) / max_samples  # at which it fits the bucket
        items.append(Item((index,), (), max(speed, least_speed)))
    return read_batch(
        step,
        PlannedBatch(0, tuple(items)),
        utterances=utterances,
        usable=range(len(utterances)),
        vocabulary=None,
        sample_rate=rate,
        buckets=[Bucket(max_samples / rate, 0, rows)],
        num_learners=config.learners.number,
        targets=targets,
    )


def _choose(config: HybridRun, members: list[np.ndarray], step: int) -> tuple[int, list[int]]:
    """Returns the number of the bucket and the recordings of a step's batch."""
    rows = [num_rows for _, num_rows in config.data.buckets]
    counts = [-(-len(indices) // num_rows) for indices, num_rows in zip(members, rows, strict=True)]
    epoch, place = divmod(step, sum(counts))
    random, planned = np.random.default_rng([config.seed, epoch, 0]), []
    for number, indices in enumerate(members):
        # The last batch of a bucket is filled with its first recordings.
        order = np.resize(random.permutation(indices), (counts[number], rows[number]))
        planned += [(number, batch) for batch in order]
    number, batch = planned[random.permutation(len(planned))[place]]
    return number, batch.tolist()
