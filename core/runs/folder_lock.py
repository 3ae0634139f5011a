"""Allows one training run at a time in a folder, also if the run has several processes.

The operating system's lock ends with a dead process, but not with a frozen one, and a bucket has no
locks. So the holder also has a lease: it rewrites the lock file every few seconds. A second
training is refused if it sees the file change, and takes over if it does not. A holder that thaws
learns of that by `check`, which it calls before it changes the folder. In a bucket, every write of
the lock file is conditional, so that a holder that froze while renewing cannot take it back.

A bucket is cloud object storage. A frozen process is alive but suspended, and it thaws when it runs
again. A successor is the run that has taken the folder over from a frozen holder.
"""

import abc
import contextlib
import itertools
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from .. import processes
from ..files import locks
from . import buckets
from .checkpoint_folder import Location, is_in_bucket, locate

_RENEW_SECONDS = 2.0  # Google Cloud Storage allows one write to an object per second.
_FROZEN_SECONDS = 10.0  # Five missed renewals. A restart waits so long for a frozen writer.

_leases: dict[str, "_Lease"] = {}  # that this process holds, by their folders


@contextlib.contextmanager
def hold(folder: str | os.PathLike[str], *, may_nest: bool = True) -> Iterator[None]:
    """Keeps other trainings out of a folder; all processes of this one must enter the block.

    Args:
        folder: a folder or bucket.
        may_nest: whether the calling thread may hold the folder already.

    Raises:
        ValueError: in all processes, if the folder is in use.
    """
    with contextlib.ExitStack() as stack:
        is_in_use = False
        if processes.is_first():  # the only one that changes the folder's entries
            try:
                stack.enter_context(_hold_in_this_process(_name(folder), may_nest))
            except locks.InUseError:
                is_in_use = True
        if processes.largest(is_in_use):  # all learn of it, or the others would wait for the first
            raise locks.InUseError(locks.describe_use(folder))
        yield


def holding[Function: Callable[..., Any]](argument: str) -> Callable[[Function], Function]:
    """Returns the decorator `locks.holding`, for a function that all processes of a training call.

    Such a function also writes logs, so its folder must be on a disk.
    """

    def hold_on_disk(folder: Any) -> contextlib.AbstractContextManager[None]:
        """Returns the context `hold(folder)`; raises `ValueError` for a bucket's URL."""
        # `pathlib.Path` drops one slash of a URL.
        if is_in_bucket(folder) or os.fspath(folder).startswith("gs:/"):
            raise ValueError(
                f"`{argument}` must be on a disk, since a run appends to its logs, got {folder}; "
                "mount the bucket, or train with `Checkpointer`, which writes to buckets."
            )
        return hold(folder)

    return locks.holding(argument, hold=hold_on_disk)


def check(folder: str | os.PathLike[str], *, needs_proof: bool = False) -> None:
    """Checks that no other training has taken over this folder, or one above it.

    Raises:
        locks.InUseError: if one has.
        OSError: with `needs_proof`, if one may have, and the lock file cannot be read.
    """
    for name, lease in list(_leases.items()):
        # Only a lease on this folder, or on one above it, matters.
        if not f"{_name(folder)}/".startswith(f"{name}/"):
            continue
        if lease.is_lost():
            raise locks.InUseError(
                f"{name}: another process has taken this folder over while this one was frozen, "
                "so this one stops without saving. To train both, give each its own folder."
            )
        if needs_proof and lease.has_expired():
            raise OSError(f"{name}: its lock file cannot be renewed")


def check_together(folder: str | os.PathLike[str]) -> None:
    """Calls `check` in all processes of a training, and raises in all if it raises in one.

    Only the first process has the lease. If it raised alone, the others would wait for it.
    """
    try:
        check(folder)
    except locks.InUseError:
        processes.largest(True)
        raise
    if processes.largest(False):
        raise locks.InUseError(locks.describe_use(folder))


def _name(folder: str | os.PathLike[str]) -> str:
    """Returns the canonical path of a folder, which is its key in `_leases`."""
    return os.fspath(folder).rstrip("/") if is_in_bucket(folder) else os.path.realpath(folder)


@contextlib.contextmanager
def _hold_in_this_process(folder: str, may_nest: bool) -> Iterator[None]:
    """Takes a folder's lock and lease in this process; raises `InUseError` if it is held."""
    if folder in _leases:  # This process holds it already; only the same thread may enter again.
        if not may_nest or _leases[folder].thread != threading.get_ident():
            raise locks.InUseError
        yield
        return
    file = locate(folder) / locks.WRITER_LOCK
    with contextlib.ExitStack() as stack:
        if is_in_bucket(folder):
            lease = _BucketLease(file)
        else:
            lease = _DiskLease(file)
            try:
                stack.enter_context(locks.sole_writer(folder))
            except locks.InUseError:
                # A frozen holder keeps its lock. Deleting the file lets us lock a new one.
                _remove_if_abandoned(file)
                stack.enter_context(locks.sole_writer(folder))
        _leases[folder] = stack.enter_context(lease)
        stack.callback(_leases.pop, folder)
        yield


def _remove_if_abandoned(file: Location) -> None:
    """Deletes a lock file whose lease is not renewed; raises `InUseError` if it is."""
    try:
        _wait_until_abandoned(file.read_bytes)
        file.unlink()
    except FileNotFoundError:  # Its holder has ended.
        pass
    except OSError as error:  # It is another user's, or the file system hides locked files.
        raise locks.InUseError from error


