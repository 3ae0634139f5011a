"""Reads numbered batches ahead of the step: by grain's threads, and if need be by its processes.

Threads start at once, but share Python's GIL, so that more than a few gain little. Processes take
seconds to start. Batches depend on their numbers alone, so a run can begin with threads, and change
to processes once it has waited for long enough to pay for them. For the same reason, a worker that
dies loses nothing: new workers continue at the next number.

A reader is a worker thread or worker process. grain is Google's data loading library.
"""

import atexit
import contextlib
import functools
import itertools
import math
import os
import pickle
import shutil
import sys
import tempfile
import time
import types
import weakref
from collections.abc import Callable, Iterator
from multiprocessing import resource_tracker
from typing import Any

import jax
import numpy as np

from ..guards import extras, interruption, resources
from ..guards.resources import count_cores
from ..guards.texts import show

with extras.needed("datasets"):
    import cloudpickle
    import grain

_MOST_THREADS = 4
_PATIENCE = 10.0  # seconds of waiting for batches: a few times what a process needs to import JAX
_NOTABLE_SHARE = 0.1  # fraction of time spent waiting, below which processes are not worth it
_BATCHES_OF_READER = 4  # in memory at once: one being read, its copy, one in each grain queue
_PROCESS_BYTES = 2**30  # allowed for a process's libraries, and its lists of the corpus
_WORKER_DIED = "terminated unexpectedly"  # in grain's message; the error has no class of its own


def count_readers(asked: int | None) -> int:
    """Returns the number of readers of a run: as asked, else one for each core."""
    if asked is not None and asked < 0:
        raise ValueError(f"`num_readers` must be at least 0, or None for all cores, got {asked}.")
    return count_cores() if asked is None else asked


