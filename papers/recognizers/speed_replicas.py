"""Log-mel features of all recordings at a few speeds, computed once for all splits of a study.

The papers too perturb speeds offline, into replicas of the corpus. The batch shapes are those
that `speech.batches` fits to the whole corpus, so that no split needs a compilation of its own.
"""

import collections
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from ... import speech

Batch = dict[str, Any]  # "log_mel", "paddings", "labels", and each row's "index" and "replica"

BATCH_SIZE = 16  # of scoring, and of training unless a scale has another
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

    @functools.cached_property
    def on_device(self) -> list[Batch]:
        """The rows of each shape, which `schedule` refers to."""
        return jax.device_put(self._buckets)

    def batches(self, indices: np.ndarray, replica: int) -> Iterator[Batch]:
        """Yields one pass over some recordings of a replica."""
        for shape, rows in self._plan_pass(indices, replica, BATCH_SIZE):
            yield {name: column[rows] for name, column in self._buckets[shape].items()}

    def schedule(
        self, indices: np.ndarray, seed: int, steps: int, batch: int = BATCH_SIZE
    ) -> tuple[np.ndarray, np.ndarray]:
        """Plans shuffled batches of some recordings, one replica after another.

        Returns the number of each batch's shape ``[steps]``, and its rows ``[steps, batch]``.
        """
        order, planned = np.random.default_rng(seed), []
        while len(planned) < steps:
            for replica in order.permutation(self.num_replicas).tolist():
                planned += self._plan_pass(indices, replica, batch, order)
        shapes, rows = zip(*planned[:steps], strict=True)
        return np.array(shapes, np.int32), np.array(rows, np.int32)

    def _plan_pass(
        self,
        indices: np.ndarray,
        replica: int,
        batch: int,
        order: np.random.Generator | None = None,
    ) -> list[tuple[int, np.ndarray]]:
        """Returns the shape and the rows of each batch, shuffled if there is a generator.

        Rows are repeated to fill the last batch of each shape.
        """
        planned = []
        for shape, bucket in enumerate(self._buckets):
            is_chosen = np.isin(bucket["index"], indices) & (bucket["replica"] == replica)
            rows = np.flatnonzero(is_chosen)
            rows = rows if order is None else order.permutation(rows)
            num_batches = -(-len(rows) // batch)
            planned += [(shape, part) for part in np.resize(rows, (num_batches, batch))]
        return planned if order is None else [planned[x] for x in order.permutation(len(planned))]

    def map(
        self, function: Callable[[Batch], Any], indices: np.ndarray, replica: int
    ) -> list[np.ndarray]:
        """Applies a function to batches, and returns its result for each of some recordings."""
        # All batches are dispatched before the first result is awaited.
        pending = [(batch["index"], function(batch)) for batch in self.batches(indices, replica)]
        results = {}
        for rows, found in jax.device_get(pending):
            results.update(zip(rows, found, strict=True))
        return [results[index] for index in indices]


@jax.jit
def _log_mel(waveform: jax.Array, paddings: jax.Array) -> tuple[jax.Array, jax.Array]:
    log_mel, paddings = speech.log_mel(waveform, waveform_paddings=paddings)
    return speech.normalize(log_mel, paddings), paddings


def _concatenate(batches: list[Batch]) -> Batch:
    return {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]}
