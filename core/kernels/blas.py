"""Keeps NumPy's small products from taking cores away from XLA."""

import contextlib
import functools
from typing import Any


def single_threaded() -> contextlib.AbstractContextManager[Any]:
    """Returns a context in which NumPy multiplies on one thread.

    After a product, the other threads of OpenBLAS spin for a tenth of a second. An encoder that
    runs next then has hardly more than one core.
    """
    libraries = _find_libraries()
    if libraries is None:
        return contextlib.nullcontext()
    return libraries.limit(limits=1, user_api="blas")


@functools.cache
def _find_libraries() -> Any:
    try:
        import threadpoolctl
    except ImportError:  # an exported recognizer works without
        return None
    return threadpoolctl.ThreadpoolController()
