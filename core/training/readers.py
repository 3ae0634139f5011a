"""Reads numbered batches ahead of the step: by grain's threads, and if need be by its processes.

Threads start at once, but share Python's lock, so that more than a few gain little. Processes take
seconds to start. Batches depend on their numbers alone, so a run can begin with threads, and change
to processes once it has waited for long enough to pay for them.
"""

import contextlib
import os
import pickle
import shutil
import sys
import time
import types
from collections.abc import Callable, Iterator
from typing import Any

import cloudpickle
import grain
import jax

_MOST_THREADS = 4
_PATIENCE = 10.0  # seconds of waiting: a few times what a process needs to import JAX
_NOTABLE_SHARE = 0.1  # of the time, below which waiting is not worth the memory of processes
_BATCHES_OF_READER = 4  # at once: one in the making, its copy, and one in each of grain's queues
_PROCESS_BYTES = 2**30  # allowed for a process's libraries, and its lists of the corpus


def count_cores() -> int:
    """Counts the cores that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def count_readers(asked: int | None) -> int:
    """Returns the number of readers of a run: as asked, else one for each core."""
    return count_cores() if asked is None else asked


class ReadAhead(grain.DatasetIterator):
    """An iterator over ``load(0)``, ``load(1)``, ..., whose state is the next number.

    Args:
        load: returns the arrays of a batch. Threads call it at once, and processes get a copy.
        num_readers: at most; 0 reads in the calling thread.
        length: the number of batches.
        state_key: the name of the next number in a checkpoint; by default grain's.
        copies: whether processes may get a copy of `load`.
    """

    def __init__(
        self,
        load: Callable[[int], Any],
        num_readers: int,
        *,
        length: int = sys.maxsize,
        state_key: str = "next_index",
        copies: bool = True,
    ):
        super().__init__()
        self._read, self._num_readers = load, num_readers
        self._length, self._state_key = length, state_key
        self._may_change = copies and num_readers > _MOST_THREADS
        self.num_processes = 0  # that read at present
        self._number = 0
        self._stream: Any = None
        self._started = self._waited = 0.0

    def __next__(self) -> Any:
        if self._number >= self._length:
            raise StopIteration
        if self._stream is None:
            batch = self._start()
            self._started, self._waited = time.monotonic(), 0.0
        else:
            asked = time.monotonic()
            batch = next(self._stream)
            self._waited += time.monotonic() - asked
        self._number += 1
        if self._may_change and self._waited > _PATIENCE:
            self._consider_processes(batch)
        return batch

    def get_state(self) -> dict[str, Any]:
        """Returns the position, for a checkpoint."""
        return {self._state_key: self._number}

    def set_state(self, state: dict[str, Any]) -> None:
        """Goes to a position."""
        self.close()
        self._number = int(state[self._state_key])

    def close(self) -> None:
        """Ends the readers; the next batch starts them again."""
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()

    def _start(self) -> Any:
        """Starts the readers, and returns the first batch."""
        batches = grain.MapDataset.source(range(self._number, self._length)).map(self._read)
        num_threads = 0 if self.num_processes else min(self._num_readers, _MOST_THREADS)
        options = grain.ReadOptions(num_threads, prefetch_buffer_size=2 * num_threads)
        batches = batches.to_iter_dataset(options)
        if not self.num_processes:
            self._stream = iter(batches)
            return next(self._stream)
        with _without_main_script():
            stream = iter(batches.mp_prefetch(grain.MultiprocessingOptions(self.num_processes)))
            # grain starts its processes in the background; each has once it has given a batch.
            first = [batch for _, batch in zip(range(self.num_processes), stream, strict=False)]
        self._stream = _in_turn(first, stream)
        return next(self._stream)

    def _consider_processes(self, batch: Any) -> None:
        """Changes to processes if the threads are too slow, and there is room for more readers."""
        if self._waited < _NOTABLE_SHARE * (time.monotonic() - self._started):
            return
        self._may_change = False
        number = min(self._num_readers, _count_room(sum(x.nbytes for x in jax.tree.leaves(batch))))
        if number > _MOST_THREADS and _can_copy(self._read):
            self.close()
            self.num_processes = number


def _in_turn(first: list[Any], stream: Any) -> Iterator[Any]:
    """Yields and forgets the first batches, and then those of a stream, which ends with this."""
    with contextlib.closing(stream):
        while first:
            yield first.pop(0)
        yield from stream


def _count_room(batch_bytes: int) -> int:
    """Counts the processes that fit into half of the memory, and of the shared memory."""
    if not os.path.isdir("/dev/shm"):  # through which batches travel; a container may have little
        return 0
    held = max(1, _BATCHES_OF_READER * batch_bytes)
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min(memory // (held + _PROCESS_BYTES), shutil.disk_usage("/dev/shm").free // held) // 2


def _can_copy(load: Callable[[int], Any]) -> bool:
    """Tells whether grain can send a function to a process: not with an open file or a lock."""
    try:
        cloudpickle.dumps(load)
    except (pickle.PicklingError, TypeError, ValueError, RuntimeError):
        return False
    return True


@contextlib.contextmanager
def _without_main_script() -> Iterator[None]:
    """Keeps new processes from running the user's script, which may train at its top level."""
    script, sys.modules["__main__"] = sys.modules["__main__"], types.ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = script
