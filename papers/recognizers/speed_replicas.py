"""Log-mel features of all recordings at a few speeds, computed once for all splits of a study.

The papers too perturb speeds offline, into replicas of the corpus. The batch shapes are those
that `speech.batches` fits to the whole corpus, so that no split needs a compilation of its own.
"""

import collections
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from ... import speech

Batch = dict[str, Any]  # "log_mel", "paddings", "labels", and each row's "index" and "replica"

BATCH_SIZE = 16
SPEEDS = (0.9, 1.1)


class SpeedReplicas:
    """Every recording of `corpus.train`, at a random speed in each of `num_replicas` copies."""

    def __init__(self, corpus: speech.Corpus, num_replicas: int, num_shapes: int):
        self.num_replicas = num_replicas
        by_shape = collections.defaultdict(list)
        for replica in range(num_replicas):
            for batch in speech.batches(
                corpus,
                batch_size=BATCH_SIZE,
                num_buckets=num_shapes,
                speed=SPEEDS,
                seed=replica,
                num_epochs=1,
            ):
                log_mel, paddings = _log_mel(batch["waveform"], batch["waveform_paddings"])
                rows = {"log_mel": log_mel, "paddings": paddings, "labels": batch["labels"]}
                rows |= {"index": batch["index"], "replica": np.full(len(log_mel), replica)}
                by_shape[log_mel.shape, batch["labels"].shape].append(rows)
        self._buckets = [_concatenate(by_shape[shape]) for shape in sorted(by_shape)]
        self.label_width = max(bucket["labels"].shape[1] for bucket in self._buckets)

    def batches(
        self, indices: np.ndarray, replica: int, order: np.random.Generator | None = None
    ) -> Iterator[Batch]:
        """Yields one pass over some recordings of a replica, shuffled if there is a generator.

        Rows are repeated to fill the last batch of each shape.
        """
        planned = []
        for bucket in self._buckets:
            is_chosen = np.isin(bucket["index"], indices) & (bucket["replica"] == replica)
            rows = np.flatnonzero(is_chosen)
            rows = rows if order is None else order.permutation(rows)
            num_batches = -(-len(rows) // BATCH_SIZE)
            planned += [(bucket, part) for part in np.resize(rows, (num_batches, BATCH_SIZE))]
        for number in range(len(planned)) if order is None else order.permutation(len(planned)):
            bucket, rows = planned[number]
            yield {name: column[rows] for name, column in bucket.items()}

    def stream(self, indices: np.ndarray, seed: int) -> Iterator[Batch]:
        """Yields shuffled batches of some recordings without end, one replica after another."""
        order = np.random.default_rng(seed)
        while True:
            for replica in order.permutation(self.num_replicas).tolist():
                yield from self.batches(indices, replica, order)

    def map(
        self, function: Callable[[Batch], Any], indices: np.ndarray, replica: int
    ) -> list[np.ndarray]:
        """Applies a function to batches, and returns its result for each of some recordings."""
        results = {}
        for batch in self.batches(indices, replica):
            results.update(zip(batch["index"], np.asarray(function(batch)), strict=True))
        return [results[index] for index in indices]


@jax.jit
def _log_mel(waveform: jax.Array, paddings: jax.Array) -> tuple[jax.Array, jax.Array]:
    log_mel, paddings = speech.log_mel(waveform, waveform_paddings=paddings)
    return speech.normalize(log_mel, paddings), paddings


def _concatenate(batches: list[Batch]) -> Batch:
    return {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]}
