"""Locks that keep two processes from writing the same files.

Both kinds are locks of the operating system, which end with their process however that ends.

    one_at_a_time    for the cache: the second process waits, and then takes what the first made
    sole_writer      for a user's folder or file: the second process gets an `InUseError`
"""

import contextlib
import functools
import hashlib
import inspect
import os
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

from ..guards.texts import show
from . import permissions

LOCK = ".lock"  # of `one_at_a_time`, in its folder
WRITER_LOCK = ".gossamer.lock"  # of `sole_writer`, in its folder while a process is at work there
# A writer tries for so long, since it may have opened the file just as its holder removed it.
_RETRY_SECONDS = 0.5

# The thread of this process that holds each writer's lock, so that its calls may be nested.
_holders: dict[Path, int] = {}


class InUseError(ValueError):
    """Another process or thread is writing a folder or file."""


@contextlib.contextmanager
def one_at_a_time(folder: Path, work: str | None = None) -> Iterator[None]:
    """Creates a folder if needed, and holds its lock; waits while another process or thread has it.

    Where no lock can be made, as in a read-only cache, the block runs without one.

    Args:
        folder: where the block stores its result. Inside the block, check again whether that result
            exists, since the previous holder of the lock may have written it.
        work: completes the message "Waiting for another process, which ..."; None waits in silence.
    """
    import filelock

    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError, NotImplementedError):
            permissions.make_private_folders(folder)
            if work is not None and is_busy(folder):
                show(f"Waiting for another process, which {work}.", file=sys.stderr)
            stack.enter_context(filelock.FileLock(folder / LOCK))
        yield


def is_busy(folder: Path) -> bool:
    """Returns whether a process is in `one_at_a_time` for a folder."""
    import filelock

    # `Timeout` is an OSError too, and the only one that means that the lock is held.
    return isinstance(_try_lock(folder), filelock.Timeout)


def is_idle(folder: Path) -> bool:
    """Returns whether surely no process is in `one_at_a_time`; False where locks do not work."""
    return _try_lock(folder) is None


def _try_lock(folder: Path) -> OSError | None:
    """Takes and releases the lock of `one_at_a_time`; returns what prevents that, if anything."""
    import filelock

    try:
        (folder / LOCK).stat()  # Locking would create the file.
        with filelock.FileLock(folder / LOCK, blocking=False):
            return None
    except OSError as error:
        return error


@contextlib.contextmanager
def sole_writer(folder: str | os.PathLike[str] | None) -> Iterator[None]:
    """Holds the exclusive right to write a folder, without waiting for it; None locks nothing.

    A missing folder is made, and removed again if the block leaves it empty. Where no lock can be
    made, as on a read-only disk, the block runs without one.

    Raises:
        InUseError: if the folder is in use.
    """
    if folder is None:
        yield
        return
    resolved = Path(os.path.realpath(folder))
    # Innermost first, which is the order in which they can be removed.
    missing = [path for path in (resolved, *resolved.parents) if not os.path.lexists(path)]
    try:
        with _hold_lock(resolved / WRITER_LOCK, describe_use(folder), makes_folder=True):
            yield
    finally:
        with contextlib.suppress(OSError):  # the first that is not empty stays, with its parents
            for path in missing:
                path.rmdir()


@contextlib.contextmanager
def sole_writer_of_file(path: str | os.PathLike[str]) -> Iterator[None]:
    """Holds the exclusive right to write a file; raises `InUseError` if another writer has it."""
    resolved = Path(os.path.realpath(path))
    # The lock file lies beside it, named by a digest, since name plus suffix could be too long.
    digest = hashlib.sha256(os.fsencode(resolved.name)).hexdigest()[:16]
    refusal = f"{path}: another process is writing it; wait for its end, or choose another name."
    with _hold_lock(resolved.parent / f".{digest}{WRITER_LOCK}", refusal, makes_folder=False):
        yield


def holding[Function: Callable[..., Any]](
    argument: str, hold: Callable[[Any], contextlib.AbstractContextManager[None]] = sole_writer
) -> Callable[[Function], Function]:
    """Returns a decorator that makes each call of a function the sole writer of a folder.

    Args:
        argument: the name of the function's parameter that is the folder, or that is a
            configuration object with the attribute `folder`.
        hold: a function of the folder that returns the context manager that locks it.
    """

    def decorate(function: Function) -> Function:
        """Wraps a function so that each call holds the lock of the folder that it is passed."""

        @functools.wraps(function)
        def call(*values: Any, **named: Any) -> Any:
            arguments_by_name = inspect.signature(function).bind(*values, **named).arguments
            folder_or_config = arguments_by_name.get(argument)
            folder = getattr(folder_or_config, "folder", folder_or_config)
            with hold(folder):
                return function(*values, **named)

        return cast(Function, call)

    return decorate


def describe_use(folder: str | os.PathLike[str]) -> str:
    """Returns the message for a folder that another writer has."""
    return f"{folder}: is in use by another process; wait for its end, or choose another folder."


@contextlib.contextmanager
def _hold_lock(lock: Path, refusal: str, *, makes_folder: bool) -> Iterator[None]:
    """Holds a temporary lock file; a thread that already holds it may enter again.

    Raises `InUseError` with the message `refusal` if another process or thread holds the lock.
    `makes_folder` is whether to create the lock's folder if it is missing.
    """
    thread = threading.get_ident()
    if _holders.get(lock) == thread:  # a nested call; a second lock would be refused
        yield
        return
    with contextlib.ExitStack() as stack:
        # If no lock can be made, go on without: the caller's own write gives a clearer error.
        with contextlib.suppress(OSError):
            if makes_folder:
                lock.parent.mkdir(parents=True, exist_ok=True)
            stack.enter_context(_temporary_lock(lock, refusal))
            _holders[lock] = thread
            stack.callback(_holders.pop, lock)
        yield


@contextlib.contextmanager
def _temporary_lock(path: Path, refusal: str) -> Iterator[None]:
    """Locks a file, and removes it at the end; raises ``InUseError(refusal)`` if it is locked.

    The folder itself is not locked, since NFS does not show such a lock to other machines.
    """
    import filelock

    lock = filelock.FileLock(
        path,
        timeout=_RETRY_SECONDS,
        mode=path.parent.stat().st_mode & 0o666,  # Whoever may write the folder may lock it.
        fallback_to_soft=False,  # A soft lock would outlast a killed process.
    )
    try:
        lock.acquire()
    except filelock.Timeout:
        raise InUseError(refusal) from None
    except OSError as error:
        # On a file system without locks, remove the file that the attempt has created. After a
        # PermissionError it is another user's, and stays.
        if not isinstance(error, PermissionError):
            path.unlink(missing_ok=True)
        raise
    with contextlib.ExitStack() as stack:
        stack.callback(lock.release)
        # Training runs write a heartbeat into the lock file, and take over a lock whose heartbeat
        # has stopped (`runs.folder_lock`). Erase a dead holder's, or this process would look hung.
        os.truncate(path, 0)
        locked_status = path.stat()
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                # After such a takeover, the path is the new holder's file, which must stay.
                if os.path.samestat(locked_status, path.stat()):
                    path.unlink()  # while it is locked, so that nobody else holds the removed file
