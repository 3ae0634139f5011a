"""Notices a signal to any process of a run: between two steps, or during a long evaluation."""

import os
import signal
import threading
from collections.abc import Callable

import jax
from jax.experimental import multihost_utils

from .. import processes
from ..guards import interruption, user_warnings

_POLL_SECONDS = 1.0
# After a signal, the loop has this long to come to its next step and save there. It is a tenth of
# the grace period of Slurm and Kubernetes.
_PATIENCE_SECONDS = 3.0
_NOTICE_KEY = "RECEIVED_PREEMPTION_NOTICE"  # which JAX's handler of SIGTERM sets in the coordinator


class _PreemptionPolls:
    """Asks JAX's preemption service whether to stop; the processes agree by counting their polls.

    JAX stops at the number after the largest that any process has passed to it, or at 1 if none
    has. With step numbers, a resumed run would miss a SIGTERM that arrives while it compiles.
    """

    def __init__(self) -> None:
        self._count = 0

    def align(self) -> None:
        """Gives all processes one count; an earlier block may have failed in only some of them."""
        self._count = processes.largest(self._count)

    def should_stop(self) -> bool:
        """Returns True in the same poll of all processes, after SIGTERM to any."""
        self._count += 1
        return multihost_utils.reached_preemption_sync_point(self._count)


_POLLS = _PreemptionPolls()  # one for each process, as there is one preemption service


class Signals(interruption.Interruption):
    """A context that records SIGTERM and Ctrl-C to any process; all processes must enter it."""

    def __init__(self) -> None:
        if jax.distributed.is_initialized():  # JAX's own handler of SIGTERM must stay.
            super().__init__((signal.SIGINT,))
        else:
            super().__init__()
        self._has_announced = False
        _POLLS.align()
        self._has_old_notice = _has_notice()  # JAX never withdraws it.

    def poll(self) -> signal.Signals | None:
        """Returns the signal to stop for, or None; call it once a step, in every process.

        It does not wait for the others. JAX's preemption service makes all processes return a
        signal in the same call, so that they stop at the same step.
        """
        if self.received and not processes.are_several():
            return self.received
        self._announce()
        if _POLLS.should_stop():
            return self.received or signal.SIGTERM  # Another process may have received it.
        return None

    def find(self) -> signal.Signals | None:
        """Returns the signal that any process has received, which others may notice later."""
        return (self.received or signal.SIGTERM) if self.has_come() else None

    def agree(self) -> signal.Signals | None:
        """Returns the signal to stop for, or None; all processes call it, and wait for each other.

        If any process knows of a signal, each returns the one that it has received itself, or else
        that of another process.
        """
        known_signal = self.poll() or self.find()
        signal_number = processes.largest(known_signal or 0)  # the maximum over all processes
        if not signal_number:
            return None
        return self.received or signal.Signals(signal_number)

    def has_come(self) -> bool:
        """Returns whether any process has received a signal; any thread may ask at any time."""
        self._announce()
        return bool(self.received) or (not self._has_old_notice and _has_notice())

    def _announce(self) -> None:
        """Passes a Ctrl-C on to the other processes, once.

        JAX's preemption service broadcasts only SIGTERM, so this process sends itself one.
        """
        if self.received and processes.are_several() and not self._has_announced:
            self._has_announced = True
            os.kill(os.getpid(), signal.SIGTERM)


class SaveWhenSignaled:
    """A context whose thread calls `save` every few seconds, once `has_signal` returns True.

    A job is killed soon after SIGTERM, so it cannot wait for the end of a long evaluation.
    """

    def __init__(self, has_signal: Callable[[], bool], save: Callable[[], None]):
        self._has_signal, self._save = has_signal, save
        self._left = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="signals", daemon=True)

    def __enter__(self) -> "SaveWhenSignaled":
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Ends the thread, and waits for a save that it has begun."""
        self._left.set()
        self._thread.join()

    def _watch(self) -> None:
        """Waits for a signal, and then calls `save` periodically, until the context exits."""
        # `wait` sleeps, and returns True as soon as the context has exited.
        while not self._left.wait(_POLL_SECONDS) and not self._has_signal():
            pass
        while not self._left.wait(_PATIENCE_SECONDS):
            try:
                self._save()
            except Exception as error:  # The loop may donate the arrays at any moment.
                user_warnings.log(f"could not save before the next step ({error}).")
                return


def _has_notice() -> bool:
    """Whether JAX's coordinator has recorded a SIGTERM to any process of this job."""
    if not jax.distributed.is_initialized():
        return False
    try:
        processes.coordinator().key_value_try_get(_NOTICE_KEY)
    except jax.errors.JaxRuntimeError:  # There is no such key.
        return False
    return True
