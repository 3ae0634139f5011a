"""Batches as a function of their index, for resumable and asynchronous training.

A run resumed at step k draws batch k. An asynchronous learner counts its own steps and takes its
rows of the batch of that number, so its k-th batch is the same in any order of events.
"""

import abc
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import jax

KEPT = 8  # batches that learners at different steps share


class NumberedBatches(Iterator[Any]):
    """An endless, resumable iterator over batches; subclasses implement `load`.

    Example:
        >>> from gossamer.core.training.numbered_batches import NumberedBatches
        >>> class Noise(NumberedBatches):
        ...     def load(self, number):
        ...         return np.random.default_rng(number).normal(size=(4, 32))
        >>> batches = Noise()
        >>> next(batches).shape, batches.get_state()
        ((4, 32), {'position': 1})
    """

    _position = 0

    @abc.abstractmethod
    def load(self, number: int) -> Any:
        """Batch `number`, from 0: a pytree of arrays [num_learners, rows, ...]."""

    def __next__(self) -> Any:
        self._position += 1
        return self.load(self._position - 1)

    def get_state(self) -> dict[str, Any]:
        """The position, for a checkpoint."""
        return {"position": self._position}

    def set_state(self, state: dict[str, Any]) -> None:
        """Goes to a position."""
        self._position = int(state["position"])


class LearnerRows:
    """``(learner, step) -> batch``, the learner's rows of the batch of that number.

    Args:
        load: see `NumberedBatches.load`. Threads call it under a lock; processes get a copy.
    """

    def __init__(self, load: Callable[[int], Any]):
        self._load = load
        self._kept = functools.lru_cache(KEPT)(load)
        self._turn = threading.Lock()

    def __call__(self, learner: int, step: int) -> Any:
        """The batch of a learner's step."""
        with self._turn:
            batch = self._kept(int(step))
        return jax.tree.map(lambda rows: rows[learner], batch)

    def __reduce__(self) -> Any:
        return LearnerRows, (self._load,)
