"""Reads the rows of a batch: one after another, or all at once if their storage is slow.

Remote storage answers after milliseconds, so many requests must be under way. But a thread costs
more than a row from memory or a local disk, so such rows stay in the calling thread. On a busy
host, long computations seem to wait too; so callers leave them out of the function that reads.

A row is one example of a batch.
"""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

NUM_THREADS = 32  # twice grain's default, since each batch waits for its slowest row
_SLOW_SECONDS = 1e-3  # of waiting for a row; a local SSD answers in a tenth of it
_SLOW_CPU_FRACTION = 0.5  # of a row's CPU time, below which waiting is the scheduler's noise
_SLOW_ROWS = 8  # in succession; single rows also wait for Python's GIL, or for a core
_CONCURRENT_BATCHES = 50  # until storage is timed again, since caches fill


class RowReader:
    """Maps a function over the rows of a batch. Threads may share one, and processes get a copy.

    Args:
        concurrent: whether rows may be read by other threads than the caller's.
    """

    def __init__(self, concurrent: bool = True):
        """Starts in the mode for fast storage, in which the calling thread reads all rows."""
        self._may_use_threads = concurrent
        self._threaded_batches_left = 0  # A race only shifts the next timing.
        self._consecutive_slow_rows = 0  # counted also across batches of few rows
        # It starts its threads at their first use, and keeps them. grain's iterators would start
        # new ones for each batch, which takes longer than slow storage on a busy host.
        self._pool = ThreadPoolExecutor(NUM_THREADS, thread_name_prefix="gossamer-rows")

    def __reduce__(self) -> Any:
        return RowReader, (self._may_use_threads,)

    def __call__[Row, Result](
        self, read: Callable[[Row], Result], rows: Sequence[Row]
    ) -> list[Result]:
        """Returns ``[read(row) for row in rows]``; `read` must not depend on the order of calls."""
        if not self._may_use_threads:
            return [read(row) for row in rows]
        # Once storage has proved slow, the next batches go straight to the threads.
        results = self._read_while_fast(read, rows) if self._threaded_batches_left <= 0 else []
        if len(results) < len(rows):
            self._threaded_batches_left -= 1
            results += self._pool.map(read, rows[len(results) :])
        return results

    def _read_while_fast[Row, Result](
        self, read: Callable[[Row], Result], rows: Sequence[Row]
    ) -> list[Result]:
        """Reads rows in this thread, and stops early if the storage proves slow.

        A row is slow if much of its wall time is not CPU time, and so was spent waiting. Returns
        the results of the rows read so far.
        """
        results = []
        last_time, last_cpu_time = time.perf_counter(), time.thread_time()
        for row in rows:
            results.append(read(row))
            now = time.perf_counter()
            wall_seconds = now - last_time
            last_time = now
            if wall_seconds < _SLOW_SECONDS:  # Fast anyway; this saves the CPU clock's system call.
                self._consecutive_slow_rows = 0
                continue
            cpu_now = time.thread_time()
            cpu_seconds = cpu_now - last_cpu_time  # includes any fast rows since the last reading
            last_cpu_time = cpu_now
            io_seconds = wall_seconds - cpu_seconds
            is_slow = io_seconds > max(_SLOW_SECONDS, _SLOW_CPU_FRACTION * cpu_seconds)
            self._consecutive_slow_rows = self._consecutive_slow_rows + 1 if is_slow else 0
            # After enough slow rows in succession, threads read the rest, and the next batches too.
            if self._consecutive_slow_rows >= _SLOW_ROWS:
                self._consecutive_slow_rows, self._threaded_batches_left = 0, _CONCURRENT_BATCHES
                break
        return results
