"""Runs the workers of the GPU benchmark: they compile in parallel, and time one at a time.

A compiler's autotuning uses the GPU, and the other workers would compete for the host's cores. So
when one is ready to time, all the others are paused by SIGSTOP. No worker waits for the slowest
compilation, and results arrive from the start.
"""

import collections
import contextlib
import dataclasses
import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import connection as connections
from typing import Any

from .rows import Case

_TURN_SECONDS = 60  # after which a worker that times is taken to hang
_DRAIN_SECONDS = 0.05  # for the kernels that the paused workers have launched


@dataclasses.dataclass
class _Worker:
    process: Any
    cases: list[Case]  # that are not done; it works on the first


def run(
    jobs: Sequence[Sequence[Case]], work: Callable[..., None], processes: int, seconds: float
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Runs ``work(connection, cases)`` for each job in a process; see `worker` for its messages.

    Yields:
        The key of a case and something that was found for it. If a worker dies or hangs, that is
        an error, and a new one takes its other cases. After `seconds`, all work ends.
    """
    deadline, context = time.monotonic() + seconds, multiprocessing.get_context("spawn")
    waiting = collections.deque(list(job) for job in jobs)
    workers: dict[Any, _Worker] = {}  # by connection
    timing, turn_end = None, deadline  # the connection of the worker whose turn it is

    def signal_others(number: signal.Signals) -> None:
        for connection, worker in workers.items():
            if connection is not timing and worker.process.is_alive():
                os.kill(worker.process.pid, number)

    try:
        while (waiting or workers) and time.monotonic() < deadline:
            while waiting and len(workers) < processes and timing is None:
                ours, theirs = context.Pipe()
                cases = waiting.popleft()
                workers[ours] = _Worker(context.Process(target=work, args=(theirs, cases)), cases)
                workers[ours].process.start()
                theirs.close()  # or the worker's death would not close the pipe
            if timing is None:
                ready = connections.wait(list(workers), deadline - time.monotonic())
            else:
                ready = connections.wait([timing], min(turn_end, deadline) - time.monotonic())
            if not ready and time.monotonic() >= deadline:
                break
            connection: Any = ready[0] if ready else timing
            event, key, payload = _receive(connection) if ready else ("hung", "", {})

            if event == "found":
                yield key, payload
            elif event == "ready":
                timing, turn_end = connection, time.monotonic() + _TURN_SECONDS
                signal_others(signal.SIGSTOP)
                time.sleep(_DRAIN_SECONDS)
                _answer(connection)
            elif event == "done":
                workers[connection].cases.pop(0)
            elif event != "timed":
                worker = workers.pop(connection)
                _end(worker)
                if worker.cases:
                    fate = f"ended with status {worker.process.exitcode}"
                    error = f"its process {'hung' if event == 'hung' else fate}"
                    yield worker.cases[0].key, {"error": error}
                if worker.cases[1:]:
                    waiting.appendleft(worker.cases[1:])
            if connection is timing and event not in ("found", "ready"):
                signal_others(signal.SIGCONT)
                timing = None
    finally:
        for worker in workers.values():
            worker.process.kill()
        for worker in workers.values():
            _end(worker)


def _receive(connection: Any) -> tuple[str, str, dict[str, Any]]:
    try:
        return connection.recv()
    except (EOFError, OSError):
        return "ended", "", {}


def _answer(connection: Any) -> None:
    with contextlib.suppress(OSError):  # The next `_receive` reports a worker that has died.
        connection.send("go")


def _end(worker: _Worker) -> None:
    worker.process.kill()
    worker.process.join()
