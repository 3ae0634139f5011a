"""A contender that is ready to be timed, in any library."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np

_SAMPLE_SIZE = 20_000


class Work(NamedTuple):
    """A compiled contender, with its inputs on the device."""

    run: Callable[[int], None]  # runs it so many times, and waits for the device
    profile: Callable[[], list[tuple[str, float]]]  # name and milliseconds of each launch of a run
    samples: dict[str, np.ndarray]  # of each result of the first run
    figures: dict[str, Any]
    count_kernels: Callable[[], dict[str, Any]] = dict  # further figures, from the compiled program


def sample(arrays: Iterable[Any]) -> np.ndarray:
    """Takes random entries of arrays: the same ones in every process that has these shapes."""
    flat = [np.asarray(array).ravel() for array in arrays]
    share = min(1.0, _SAMPLE_SIZE / sum(array.size for array in flat))
    random = np.random.default_rng(0)
    parts = [x[random.integers(x.size, size=int(np.ceil(share * x.size)))] for x in flat]
    return np.concatenate(flat if share == 1 else parts).astype(np.float64)
