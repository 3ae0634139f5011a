"""Checkpoints for a user's own multi-host loop: by time, on SIGTERM, and with a stall timeout.

orbax writes them in the background, each process its own shards. JAX's preemption service chooses
the step at which all processes stop, and `from_checkpoint` restores on any number of nodes.
"""

import contextlib
import itertools
import math
import operator
import os
import signal
import sys
from typing import Any

import jax
from jax.experimental import multihost_utils
from orbax import checkpoint as orbax

from .. import interruption, processes
from ..guards.texts import show
from ..mesh_nodes import resumption, shared_state
from ..runs import shared_folder
from ..runs.checkpoint_folder import CheckpointFolder, Layout, Location, Owner
from ..runs.watchdog import Watchdog
from .save_schedule import SaveSchedule

# JAX stops at the number after the largest that any process has passed to it, or at 1 if none has.
# With step numbers, a resumed run would miss a SIGTERM that arrives while it compiles. There is one
# counter for each process, as there is one preemption service.
_PREEMPTION_POLLS = itertools.count(1)


_SIGNATURE = "written_by_gossamer"


def _find_owner(checkpoint: Location, names: set[str]) -> Owner | None:
    if "_CHECKPOINT_METADATA" not in names:
        return None
    is_ours = _SIGNATURE in (checkpoint / "_CHECKPOINT_METADATA").read_text()
    return Owner.GOSSAMER if is_ours else Owner.UNKNOWN


class _Manager(orbax.CheckpointManager):
    def reached_preemption(self, step: int) -> bool:
        """Keeps orbax from passing step numbers to JAX; see `_PREEMPTION_POLLS`."""
        return False


class Checkpointer:
    """Saves and resumes your own training loop, on one host or many.

    Inside the ``with`` block, every process calls `restore` once, and `step` after each training
    step. The last step is saved when the block ends without an exception. On SIGTERM to any
    process, all processes save the same step and exit with status 143.

    Args:
        folder: a folder or bucket that all hosts share; entering the block checks that.
        every_seconds: the training time between two checkpoints, which a failure can lose.
        timeout: the seconds without a finished step after which the process exits with status 1.
            It must cover any evaluation inside the block, and writing the last checkpoint.
        start_timeout: the timeout for restoring, compiling and the first step; by default
            `timeout`.
        keep: the number of newest checkpoints to keep.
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
        folder = os.fspath(folder)
        self._folder = folder if "://" in folder else os.path.abspath(folder)
        self._every_seconds, self._keep = every_seconds, keep
        self._timeout, self._start_timeout = timeout, start_timeout
        self._shared_only = shared_only
        self._stride = sync_every if shared_only else 1
        self._manager: Any = None  # inside the block
        self._schedule: SaveSchedule | None = None  # after `restore`
        self._step = 0
        self._unsaved: Any = None  # the state after that step, until it is on disk

    def __enter__(self) -> "Checkpointer":
        with contextlib.ExitStack() as stack:
            self._watchdog = stack.enter_context(Watchdog(self._timeout, option="timeout"))
            self._watchdog.reset(self._start_timeout)
            self._interruption = interruption.Interruption()
            if not jax.distributed.is_initialized():  # else it would replace JAX's signal handler
                stack.enter_context(self._interruption)
            shared_folder.require(self._folder)
            write_seconds = math.ceil(self._every_seconds + self._timeout)
            options = orbax.CheckpointManagerOptions(
                async_options=orbax.AsyncOptions(timeout_secs=write_seconds),
            )
            self._manager = _Manager(self._folder, options=options)
            self._entries = CheckpointFolder(
                self._folder, Layout(frozenset({"default"}), _find_owner)
            )
            self._contexts = stack.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        try:
            if kind is None:
                self._watchdog.reset()
                self._save_and_wait()
            # After an exception, closing could wait for a host that is gone.
            if kind is None or not processes.are_several():
                self._manager.close()
        finally:
            self._manager = self._schedule = self._unsaved = None
            self._contexts.close()

    def restore(self, template: Any) -> tuple[int, Any]:
        """Loads the newest checkpoint, whatever number of nodes saved it.

        Args:
            template: the state of a new run, such as ``(params, optimizer.init(params))``.

        Returns:
            The number of finished steps and the state; 0 and `template` without a checkpoint.
        """
        if self._manager is None:
            raise ValueError("`restore` must be called inside `with Checkpointer(...)`.")
        if jax.tree_util.all_leaves([template]):
            raise TypeError("`template` must be a tuple, dict or other pytree, got a single leaf.")
        if self._shared_only:
            shared_state.select(template)  # raises now, rather than at the first checkpoint
        latest = self._manager.latest_step()
        state = template
        if latest is not None:
            state = resumption.from_checkpoint(self._manager.directory / str(latest), template)
        self._step, self._unsaved = latest or 0, None
        self._schedule = SaveSchedule(self._every_seconds, self._stride, self._step)
        return self._step, state

    def step(self, steps_done: int, state: Any) -> None:
        """Records a finished step, and starts a checkpoint if one is due.

        Args:
            steps_done: the number of steps finished since the start of training.
            state: the state after those steps, a tree like the template of `restore`.

        Raises:
            SystemExit: after saving, if any process has received SIGTERM.
        """
        if self._schedule is None:
            raise ValueError("`restore` must be called before `step`, inside the `with` block.")
        steps_done = operator.index(steps_done)
        if steps_done <= self._step:
            raise ValueError(
                f"`steps_done` must be above {self._step}, got {steps_done}; start the loop at the "
                "step that `restore` returns, and pass `step + 1`."
            )
        self._step, self._unsaved = steps_done, state
        if multihost_utils.reached_preemption_sync_point(next(_PREEMPTION_POLLS)):
            self._stop(signal.SIGTERM)
        if self._interruption.received:
            self._stop(self._interruption.received)
        if steps_done >= self._schedule.next_step:
            jax.block_until_ready(state)  # JAX dispatches steps ahead of the devices.
            self._manager.check_for_errors()  # of the background write, such as a full disk
            if self._schedule.decide(steps_done, self._manager.is_saving_in_progress()):
                self._start_saving(shared_state.select(state) if self._shared_only else state)
        # Only now: the first decision waits for the host that is slowest to compile.
        self._watchdog.reset()

    def _start_saving(self, tree: Any) -> None:
        jax.block_until_ready(tree)  # On CPUs, orbax's barriers must not overtake the step.
        self._wait_and_prune()
        arguments, signature = orbax.args.StandardSave(tree), {_SIGNATURE: True}
        self._manager.save(self._step, args=arguments, force=True, custom_metadata=signature)
        self._unsaved = None

    def _save_and_wait(self) -> None:
        if self._unsaved is not None:
            self._start_saving(self._unsaved)
        self._wait_and_prune()

    def _wait_and_prune(self) -> None:
        self._manager.wait_until_finished()
        for step, owner in list(self._entries.list_checkpoints().items())[: -self._keep]:
            if owner is Owner.GOSSAMER and processes.is_first():
                self._entries.remove(step)

    def _stop(self, received: signal.Signals) -> None:
        self._save_and_wait()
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
