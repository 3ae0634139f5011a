"""A process of the GPU benchmark: it prepares its cases one by one, and times each in its turn.

It sends ``(event, key, payload)`` to the scheduler. The events are

    "found"    the payload has figures of the case, or samples of its results, or its error
    "ready"    it waits for an answer, which begins its turn
    "timed"    its turn is over
    "done"     the case is over, and so is a turn that an error has cut short
"""

import collections
import math
import os
import statistics
import time
import traceback
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any

from .rows import Case

_ROUNDS = 5
_ROUND_SECONDS = 0.03  # long enough that waiting for the device at its end counts little
_KERNELS = 8  # that are listed


def run(connection: Connection, cases: Sequence[Case], counted_gpu: str | None) -> None:
    """Times the cases on the device at hand, or with `counted_gpu` counts them for that GPU."""
    # If the scheduler is killed while it has paused us, the system hangs up an orphaned group.
    os.setpgid(0, 0)
    for case in cases:
        try:
            if counted_gpu is None:
                _measure(connection, case)
            else:
                from . import jax_runner

                connection.send(("found", case.key, jax_runner.count(case, counted_gpu)))
        except Exception as error:  # Compilers and libraries fail in many classes.
            traceback.print_exc(limit=-8)
            connection.send(
                ("found", case.key, {"error": f"{type(error).__name__}: {error}"[:500]})
            )
        connection.send(("done", case.key, {}))
    os._exit(0)  # Unloading the libraries would take seconds.


def _measure(connection: Connection, case: Case) -> None:
    if "torch" in case.contender.packages:
        from .pytorch_work import prepare
    else:
        from .jax_runner import prepare

    work = prepare(case)
    if case.contender.reference is None:
        connection.send(("found", case.key, {"samples": work.samples}))
        return
    connection.send(("found", case.key, work.figures | {"samples": work.samples}))
    connection.send(("ready", case.key, {}))
    connection.recv()
    connection.send(("found", case.key, _time(work.run)))  # first, since a profiler may crash
    connection.send(("found", case.key, summarize_kernels(work.profile())))
    connection.send(("timed", case.key, {}))
    connection.send(("found", case.key, work.count_kernels()))


def _time(run: Callable[[int], None]) -> dict[str, float]:
    """The median milliseconds of a call, and the ratio of the slowest round to the fastest."""

    def time_round(calls: int) -> float:
        start = time.perf_counter()
        run(calls)
        return (time.perf_counter() - start) / calls

    run(2)  # XLA records its CUDA graphs in the first calls
    calls = math.ceil(_ROUND_SECONDS / time_round(1))
    seconds = [time_round(calls) for _ in range(_ROUNDS)]
    return {"ms": 1e3 * statistics.median(seconds), "spread": max(seconds) / min(seconds)}


def summarize_kernels(launches: Sequence[tuple[str, float]]) -> dict[str, Any]:
    """Adds up the launches of one call, given by name and milliseconds, and lists the costliest."""
    by_name = collections.defaultdict(list)
    for name, ms in launches:
        by_name[name.rstrip("0123456789_.")[:60]].append(ms)  # XLA numbers kernels of one kind
    costliest = sorted(by_name, key=lambda name: -sum(by_name[name]))[:_KERNELS]
    return {
        "launches": len(launches),
        "busy_ms": sum(ms for _, ms in launches),
        "kernels": [[name, len(by_name[name]), sum(by_name[name])] for name in costliest],
    }
