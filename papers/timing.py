"""The duration of a training step on this machine, from which a scale's time is estimated."""

import timeit
from collections.abc import Callable
from typing import Any

import jax

from . import mapped_runs


def time_step(prepare: Callable[[int], Callable[[], Any]], batch: int, on_a_cpu: int) -> float:
    """Returns the seconds that one device takes for a batch.

    Args:
        prepare: ``prepare(rows)`` returns a call of a jitted step on that many rows.
        batch: number of rows.
        on_a_cpu: the most rows that a CPU times. It is about as fast for each row of a small
            batch, which it has the memory for.
    """
    rows = batch if mapped_runs.has_accelerator() else min(batch, on_a_cpu)
    step = prepare(rows)
    # The first call compiles, and is never the fastest.
    seconds = timeit.repeat(lambda: jax.block_until_ready(step()), number=1, repeat=3)
    return min(seconds) * batch / rows