def _wait_until_abandoned(read: Callable[[], bytes | None]) -> None:
    """Waits until a lock file is gone or stale; raises `locks.InUseError` if it is renewed.

    `read` returns the file's content, or None if it is gone. A live holder changes the content
    every few seconds, so the file is stale once it has stayed the same for `_FROZEN_SECONDS`.
    """
    first_seen = content = read()
    deadline = time.monotonic() + _FROZEN_SECONDS
    while content is not None:
        # An empty file is the lock of other work, or of an earlier release, without a lease.
        if not content or content != first_seen:
            raise locks.InUseError
        if time.monotonic() > deadline:
            return
        time.sleep(_RENEW_SECONDS / 8)
        content = read()


class _Lease(abc.ABC):
    """A context that keeps rewriting a lock file with its own token and a rising number."""

    def __init__(self) -> None:
        """Draws the random token that identifies this holder; entering acquires the lease."""
        self.thread = threading.get_ident()
        self._token = secrets.token_hex(8).encode()
        self._numbers = itertools.count()
        # `_left` is set when the context exits, which stops the renewing thread.
        self._mutex, self._left = threading.Lock(), threading.Event()
        # When the last renewal began, or None while there is no lease. The time of its end would
        # make the lease look fresh to a holder that froze during the renewal and was replaced.
        self._renewed_time: float | None = None
        self._is_lost = False

    def __enter__(self) -> "_Lease":
        start_time = time.time()
        if self._acquire():
            self._renewed_time = start_time
            threading.Thread(target=self._keep_renewing, name="lease", daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        """Stops renewing, and releases the lock file unless the lease has ended or is lost."""
        self._left.set()
        with self._mutex, contextlib.suppress(OSError):
            if self._renewed_time is not None and not self._is_lost:
                self._renewed_time = None
                self._release()

    def is_lost(self) -> bool:
        """Reads the lock file, and returns whether another process has taken the folder over."""
        # An expired lease is renewed at once, before another process can take over.
        self._update(renews=self.has_expired())
        return self._is_lost

    def has_expired(self) -> bool:
        """Returns whether the last renewal is so old that another process may soon take over."""
        renewed_time = self._renewed_time
        # The wall clock, since the monotonic one stops while a machine is suspended.
        return renewed_time is not None and time.time() - renewed_time > _FROZEN_SECONDS / 2

    def _keep_renewing(self) -> None:
        while not self._left.wait(_RENEW_SECONDS):
            self._update(renews=True)

    def _update(self, renews: bool) -> None:
        """Checks whether the lock file is still ours, and with `renews` also renews the lease."""
        with self._mutex:
            if self._renewed_time is None or self._is_lost:
                return
            start_time = time.time()
            try:
                self._is_lost = not self._compare_and_renew(renews)
            except FileNotFoundError:
                # Either a successor has come and finished, or somebody has just deleted the file.
                # Only an expired lease can have had a successor.
                self._is_lost = self.has_expired()
                self._renewed_time = None  # In both cases, the lease ends.
            except OSError:  # A network failure proves nothing; the next renewal tries again.
                pass
            else:
                if renews:
                    self._renewed_time = start_time

    def _next_content(self) -> bytes:
        return b"%s %d\n" % (self._token, next(self._numbers))

    @abc.abstractmethod
    def _acquire(self) -> bool:
        """Writes the lock file; returns False if the folder has no lease, as a read-only one."""

    @abc.abstractmethod
    def _compare_and_renew(self, renews: bool) -> bool:
        """Returns whether the file still has this lease's token; if so, `renews` rewrites it."""

    @abc.abstractmethod
    def _release(self) -> None:
        """Removes the lock file."""


class _DiskLease(_Lease):
    """A lease in the file of `locks.sole_writer`."""

    def __init__(self, file: Location):
        super().__init__()
        self._file = file

    def _acquire(self) -> bool:
        """Writes the token into the existing lock file; returns False if that fails."""
        try:
            with self._file.open("r+b") as file:
                file.write(self._next_content())
        except OSError:  # A disk that is read-only or has no locks has no lock file.
            return False
        return True

    def _compare_and_renew(self, renews: bool) -> bool:
        """Returns whether the lock file still has our token; if so, `renews` rewrites it."""
        # One descriptor reads and writes, so that a successor's file is never touched.
        with self._file.open("r+b") as file:
            if not file.read().startswith(self._token):
                return False
            if renews:
                file.seek(0)
                file.write(self._next_content())
        return True

    def _release(self) -> None:
        """`locks.sole_writer` removes the file."""


class _BucketLease(_Lease):
    """A lease in a bucket, where it is the only lock."""

    def __init__(self, file: Location):
        super().__init__()
        self._file = buckets.SharedFile(file)

    def _acquire(self) -> bool:
        """Waits out a stale lease and writes our token; returns False in a read-only bucket.

        Raises `locks.InUseError` if another process holds the lease or gets it first. `replace` is
        a conditional write: it returns False if the file has changed since it was read.
        """
        _wait_until_abandoned(self._file.read)
        try:
            is_written = self._file.replace(self._next_content())
        except OSError:  # The bucket is read-only.
            return False
        # A refused write means that another process was faster, unless the file has our own token.
        if not is_written and not self._compare_and_renew(renews=False):
            raise locks.InUseError
        return True

    def _compare_and_renew(self, renews: bool) -> bool:
        """Returns whether the lock file still has our token; if so, `renews` rewrites it.

        `replace` is a conditional write: it returns False if the file has changed since it was
        read. Raises `FileNotFoundError` if the lock file is gone.
        """
        content = self._file.read()
        if content is None:
            raise FileNotFoundError
        if not content.startswith(self._token):
            return False
        if renews and not self._file.replace(self._next_content()):
            # Either a successor has written it, or an earlier attempt of ours has arrived late.
            return self._compare_and_renew(renews)
        return True

    def _release(self) -> None:
        if self._compare_and_renew(renews=False):
            self._file.replace(None)
