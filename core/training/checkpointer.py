"""Checkpoints for a user's own multi-host loop: by time, on SIGTERM, and with a stall timeout.

This file decides when to save. `state_parts` decides what, and `checkpoint_store` writes it in the
background, each process its own shards. JAX's preemption service chooses the step at which all
processes stop, and `resumption` restores on any number of nodes.
"""

import contextlib
import math
import operator
import os
import signal
import sys
import threading
from typing import Any, NoReturn

import jax
from jax.experimental import multihost_utils

from .. import interruption, processes
from ..files import locks
from ..guards.texts import show
from ..mesh_nodes import loop_checkpoints, replica_axes, shared_state, state_parts
from ..runs import checkpoint_folder, folder_lock, shared_folder
from ..runs.checkpoint_store import Store
from ..runs.watchdog import Watchdog
from .save_schedule import SaveSchedule
from .snapshot import Snapshot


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


_PREEMPTION = _PreemptionPolls()  # one for each process, as there is one preemption service


class Checkpointer:
    """Saves and resumes your own training loop, on one host or many.

    Inside the ``with`` block, every process calls `restore` once, and `step` after each training
    step. The last finished step is saved when the block ends. That includes an exception, unless
    the state has been donated since, or another process is still training. On SIGTERM or Ctrl-C to
    any process, all processes save the same step and exit with status 143 or 130.

    The state may hold arrays, Linen, NNX and Equinox models, random keys, NumPy generators,
    numbers, strings, bytes, and lists and dicts that grow. Each process gets its own values back.

    Args:
        folder: a folder or bucket that all hosts share; entering the block checks that, and that
            no other run is using it.
        every_seconds: the training time between two checkpoints, which a failure can lose.
        timeout: the seconds without a finished step after which the process exits with status 1.
            It must cover any evaluation inside the block, and writing the last checkpoint. In a
            notebook, a long wait is only reported.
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
        >>> with training.Checkpointer("checkpoints", every_seconds=600) as checkpointer:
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
        self._unsaved: Snapshot | None = None  # of that step, until it is being written

    def __enter__(self) -> "Checkpointer":
        with contextlib.ExitStack() as stack:
            self._saving = threading.Lock()  # against the watchdog's thread
            self._watchdog = stack.enter_context(Watchdog(self._timeout, "timeout", self._rescue))
            self._watchdog.reset(self._start_timeout)
            self._interruption = interruption.Interruption()
            if jax.distributed.is_initialized():  # JAX's own handler of SIGTERM must stay.
                self._interruption = interruption.Interruption((signal.SIGINT,))
            self._has_announced_stop = False
            stack.enter_context(self._interruption)
            _PREEMPTION.align()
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
            self._contexts = stack.pop_all()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if self._schedule is not None:
                self._watchdog.reset()
                if error is None:
                    self._finish()
                else:
                    self._finish_after(error)
        finally:
            self._store = self._schedule = self._unsaved = None
            self._contexts.close()

    def restore(self, template: Any) -> tuple[int, Any]:
        """Loads the newest good checkpoint; a state of `across_nodes` fits any number of nodes.

        It warns and goes back to an earlier checkpoint if the newest is damaged or has diverged.

        Args:
            template: the state of a new run, such as ``(params, optimizer.init(params))``. An entry
                that is ``...`` is saved later, but not restored.

        Returns:
            The number of finished steps and the state; 0 and `template` without a checkpoint.

        Raises:
            TypeError: if `template` holds something that cannot be saved.
            ValueError: if all checkpoints are damaged or are of another model, or if the processes
                saved different values and their number has changed.
        """
        if self._store is None:
            raise ValueError("`restore` must be called inside `with Checkpointer(...)`.")
        state_parts.check(template, "template")
        if self._shared_only:
            shared_state.select(template)  # raises now, rather than at the first checkpoint
        self._store.wait()
        found = loop_checkpoints.restore(self._store, template)
        self._step, (state, self._saved_replica_sizes) = found or (0, (template, []))
        self._plain_nodes, self._unsaved = state_parts.find_plain_nodes(template), None
        self._schedule = SaveSchedule(self._every_seconds, self._stride, self._step)
        return self._step, state

    def step(self, steps_done: int, state: Any) -> None:
        """Records a finished step, and starts a checkpoint if one is due.

        Args:
            steps_done: the number of steps finished since the start of training.
            state: the state after those steps, a tree like the template of `restore`.

        Raises:
            SystemExit: after saving, if any process has received SIGTERM or Ctrl-C.
        """
        if self._schedule is None:
            raise ValueError("`restore` must be called before `step`, inside the `with` block.")
        steps_done = operator.index(steps_done)
        if steps_done <= self._step:
            raise ValueError(
                f"`steps_done` must be above {self._step}, got {steps_done}; start the loop at the "
                "step that `restore` returns, and pass `step + 1`."
            )
        self._unsaved, self._step = Snapshot(steps_done, state), steps_done
        if self._saved_replica_sizes:  # only in the first step
            replica_axes.report_change(self._saved_replica_sizes, state)
            self._saved_replica_sizes = []
        if received := self._poll_signals():
            self._schedule = None  # so that leaving the block does not try again
            self._save_and_wait()
            self._exit_on(received)
        if steps_done >= self._schedule.next_step:
            jax.block_until_ready(state)  # JAX dispatches steps ahead of the devices.
            if self._schedule.decide(steps_done, self._store.is_saving()):
                self._start_saving(self._shared_only)
        # Only now: the first decision waits for the host that is slowest to compile.
        self._watchdog.reset()

    def _poll_signals(self) -> signal.Signals | None:
        """Returns the signal to stop for, in the same call of all processes."""
        received = self._interruption.received
        if received and not processes.are_several():
            return received
        if received and not self._has_announced_stop:
            self._has_announced_stop = True
            os.kill(os.getpid(), signal.SIGTERM)  # JAX tells all processes of only this signal.
        if _PREEMPTION.should_stop():
            return received or signal.SIGTERM
        return None

    def _start_saving(self, shared_only: bool = False) -> None:
        with self._saving:
            if (snapshot := self._unsaved) is not None:
                parts = state_parts.split(snapshot.read(), self._plain_nodes)
                loop_checkpoints.start_saving(self._store, snapshot.step, parts, shared_only)
                if self._unsaved is snapshot:
                    self._unsaved = None

    def _save_and_wait(self) -> None:
        self._start_saving()
        self._store.wait()

    def _finish(self) -> None:
        """Saves the last step when the block ends without an exception."""
        obstacle = self._agree_on_last_step(was_interrupted=False)
        if obstacle is not None:
            raise RuntimeError(self._describe_loss(obstacle))
        self._save_and_wait()

    def _finish_after(self, error: BaseException) -> None:
        """Saves the last step if that is safe. The user's exception must not be hidden."""
        try:
            obstacle = self._agree_on_last_step(was_interrupted=True)
            if obstacle is None:
                self._save_and_wait()
        except Exception as failure:
            obstacle = "of the error below" if failure is error else f"saving failed ({failure})"
        if obstacle is not None:
            show(f"gossamer: {self._describe_loss(obstacle)}", file=sys.stderr)
            return
        # A signal to the entire job also kills the workers of the user's data loader.
        received = self._poll_signals() or self._interruption.received
        if received and isinstance(error, Exception):
            self._exit_on(received)
        if self._step and processes.is_first():
            show(f"gossamer: step {self._step} is saved in {self._folder}.", file=sys.stderr)

    def _agree_on_last_step(self, was_interrupted: bool) -> str | None:
        """Says why the last step cannot be saved; processes can only save it together."""
        obstacle = self._unsaved.find_obstacle(was_interrupted) if self._unsaved else None
        # After an exception, the others may never come: they may be in the next step, or dead.
        seconds = processes.FAILURE_SECONDS if was_interrupted else math.inf
        reports = self._store.exchange("exit", [self._step, obstacle], seconds)
        if reports is None or any(step != self._step for step, _ in reports):
            self._store.wait(processes.FAILURE_SECONDS)  # An earlier step may be nearly written.
            return "the processes did not all stop after that step"
        obstacle = next((obstacle for _, obstacle in reports if obstacle), None)
        if obstacle is not None:
            self._store.wait()
        return obstacle

    def _describe_loss(self, obstacle: str) -> str:
        steps = self._store.list_steps()
        if self._step in steps:  # by a periodic save
            return f"step {self._step} is saved in {self._folder}, but {obstacle}."
        on_disk = (
            f"the newest checkpoint is step {steps[-1]}" if steps else "there is no checkpoint"
        )
        return f"step {self._step} is not saved, because {obstacle}; {on_disk} in {self._folder}."

    def _rescue(self) -> None:
        """Saves for the watchdog, before it ends a process whose loader or evaluation hangs."""
        snapshot = self._unsaved
        if snapshot is None or processes.are_several():
            return
        obstacle = snapshot.find_obstacle(was_interrupted=True)
        if obstacle is None and snapshot.is_computed():
            self._save_and_wait()
            show(f"gossamer: step {snapshot.step} is saved in {self._folder}.", file=sys.stderr)
        else:
            message = self._describe_loss(obstacle or "the devices have not finished it")
            show(f"gossamer: {message}", file=sys.stderr)

    def _exit_on(self, received: signal.Signals) -> NoReturn:
        if processes.is_first():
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
