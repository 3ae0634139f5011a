"""Checkpoints for a user's own multi-host loop: by time, on SIGTERM, and with a stall timeout.

This file decides when to save. `state_parts` decides what, and `checkpoint_store` writes it in the
background, each process its own shards. `preemption` chooses the step at which all processes stop,
and `resumption` restores on any number of nodes.
"""

import contextlib
import math
import operator
import os
import signal
import sys
import threading
import weakref
from typing import Any, NoReturn

from .. import processes
from ..files import locks
from ..guards.texts import show
from ..mesh_nodes import loop_checkpoints, replica_axes, shared_state, state_parts
from ..runs import checkpoint, checkpoint_folder, folder_lock, shared_folder
from ..runs.checkpoint_store import Store
from ..runs.failed_saves import FailedSaves
from ..runs.watchdog import Watchdog
from . import preemption
from .histories import Histories
from .save_schedule import SaveSchedule
from .snapshot import Snapshot

# How long the processes' threads wait for each other after a signal; they notice it within 1 s.
_AGREEMENT_SECONDS = 3.0


class Checkpointer:
    """Saves and resumes your own training loop, on one host or many.

    Inside the ``with`` block, every process calls `restore` once, and `step` after each training
    step. The last finished step is saved when the block ends. That includes an exception, unless
    the state has been donated since, or another process is still training. The next run resumes
    there, so check weights that you may reject before you pass them to `step`. On SIGTERM or Ctrl-C
    to any process, all processes save the same step and exit with status 143 or 130: in the next
    `step` or `save`, or at the end of the block. A periodic save that fails is logged, and training
    continues.

    The state may hold arrays, Linen, NNX and Equinox models, random keys, NumPy generators,
    numbers, strings, bytes, and lists and dicts that grow. Each process gets its own values back.

    Args:
        folder: a folder or bucket that all hosts share; entering the block checks that, and that
            no other run is using it.
        every_seconds: the training time between two checkpoints, which a failure can lose.
        timeout: the seconds without a `step` or `save` after which the process exits with status 1,
            once `restore` has been called. It must cover any evaluation inside the block, and
            writing the last checkpoint. In a notebook, a long wait is only reported.
        start_timeout: the timeout for restoring, compiling and the first step; by default
            `timeout`.
        keep: the number of newest checkpoints to keep. After divergence, the last finite one stays
            too.
        shared_only: whether periodic checkpoints of `diloco` omit each node's inner moments and
            quantization error, which then restart from zero. They are written at the end of a
            round. SIGTERM still saves the full state.
        sync_every: the number of steps in a round, for `shared_only`: the value passed to
            `diloco`, times any gradient accumulation steps.

    Example:
        >>> from gossamer.core import training
        >>> with training.Checkpointer("checkpoints") as checkpointer:
        ...     first_step, state = checkpointer.restore({"weights": jnp.zeros(2)})
        ...     for step in range(first_step, 3):
        ...         state = {"weights": state["weights"] + 1}
        ...         checkpointer.step(step + 1, state)
        >>> state["weights"].tolist()
        [3.0, 3.0]
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        *,
        every_seconds: float = 600.0,
        timeout: float = 1800.0,
        start_timeout: float | None = None,
        keep: int = 2,
        shared_only: bool = False,
        sync_every: int = 14,
    ):
        start_timeout = timeout if start_timeout is None else start_timeout
        _check_seconds(every_seconds=every_seconds, timeout=timeout, start_timeout=start_timeout)
        for name, value in ("keep", keep), ("sync_every", sync_every):
            if not isinstance(value, int) or value < 1:
                raise ValueError(f"`{name}` must be an integer of at least 1, got {value!r}.")
        is_in_bucket = checkpoint_folder.is_in_bucket(folder)
        self._folder = os.fspath(folder) if is_in_bucket else os.path.abspath(folder)
        self._every_seconds, self._keep = every_seconds, keep
        self._timeout, self._start_timeout = timeout, start_timeout
        self._shared_only = shared_only
        self._stride = sync_every if shared_only else 1
        self._store: Any = None  # inside the block
        self._schedule: SaveSchedule | None = None  # after `restore`, until the last save
        self._step = 0
        self._latest: Snapshot | None = None  # of that step, unless it was restored

    def __enter__(self) -> "Checkpointer":
        self._step, self._plain_nodes, self._saved_replica_sizes = 0, None, []
        # The snapshot and the step of the last write that has begun and not failed. The reference
        # is weak, so that an old state takes no memory.
        self._started: tuple[weakref.ref[Snapshot], int] | None = None
        self._tried_on_signal = -1  # the last step that `_save_on_signal` has tried
        self._may_repeat_step = False  # after `save`, which may come before `step`
        self._write_error: OSError | None = None  # of a folder that can only be read
        self._histories, self._failures = Histories(), FailedSaves()
        self._saving = threading.RLock()  # against the threads that save on a timeout or a signal
        with contextlib.ExitStack() as stack:
            self._watchdog = stack.enter_context(Watchdog(self._timeout, "timeout", self._rescue))
            self._watchdog.reset(self._start_timeout)
            self._signals = preemption.Signals()
            stack.enter_context(self._signals)
            shared_folder.require(self._folder)
            try:
                stack.enter_context(folder_lock.hold(self._folder, may_nest=False))
            except locks.InUseError as error:
                remedy = "To read a checkpoint of a running job, use `gossamer.from_checkpoint`."
                raise locks.InUseError(f"{error} {remedy}") from None
            self._store = Store(
                self._folder,
                loop_checkpoints.LAYOUT,
                keep=self._keep,
                is_collective=True,
                write_seconds=self._every_seconds + self._timeout,
            )
            self._signal_thread = stack.enter_context(
                preemption.SaveWhenSignaled(self._signals.has_come, self._save_on_signal)
            )
            self._contexts = stack.pop_all()
        self._watchdog.pause()  # A block for the best model may wait for hours until it saves.
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            self._watchdog.reset()
            self._signal_thread.stop()
            if error is None:
                self._finish()
            elif self._schedule is not None:
                self._finish_after(error)
        finally:
            self._store = self._schedule = self._latest = None
            self._contexts.close()

    def restore(self, template: Any, *, step: int | None = None) -> tuple[int, Any]:
        """Loads the newest good checkpoint; a state of `across_nodes` fits any number of nodes.

        It goes back to an earlier checkpoint if the newest is damaged or has diverged. The next
        save renames the later ones to "<step>-skipped-<n>"; they are never deleted. In the run
        folder of `fit`, it loads those checkpoints, unless it has saved its own there.

        Args:
            template: the state of a new run, such as ``(params, optimizer.init(params))``. An entry
                that is ``...`` is saved later, but not restored.
            step: the saved step to load instead. Pass it at the start, or later to roll back.

        Returns:
            The number of finished steps and the state; 0 and `template` without a checkpoint.

        Raises:
            TypeError: if `template` holds something that cannot be saved.
            ValueError: if all checkpoints are damaged or are of another model, if `step` is not
                saved, or if the processes saved different data positions and their number has
                changed.
            OSError: if the folder cannot be listed, or has no checkpoint and cannot be written.
        """
        self._require_block("restore")
        if self._schedule is None:
            self._watchdog.reset(self._start_timeout)
        step = None if step is None else operator.index(step)
        state_parts.check(template, "template")
        if self._shared_only:
            shared_state.select(template)  # raises now, rather than at the first checkpoint
        with self._saving:
            self._collect_write()
            found = self._restore_of_fit(template, step) or loop_checkpoints.restore(
                self._store, template, step
            )
            if self._schedule is None:
                self._write_error = self._store.find_write_error()
            # With a checkpoint, the program may only want to read; `step` raises otherwise.
            if self._write_error and not found:
                raise self._write_error
            self._step, (state, self._saved_replica_sizes) = found or (0, (template, []))
            self._plain_nodes = state_parts.find_plain_nodes(template)
            self._latest, self._started, self._may_repeat_step = None, None, False
        self._schedule = SaveSchedule(self._every_seconds, self._stride, self._step)
        return self._step, state

    def step(self, steps_done: int, state: Any) -> None:
        """Records a finished step, and starts a checkpoint if one is due.

        Args:
            steps_done: the number of steps finished since the start of training.
            state: the state after those steps, a tree like the template of `restore`.

        Raises:
            SystemExit: after saving, if any process has received SIGTERM or Ctrl-C.
            OSError: if the folder is read-only, or if at least three saves in a row have failed,
                for more than ten minutes.
        """
        if self._schedule is None:
            raise ValueError("`restore` must be called before `step`, inside the `with` block.")
        if self._write_error:
            raise self._write_error
        steps_done = operator.index(steps_done)
        if steps_done < self._step + (not self._may_repeat_step):
            raise ValueError(
                f"`steps_done` must be above {self._step}, got {steps_done}; start the loop at the "
                "step that `restore` returns, and pass `step + 1`."
            )
        snapshot = Snapshot(steps_done, state, self._histories)
        self._latest, self._step, self._may_repeat_step = snapshot, steps_done, False
        if self._saved_replica_sizes:  # only in the first step
            replica_axes.report_change(self._saved_replica_sizes, state)
            self._saved_replica_sizes = []
        if received := self._signals.poll():
            self._schedule = None  # so that leaving the block does not try again
            self._save_and_wait(snapshot)
            self._exit_on(received)
        if steps_done >= self._schedule.next_step:
            snapshot.wait()  # JAX dispatches steps ahead of the devices.
            self._collect_write(seconds=0)
            if self._schedule.decide(steps_done, self._store.is_saving()):
                self._save_periodically(snapshot)
        # Only now: the first decision waits for the host that is slowest to compile.
        self._watchdog.reset()

    def save(self, steps_done: int, state: Any) -> None:
        """Saves the full state now, and waits until it is written; all processes must call it.

        It needs no `restore`. The checkpoint counts toward `keep` like any other.

        Args:
            steps_done: the number of finished steps, at least that of the last `restore` or `step`.
            state: the state after those steps.

        Raises:
            SystemExit: after saving, if any process has received SIGTERM or Ctrl-C. Inside another
                `Checkpointer` or `fit`, a block without `restore` leaves that to the outer one.
            OSError: if the write has failed; the checkpointer stays usable.
        """
        self._require_block("save")
        steps_done = operator.index(steps_done)
        if steps_done < self._step:
            raise ValueError(
                f"`steps_done` must be at least {self._step}, got {steps_done}; to go back, call "
                "`restore` with `step` first."
            )
        if self._plain_nodes is None:
            state_parts.check(state, "state")
            self._plain_nodes = state_parts.find_plain_nodes(state)
        snapshot = Snapshot(steps_done, state, self._histories)
        self._may_repeat_step |= steps_done > self._step
        self._latest, self._step = snapshot, steps_done
        self._watchdog.reset()
        try:
            self._save_and_wait(snapshot)
            # The outer loop must first hand over its own state, which may be newer than its last.
            is_auxiliary = self._signals.is_nested and self._schedule is None
            if not is_auxiliary and (received := self._signals.agree()):
                self._schedule = None  # so that leaving the block does not try again
                self._exit_on(received)
        finally:
            if self._schedule is None:
                self._watchdog.pause()
            else:
                self._watchdog.reset()

    def _restore_of_fit(
        self, template: Any, step: int | None
    ) -> tuple[int, loop_checkpoints.Restored] | None:
        """Loads a checkpoint of `fit`; None if the folder has none, or has some of our own."""
        if checkpoint_folder.is_in_bucket(self._folder):  # which `fit` cannot write to
            return None
        # The store lists every checkpoint of orbax, and so those of `fit` too.
        if set(self._store.list_steps()) - set(checkpoint.steps(self._folder)):
            return None
        for folder in self._folder, os.path.join(self._folder, "checkpoints"):
            if not os.path.isdir(folder) or not checkpoint.steps(folder):
                continue
            if found := checkpoint.restore(folder, template, step=step):
                restored_step, state, _ = found
                self._store.continue_from(restored_step)
                return restored_step, loop_checkpoints.Restored(state, [])
        return None

    def _require_block(self, method: str) -> None:
        if self._store is None:
            raise ValueError(f"`{method}` must be called inside `with Checkpointer(...)`.")

    def _start_saving(self, snapshot: Snapshot, shared_only: bool = False, **options: Any) -> None:
        assert self._plain_nodes is not None
        parts = state_parts.split(snapshot.read(), self._plain_nodes)
        loop_checkpoints.start_saving(self._store, snapshot.step, parts, shared_only, **options)
        self._started = weakref.ref(snapshot), snapshot.step

    def _collect_write(self, seconds: float | None = None) -> None:
        """Waits for a periodic write, at most for `seconds`, and notes how it has ended."""
        with self._saving:
            if self._started is None:
                return
            try:
                self._store.wait(seconds)
            except OSError as error:
                self._failures.note(self._started[1], error)
                self._started = None
            else:
                if not self._store.is_saving():
                    self._failures.clear()

    def _save_periodically(self, snapshot: Snapshot) -> None:
        with self._saving:
            self._collect_write()
            if processes.largest(self._failures.are_lasting()):
                raise self._failures.last_error
            try:
                self._start_saving(snapshot, self._shared_only)
            except OSError as error:
                self._failures.note(snapshot.step, error)
                self._started = None

    def _save_and_wait(self, snapshot: Snapshot | None, **options: Any) -> None:
        """Writes a snapshot, unless a periodic save has; raises if that fails."""
        with self._saving:
            self._collect_write()
            if snapshot is None or self._is_started(snapshot):
                return
            try:
                self._start_saving(snapshot, **options)
                self._store.wait()
            except Exception:
                self._started = None
                raise
            self._failures.clear()

    def _is_started(self, snapshot: Snapshot) -> bool:
        return self._started is not None and self._started[0]() is snapshot

    def _finish(self) -> None:
        """Saves the last step when the block ends without an exception."""
        if self._schedule is not None:
            if obstacle := self._agree_on_last_step(was_interrupted=False):
                raise RuntimeError(self._describe_loss(obstacle))
            self._save_and_wait(self._latest)
        # An outer block has recorded the signal too, and stops after its own save.
        if not self._signals.is_nested and (received := self._signals.find()):
            self._exit_on(received)

    def _finish_after(self, error: BaseException) -> None:
        """Saves the last step if that is safe. The user's exception must not be hidden."""
        try:
            obstacle = self._agree_on_last_step(was_interrupted=True)
            if obstacle is None:
                # A step that the user has saved on purpose stays a regular checkpoint.
                is_new = self._started is None or self._started[1] != self._step
                exception = type(error).__name__ if is_new else None
                self._save_and_wait(self._latest, exception=exception)
        except Exception as failure:
            obstacle = f"saving failed ({failure})"
        if obstacle is not None:
            show(f"gossamer: {self._describe_loss(obstacle)}", file=sys.stderr)
            return
        # A signal to the entire job also kills the workers of the user's data loader.
        received = self._signals.poll() or self._signals.received
        if received and isinstance(error, Exception):
            self._exit_on(received)
        if self._step and processes.is_first():
            show(f"gossamer: step {self._step} is saved in {self._folder}.", file=sys.stderr)

    def _agree_on_last_step(self, was_interrupted: bool) -> str | None:
        """Says why the last step cannot be saved, if any process knows a reason."""
        snapshot = self._latest
        obstacle = snapshot.find_obstacle(was_interrupted) if snapshot else None
        # After an exception, the others may never come: they may be in the next step, or dead.
        seconds = processes.FAILURE_SECONDS if was_interrupted else math.inf
        reports = self._store.exchange("exit", [self._step, obstacle], seconds)
        if reports is None or any(step != self._step for step, _ in reports):
            self._collect_write(processes.FAILURE_SECONDS)  # An earlier step may be nearly written.
            return "the processes did not all stop after that step"
        self._collect_write()
        if snapshot is None or self._is_started(snapshot):
            return None
        return next((obstacle for _, obstacle in reports if obstacle), None)

    def _describe_loss(self, obstacle: str) -> str:
        try:
            steps = self._store.list_steps()
        except Exception:  # The outage that has prevented the save goes on.
            return f"step {self._step} is not saved in {self._folder}, because {obstacle}."
        if self._step in steps:  # by a periodic save
            return f"step {self._step} is saved in {self._folder}, but {obstacle}."
        on_disk = (
            f"the newest checkpoint is step {steps[-1]}" if steps else "there is no checkpoint"
        )
        return f"step {self._step} is not saved, because {obstacle}; {on_disk} in {self._folder}."

    def _rescue(self) -> None:
        """Saves for the watchdog, before it ends a process whose loader or evaluation hangs."""
        snapshot = self._latest
        if snapshot is None or processes.are_several():
            return
        self._collect_write()
        obstacle = None if self._is_started(snapshot) else snapshot.find_obstacle_now()
        if obstacle is None:
            self._save_and_wait(snapshot)
            show(f"gossamer: step {snapshot.step} is saved in {self._folder}.", file=sys.stderr)
        else:
            show(f"gossamer: {self._describe_loss(obstacle)}", file=sys.stderr)

    def _save_on_signal(self) -> None:
        """Saves from another thread, while the loop is too busy to come to its next `step`."""
        with self._saving:
            snapshot = self._latest
            if snapshot is None or snapshot.step <= self._tried_on_signal:
                return
            self._tried_on_signal = snapshot.step
            obstacles = self._store.exchange(
                f"signal/{snapshot.step}", snapshot.find_obstacle_now(), _AGREEMENT_SECONDS
            )
            if obstacles is None or any(obstacles):
                return
            self._save_and_wait(snapshot, are_devices_busy=True)
        if processes.is_first():
            show(f"gossamer: step {snapshot.step} is saved in {self._folder}.", file=sys.stderr)

    def _exit_on(self, received: signal.Signals) -> NoReturn:
        if self._latest is not None and processes.is_first():
            show(
                f"Received {received.name}: saved step {self._step} in {self._folder}; the next "
                "start continues from there.",
                file=sys.stderr,
            )
        raise SystemExit(128 + received)


def _check_seconds(**arguments: float) -> None:
    for name, value in arguments.items():
        if not isinstance(value, int | float) or not 0 < value < math.inf:
            raise ValueError(f"`{name}` must be a positive number of seconds, got {value!r}.")
