"""Keeps the threads of NumPy's and SciPy's BLAS from spinning between small matmuls.

After a matmul, the other threads of OpenBLAS spin for a tenth of a second. A series of small
matmuls thus keeps every core busy and gains nothing, and XLA or another process has hardly more
than one core left.
"""

import contextlib
import functools
import sys
import threading
from collections.abc import Iterator
from typing import Any

_LOADERS_OF_SCIPY = "scipy.linalg", "scipy.special"  # either loads the BLAS that JAX also uses
_LOCK = threading.Lock()  # makes reading the number of threads and lowering it one step


@contextlib.contextmanager
def single_threaded() -> Iterator[None]:
    """A context, or a decorator, in which BLAS runs on one thread; the count is restored on exit.

    A generator must not yield within it, since the user's code would run there.
    """
    # The argument is no option but a cache key: once SciPy has loaded its own BLAS, the cached
    # list of libraries is out of date, and the search runs again.
    libraries = _find_libraries(any(name in sys.modules for name in _LOADERS_OF_SCIPY))
    with contextlib.ExitStack() as stack:
        with _LOCK:
            # The thread count is process-wide. A call that begins during that of another thread
            # must not take the 1 that it finds for the user's number, and restore it later.
            if libraries and any(each.num_threads > 1 for each in libraries.lib_controllers):
                stack.enter_context(libraries.limit(limits=1))
        yield


@functools.cache
def _find_libraries(has_scipy: bool) -> Any:
    """Finds the loaded BLAS libraries, which takes milliseconds; SciPy brings one of its own."""
    del has_scipy  # only a key of the cache
    try:
        import threadpoolctl
    except ImportError:  # An exported speech recognizer may lack it, and works without it.
        return None
    return threadpoolctl.ThreadpoolController().select(user_api="blas")
