"""One training at a time in a run folder, also where a training has several processes.

The operating system's lock ends with a dead process, but not with a frozen one, and a bucket has no
locks. So the holder also has a lease: it rewrites the lock file every few seconds. A second
training is refused if it sees the file change, and takes over if it does not. A holder that thaws
learns of that by `check`, which it calls before it changes the folder.
"""

import contextlib
import functools
import itertools
import os
import secrets
import threading
import time
from collections.abc import Iterator

from .. import processes
from ..files import locks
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
                stack.enter_context(_hold_alone(_name(folder), may_nest))
            except locks.InUseError:
                is_in_use = True
        if processes.largest(is_in_use):  # all learn of it, or the others would wait for the first
            raise locks.InUseError(locks.describe_use(folder))
        yield


holding = functools.partial(locks.holding, hold=hold)
"""The decorator `locks.holding`, for a function that all processes of a training call."""


def check(folder: str | os.PathLike[str]) -> None:
    """Raises `locks.InUseError` if another training has taken over this folder, or one above it."""
    for name, lease in list(_leases.items()):
        if f"{_name(folder)}/".startswith(f"{name}/") and lease.is_lost():
            raise locks.InUseError(
                f"{name}: another process has taken this folder over while this one was frozen, "
                "so this one stops without saving. To train both, give each its own folder."
            )


def _name(folder: str | os.PathLike[str]) -> str:
    return os.fspath(folder).rstrip("/") if is_in_bucket(folder) else os.path.realpath(folder)


@contextlib.contextmanager
def _hold_alone(folder: str, may_nest: bool) -> Iterator[None]:
    if folder in _leases:
        if not may_nest or _leases[folder].thread != threading.get_ident():
            raise locks.InUseError
        yield
        return
    file = locate(folder) / locks.WRITER_LOCK
    with contextlib.ExitStack() as stack:
        if is_in_bucket(folder):
            _wait_until_abandoned(file)
        else:
            try:
                stack.enter_context(locks.sole_writer(folder))
            except locks.InUseError:
                _wait_until_abandoned(file)
                stack.enter_context(locks.sole_writer(folder))
        _leases[folder] = stack.enter_context(_Lease(file))
        stack.callback(_leases.pop, folder)
        yield


def _wait_until_abandoned(file: Location) -> None:
    """Removes a lock file that nobody renews; raises `locks.InUseError` if its holder is alive."""
    try:
        first_seen, deadline = file.read_bytes(), time.monotonic() + _FROZEN_SECONDS
        while time.monotonic() < deadline:
            # An empty file is the lock of other work, or of an earlier release, without a lease.
            if not first_seen or file.read_bytes() != first_seen:
                raise locks.InUseError
            time.sleep(_RENEW_SECONDS / 8)
        file.unlink()
    except FileNotFoundError:  # Its holder has ended, or there was none.
        pass
    except OSError as error:  # It is another user's, or the file system hides locked files.
        raise locks.InUseError from error


class _Lease:
    """A context that keeps rewriting a lock file with its own token and a rising number."""

    def __init__(self, file: Location):
        self.thread = threading.get_ident()
        self._file, self._token = file, secrets.token_hex(8).encode()
        self._numbers = itertools.count()
        self._mutex, self._left = threading.Lock(), threading.Event()
        self._renewed_time: float | None = None  # None while there is no lease
        self._is_lost = False

    def __enter__(self) -> "_Lease":
        # A disk that is read-only or has no locks has no lock file, and gets no lease.
        with contextlib.suppress(OSError):
            with self._file.open("wb" if is_in_bucket(self._file) else "r+b") as file:
                file.write(self._next_content())
            self._renewed_time = time.time()
            threading.Thread(target=self._keep_renewing, name="lease", daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._left.set()
        if is_in_bucket(self._file) and not self.is_lost():
            with self._mutex, contextlib.suppress(OSError):
                self._renewed_time = None
                self._file.unlink()

    def is_lost(self) -> bool:
        """Returns whether another process has taken over."""
        self._update(renews=False)
        return self._is_lost

    def _keep_renewing(self) -> None:
        while not self._left.wait(_RENEW_SECONDS):
            self._update(renews=True)

    def _update(self, renews: bool) -> None:
        with self._mutex:
            if self._renewed_time is None or self._is_lost:
                return
            # The wall clock, since the monotonic one stops while a machine is suspended.
            was_frozen = time.time() - self._renewed_time > _FROZEN_SECONDS / 2
            try:
                self._is_lost = not self._compare_and_renew(renews)
            except FileNotFoundError:
                # Either the next holder has finished already, or somebody has deleted the file.
                self._is_lost, self._renewed_time = was_frozen, None
            except OSError:  # A network failure proves nothing; the next renewal tries again.
                pass

    def _compare_and_renew(self, renews: bool) -> bool:
        """Returns whether the file still has this lease's token."""
        in_bucket = is_in_bucket(self._file)
        # On a disk, one descriptor reads and writes, so that a successor's file is never touched.
        with self._file.open("rb" if in_bucket else "r+b") as file:
            if not file.read().startswith(self._token):
                return False
            if renews and in_bucket:
                self._file.write_bytes(self._next_content())
            elif renews:
                file.seek(0)
                file.write(self._next_content())
        if renews:
            self._renewed_time = time.time()
        return True

    def _next_content(self) -> bytes:
        return b"%s %d\n" % (self._token, next(self._numbers))
