"""Interruption: SIGINT and SIGTERM take effect after a training step, closed pipes end quietly.

A cluster sends SIGTERM before it kills, a person presses Ctrl-C.  Inside `Interruption` a signal
only sets a flag, which the training loop reads after each step. A further Ctrl-C acts as usual. A
further SIGTERM does not: launchers such as ``uv run`` pass on the one that the whole job has got.

Both signals usually reach every process of a job. Workers must keep running until the main process
has saved, so they start inside `shield_children`, and call `exit_with_parent`.
"""

import contextlib
import contextvars
import errno
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Iterator

from .texts import show

_SIGPIPE = 13  # `signal` lacks it on Windows
_STOP_SIGNALS = signal.SIGINT, signal.SIGTERM

_active: list["Interruption"] = []  # the contexts that the main thread is in, outermost first
_is_inside = contextvars.ContextVar("is_inside", default=False)  # a context, in this thread


class Interruption:
    """Context in which SIGINT and SIGTERM are recorded instead of ending the process.

    Only the main thread may handle signals; in other threads the context does nothing. Nested
    contexts all record the signal.

    Attributes:
        received: the first signal that came, or None.
        is_nested: whether this thread was in another such context already.
    """

    def __init__(self, signals: tuple[signal.Signals, ...] = _STOP_SIGNALS):
        self._signals = signals
        self.received: signal.Signals | None = None
        self.is_nested = False
        self._previous = {}

    def __enter__(self) -> "Interruption":
        """Installs the signal handlers, in the main thread only, and saves the previous ones."""
        self.is_nested = _is_inside.get()
        _is_inside.set(True)
        if threading.current_thread() is threading.main_thread():
            for number in self._signals:
                self._previous[number] = signal.signal(number, self._note)
            _active.append(self)
        return self

    def __exit__(self, *exception) -> None:
        _is_inside.set(self.is_nested)
        self._restore()
        if self in _active:
            _active.remove(self)

    def _note(self, number, frame) -> None:
        """The signal handler: records the first signal in every active context."""
        del frame
        is_repeated = any(context.received for context in _active)
        for context in _active:
            context.received = context.received or signal.Signals(number)
        # Ctrl-C after an earlier signal acts at once: restore the former handlers, and resend it.
        if is_repeated and number == signal.SIGINT:
            for context in reversed(_active):
                context._restore()
            signal.raise_signal(signal.SIGINT)

    def _restore(self) -> None:
        """Reinstalls the signal handlers that `__enter__` replaced."""
        while self._previous:
            number, handler = self._previous.popitem()
            # None stands for a handler that was not installed from Python; it cannot be put back.
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


@contextlib.contextmanager
def shield_children() -> Iterator[None]:
    """Blocks SIGINT and SIGTERM in the threads and processes that start in this context.

    They inherit the signal mask, which, unlike a handler, also protects them during their imports.
    The calling process loses no signal, but may not handle it until the context exits.
    """
    if not hasattr(signal, "pthread_sigmask"):  # Windows
        yield
        return
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def exit_with_parent() -> None:
    """Makes this `multiprocessing` worker exit when its parent dies or terminates it."""
    parent = multiprocessing.parent_process()
    assert parent is not None

    def wait_for_death() -> None:
        parent.join()
        os._exit(1)

    def wait_for_terminate() -> None:
        # At exit, `multiprocessing` sends SIGTERM to its daemons and waits without a timeout.
        while signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent.pid:
            pass
        os._exit(128 + signal.SIGTERM)  # the shell's status for death by a signal

    threading.Thread(target=wait_for_death, daemon=True).start()
    # Blocking no signal just reads the mask. If `shield_children` has blocked SIGTERM, the parent's
    # SIGTERM takes effect only through this thread.
    if sys.platform == "linux" and signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, []):
        threading.Thread(target=wait_for_terminate, daemon=True).start()


@contextlib.contextmanager
def exit_on_sigterm() -> Iterator[None]:
    """Lets SIGTERM unwind the stack as Ctrl-C does, so that clean-up code runs.

    It does nothing outside the main thread, or if the program handles or ignores the signal.

    Raises:
        SystemExit: with status 143, when the signal comes.
    """
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


@contextlib.contextmanager
def closed_pipe() -> Iterator[None]:
    """Ends the program without a traceback when nobody reads its output, as behind ``| head``.

    Raises:
        SystemExit: with status 141, as after SIGPIPE; with 2 if the output goes to a full disk,
            which the program has already reported.
    """
    try:
        try:
            yield
        finally:
            show(end="")  # Python's own flush at the end could only complain
    except OSError as error:
        # Without a file name, the failed write was to an open stream such as standard output.
        is_full = error.errno == errno.ENOSPC and not error.filename
        if not is_full and not isinstance(error, BrokenPipeError):
            raise
        # Python flushes both streams again at exit, which would fail once more.
        nowhere = os.open(os.devnull, os.O_WRONLY)
        for stream in (sys.__stdout__, sys.__stderr__):
            if stream is not None:
                os.dup2(nowhere, stream.fileno())
        sys.exit(2 if is_full else 128 + _SIGPIPE)