class ReadAhead(grain.DatasetIterator):
    """An iterator over ``load(0)``, ``load(1)``, ..., whose state is the next number.

    Args:
        load: returns the arrays of a batch. Threads call it at once, and processes get a copy.
        num_readers: at most; 0 reads in the calling thread.
        length: the number of batches.
        copies: whether processes may get a copy of `load`.
    """

    def __init__(
        self,
        load: Callable[[int], Any],
        num_readers: int,
        *,
        length: int = sys.maxsize,
        copies: bool = True,
    ):
        """Sets up reading by threads at batch 0; they start with the first `next`."""
        super().__init__()
        self._read, self._num_readers = load, num_readers
        self._length = length
        # Processes pay off only if there may be more of them than threads.
        self._may_switch_to_processes = copies and num_readers > _MOST_THREADS
        self.num_processes = 0  # that read at present
        self._number = 0
        self._died_at: int | None = None  # the batch number at which a worker last died
        self._stream: Any = None
        self._started = self._waited = 0.0

    def __next__(self) -> Any:
        """Returns the next batch, retrying it if a worker process fails.

        After long waits for the threads, it may switch to processes for the batches that follow.
        """
        if self._number >= self._length:
            raise StopIteration
        while True:
            try:
                batch = self._fetch()
                break
            except Exception as error:
                if not self.num_processes:  # Threads were reading, so there is no fallback.
                    raise
                self._recover(error)
        self._number += 1
        # After waiting for threads for so many seconds in all, processes may be worth their start.
        if self._may_switch_to_processes and self._waited > _PATIENCE:
            self._consider_processes(batch)
        return batch

    def get_state(self) -> dict[str, Any]:
        """Returns the position, for a checkpoint."""
        return {"next_index": self._number}  # grain's name for it

    def set_state(self, state: dict[str, Any]) -> None:
        """Goes to a position."""
        self.close()
        self._number = int(state["next_index"])

    def close(self) -> None:
        """Ends the readers; the next batch starts them again."""
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()

    def _fetch(self) -> Any:
        """Returns the next batch, starting the workers if necessary."""
        if self._stream is None:
            self._stream = self._start_processes() if self.num_processes else self._start_threads()
            batch = next(self._stream)
            # The wait for the first batch includes the workers' start, and does not count.
            self._started, self._waited = time.monotonic(), 0.0
        else:
            wait_start = time.monotonic()
            batch = next(self._stream)
            self._waited += time.monotonic() - wait_start
        return batch

    def _remaining_batches(self, load: Callable[[int], Any], num_threads: int) -> grain.IterDataset:
        """Returns the dataset of the batches from the current position on."""
        batches = grain.MapDataset.source(range(self._number, self._length)).map(load)
        options = grain.ReadOptions(num_threads, prefetch_buffer_size=2 * num_threads)
        return batches.to_iter_dataset(options)

    def _start_threads(self) -> Iterator[Any]:
        return iter(self._remaining_batches(self._read, min(self._num_readers, _MOST_THREADS)))

    def _start_processes(self) -> Iterator[Any]:
        """Starts grain's worker processes, waits until all are running, and returns the batches.

        The wait keeps three temporary arrangements in place until every worker has started: the
        file from which it loads the reading function, the hidden main script, which it must not
        run, and the blocked signals, so that Ctrl-C stops only the parent.
        """
        # Starting the resource tracker unblocks signals, so it must precede `shield_children`.
        resource_tracker.ensure_running()
        with (
            _proxy_through_file(self._read) as load,
            _without_main_script(),
            contextlib.ExitStack() as on_failure,
        ):
            batches = self._remaining_batches(load, num_threads=0).mp_prefetch(
                grain.MultiprocessingOptions(self.num_processes),
                worker_init_fn=lambda _index, _count: interruption.exit_with_parent(),
            )
            with interruption.shield_children():  # The workers start with SIGINT, SIGTERM blocked.
                stream = iter(batches)
                on_failure.callback(stream.close)
                # Workers deliver in turn, so after one batch for each, all of them have started.
                first_batches = list(itertools.islice(stream, self.num_processes))
            on_failure.pop_all()  # The start has succeeded, so the stream stays open.
        return _chain_and_close(first_batches, stream)

    def _recover(self, error: Exception) -> None:
        """Stops the processes after an error, and chooses the workers that retry the batch."""
        self.close()
        if _WORKER_DIED not in str(error):
            # Threads raise the error again if the data caused it.
            self.num_processes = 0
            reason = f"failed ({type(error).__name__}); retrying with threads"
        elif self._died_at == self._number:
            # In a thread, a decoder that crashes would end the run before it could save.
            raise ChildProcessError(
                f"a data loader process died twice at or soon after batch {self._number}; check "
                "the memory limit and the data, or use fewer workers (`--readers`)."
            ) from error
        else:
            # The usual cause is a lack of memory or shared memory.
            self._died_at, self.num_processes = self._number, max(1, self.num_processes // 2)
            reason = f"died; continuing with {self.num_processes} of them"
        show(f"gossamer: one of the data loader processes {reason}.", file=sys.stderr)

    def _consider_processes(self, batch: Any) -> None:
        """Switches to processes if the threads are too slow and memory allows more readers."""
        if self._waited < _NOTABLE_SHARE * (time.monotonic() - self._started):
            return
        self._may_switch_to_processes = False  # The decision is made only once.
        batch_bytes = sum(x.nbytes for x in jax.tree.leaves(batch))
        num_processes = min(
            self._num_readers, _max_processes(batch_bytes, _pickled_bytes(self._read))
        )
        if num_processes > _MOST_THREADS:
            self.close()  # The next batch starts the processes.
            self.num_processes = num_processes
            atexit.register(_close_at_exit, weakref.ref(self))


def _close_at_exit(reference: weakref.ref[ReadAhead]) -> None:
    """Frees the prefetched batches; during interpreter shutdown, grain prints errors for them."""
    if (batches := reference()) is not None:
        with contextlib.suppress(ValueError):  # A daemon thread may be inside the generator.
            batches.close()


def _chain_and_close(first: list[Any], stream: Any) -> Iterator[Any]:
    """Yields the `first` batches, releasing each, and then `stream`, which it closes at the end."""
    with contextlib.closing(stream):
        while first:
            yield _copy_arrays(first.pop(0))
        yield from map(_copy_arrays, stream)


def _copy_arrays(batch: Any) -> Any:
    """Copies a batch out of shared memory, where each array that a script keeps holds two files."""
    return jax.tree.map(lambda x: np.array(x) if isinstance(x, np.ndarray) else x, batch)


def _max_processes(batch_bytes: int, copy_bytes: float) -> int:
    """Counts the worker processes that fit into half of the memory, and of the shared memory.

    `batch_bytes` is the size of a batch, and `copy_bytes` that of the pickled loading function, of
    which each process gets a copy.
    """
    if not os.path.isdir("/dev/shm"):  # through which batches travel; a container may have little
        return 0
    prefetched_bytes = max(1, _BATCHES_OF_READER * batch_bytes)  # of each process
    # Python's objects take about twice the bytes of their pickle.
    fixed_bytes = max(_PROCESS_BYTES, 2 * copy_bytes)
    fit_in_memory = resources.count_memory() / (prefetched_bytes + fixed_bytes)
    fit_in_shared_memory = shutil.disk_usage("/dev/shm").free / prefetched_bytes
    return int(min(fit_in_memory, fit_in_shared_memory)) // 2


def _pickled_bytes(load: Callable[[int], Any]) -> float:
    """Returns the pickled size of `load`; infinity if it holds an open file or a lock."""
    buffers: list[pickle.PickleBuffer] = []  # Arrays in memory are counted, but not copied.
    try:
        pickled = cloudpickle.dumps(load, protocol=5, buffer_callback=buffers.append)
    except (pickle.PicklingError, TypeError, ValueError, RuntimeError):
        return math.inf
    return len(pickled) + sum(memoryview(buffer).nbytes for buffer in buffers)


@contextlib.contextmanager
def _proxy_through_file(load: Callable[[int], Any]) -> Iterator[Callable[[int], Any]]:
    """Yields a small proxy for `load`, which each worker must first call inside this context.

    `multiprocessing` writes a new worker's arguments to a pipe. If they exceed the pipe's buffer
    and the worker dies during its imports, that write blocks forever.
    """
    with tempfile.NamedTemporaryFile(prefix="gossamer-loader-") as file:
        cloudpickle.dump(load, file)
        file.flush()
        path = file.name
        yield lambda number: _unpickle(path)(number)


@functools.cache
def _unpickle(path: str) -> Callable[[int], Any]:
    with open(path, "rb") as file:
        return pickle.load(file)


@contextlib.contextmanager
def _without_main_script() -> Iterator[None]:
    """Keeps new processes from running the user's script, which may train at its top level."""
    script, sys.modules["__main__"] = sys.modules["__main__"], types.ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = script
