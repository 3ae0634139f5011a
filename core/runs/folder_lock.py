"""One training at a time in a run folder, also where a training has several processes."""

import contextlib
import functools
import os
from collections.abc import Iterator

from .. import processes
from ..files import locks


@contextlib.contextmanager
def hold(folder: str | os.PathLike[str]) -> Iterator[None]:
    """Keeps other trainings out of a folder; all processes of this one must enter the block.

    Raises:
        ValueError: in all processes, if the folder is in use.
    """
    with contextlib.ExitStack() as stack:
        is_in_use = False
        if processes.is_first():  # the only one that writes
            try:
                stack.enter_context(locks.sole_writer(folder))
            except locks.InUseError:
                is_in_use = True
        if processes.largest(is_in_use):  # all learn of it, or the others would wait for the first
            raise locks.InUseError(locks.describe_use(folder))
        yield


holding = functools.partial(locks.holding, hold=hold)
"""The decorator `locks.holding`, for a function that all processes of a training call."""
