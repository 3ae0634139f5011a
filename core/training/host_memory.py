"""Settings of the host allocator that keep freed memory for reuse.

XLA for CPUs allocates the buffers of a computation anew each time it runs. The allocator of glibc
gives large ones back to the kernel, which then has to clear every page again at its first use: with
four learners, a third to a half of the time of training a small network of images went there.
"""

import contextlib
import ctypes
import functools
import os
import sys
from collections.abc import Iterator
from typing import Any

from ..guards import resources

# Parameters of mallopt(3).
_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8
_LARGEST = 2**31 - 1  # that mallopt takes


@functools.cache
def keep_freed_memory(share: float = 1 / 64) -> bool:
    """Makes glibc keep freed memory for reuse; returns whether it was configured (Linux only).

    Call it before JAX's first computation starts its threads: one arena then serves all of them,
    since per-thread arenas cannot hold large buffers. Buffers above `share` of the memory limit
    (at most 2 GiB) are still released: kept, they fragment the heap, which may grow to several
    times its need. It does nothing if ``MALLOC_*`` or ``GLIBC_TUNABLES`` is set.

    Example:
        >>> from gossamer.core.training.host_memory import keep_freed_memory
        >>> keep_freed_memory()
        True
    """
    chosen = any(name.startswith("MALLOC_") or name == "GLIBC_TUNABLES" for name in os.environ)
    if chosen or not sys.platform.startswith("linux"):
        return False
    library = ctypes.CDLL(None)
    if not hasattr(library, "gnu_get_libc_version"):  # musl has no such parameters
        return False
    settings = {
        _ARENA_MAX: 1,
        _MMAP_THRESHOLD: int(min(share * resources.count_memory(), _LARGEST)),
        _TRIM_THRESHOLD: _LARGEST,
    }
    return all([library.mallopt(name, value) == 1 for name, value in settings.items()])


def release_freed_memory() -> None:
    """Gives the pages of freed buffers back to the system, where the allocator is glibc's.

    Work that allocates large buffers of ever new sizes calls it between its phases, since glibc
    would otherwise keep the holes between them.
    """
    if sys.platform.startswith("linux") and hasattr(library := ctypes.CDLL(None), "malloc_trim"):
        library.malloc_trim(0)


@contextlib.contextmanager
def releasing_after_compiles() -> Iterator[None]:
    """Calls `release_freed_memory` whenever a program has been compiled.

    The compiler's own buffers cut up the room that earlier programs have freed, so that the heap
    would grow by a program's buffers each time.
    """
    from jax import monitoring

    def listen(event: str, duration_secs: float, **_: Any) -> None:
        if event.startswith("/jax/core/compile/backend_compile"):
            release_freed_memory()

    monitoring.register_event_duration_secs_listener(listen)
    try:
        yield
    finally:
        monitoring.unregister_event_duration_listener(listen)


def frugal_options() -> dict[str, str]:
    """Options of `jax.jit` with which a CPU orders operations for little memory.

    By default it does early what it can, such as unpacking all frozen weights for a backward pass.
    """
    return {"xla_cpu_scheduler_type": "CPU_SCHEDULER_TYPE_MEMORY_OPTIMIZED"}
