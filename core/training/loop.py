"""The resumable training loop: logging, validation and checkpoints.

`fit` runs the step of `train_step` without waiting for the device, logs, validates, and writes
checkpoints of everything that determines a run: state with its random key, data position, unlogged
metrics, best validation so far. A run killed at any moment resumes bit-exactly.

The loop's memory (`_Memory`) is its own state, which each checkpoint stores. The window holds the
metrics of the steps since the last log line. A position is the state of the data iterator. A
fingerprint is a few numbers that summarize the initial state, the schedule and the first batch, see
`run_start`. `processes.largest` and `processes.collect` are the maximum and the all-gather of a
Python value over all processes, which must all call them.
"""

import copy
import dataclasses
import itertools
import json
import math
import signal as signals
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from .. import processes
from ..files.locks import InUseError
from ..guards import interruption, user_warnings
from ..guards.texts import show
from ..jax_tools import global_arrays
from ..runs import checkpoint, folder_lock, metrics, progress, run_start, shared_folder
from ..runs.failed_saves import FailedSaves
from ..runs.watchdog import Watchdog
from . import host_shares, preemption
from .step import TrainState as TrainState
from .step import init_state as init_state
from .step import staged as staged
from .step import train_step as train_step

# What grain, PyTorch, `concurrent.futures` and `ReadAhead` raise when a worker process has died.
_WORKER_ERRORS = RuntimeError, ChildProcessError
_VALIDATIONS = itertools.count()  # gives each validation the same new number in all processes
BEST_STEPS = "best_steps"  # in the metadata of "best": the steps kept there, from the best one on


def _as_it_is(batch: Any) -> Any:
    return batch


@folder_lock.holding("run_folder")
def fit[State](
    step: Callable[[State, Any], tuple[State, dict[str, Any]]],
    state: State,
    batches: Iterator[Any],
    *,
    run_folder: str | Path,
    num_steps: int,
    checkpoint_every: int,
    log_every: int,
    validate: Callable[[State], dict[str, float]] | None = None,
    validate_every: int | None = None,
    best_metric: str | None = None,
    best_mode: Literal["min", "max"] = "min",
    schedule: Callable[[int], Any] | None = None,
    read: Callable[[Any], Any] = lambda state: state,
    place: Callable[[Any], Any] = _as_it_is,
    totals: Callable[[], Mapping[str, float]] = dict,
    max_skipped: int = 10,
    keep: int = 2,
    keep_best: int = 1,
    show_progress: bool = True,
    check_start: bool = True,
    patience: float = 1800.0,
) -> State:
    """Trains, or continues where the run in the folder stopped.

    On SIGTERM or Ctrl-C a checkpoint is written after the current step and the process exits; the
    same call then continues.  The metrics of ``metrics.jsonl`` are means since the last line; those
    of `validate` are written as "validation/<name>".  If a worker process of `batches` dies, a
    run saves its finished steps before it raises the error; so it does if `validate` raises or
    exits, and it repeats that validation when it resumes.  Several processes can do so only if all
    of them fail in the same step.  A periodic save that fails is logged, and training continues.

    Several processes (see `processes`) share the folder, in which the first writes; all stop at the
    next log line after any of them receives a signal.  A `TrainState` of another number of
    learners than the checkpoint's goes on from their mean.  If `step` is of `parallelize` and there
    is no `place`, each process reads only its rows of `speech.batches` or `vision.batches`.

    Args:
        step: a jitted step, see `train_step`.
        state: the state before the first step; it stays usable.
        batches: an iterator over batches.  With ``get_state`` and ``set_state`` (grain) its
            position is checkpointed, for each process; any other must yield the same batches after
            a restart, and those of finished steps are skipped.
        run_folder: folder of the run on a disk, see `run_folder`.
        num_steps: number of steps of the whole run.
        checkpoint_every: steps between checkpoints; the last step has one in any case.
        log_every: steps between log lines, the only times when the loop waits for the device.
        validate: gives metrics of a state, for instance the error rate of the averaged model.
        validate_every: steps between validations; the default is only after the last step.
        best_metric: metric of `validate` whose best state is kept in the subfolder "best", to be
            read by ``average_checkpoints(run_folder, state, best=1)``.
        best_mode: whether the smallest ("min") or largest ("max") is best; the first of equals.
        schedule: learning rate by step, for display and log only; skipped steps do not advance
            the schedule of an optimizer, so that it then lags behind this one.
        read: fetches the state to validate, store and return, where a step returns only a
            placeholder, see `asynchronous.Steps`.
        place: puts a batch on the devices of `step`; with several processes, see `learners.place`.
        totals: returns extra metrics for a log line, which are not averaged over its steps.
        max_skipped: number of steps skipped in a row at which training stops, >= 1.
        keep: number of newest checkpoints to keep; after divergence, the last finite one stays too.
            `average_checkpoints` averages them, or loads one by its step.
        keep_best: number of best states to keep, by `best_metric`.
        show_progress: whether to show progress on standard error.
        check_start: whether a finished folder refuses another `state`, `schedule` or first batch
            than it began with, instead of returning its old result.
        patience: seconds without a finished step after which one of several processes ends with a
            message; validation does not count.

    Raises:
        ValueError: if an argument is out of range, `batches` ends early, `validate` does not give
            `best_metric`, the checkpoint has another structure, or the folder is in use or holds a
            finished run with another start or more steps.
        FloatingPointError: after `max_skipped` steps in a row without a finite loss and gradient.
        SystemExit: after SIGTERM or Ctrl-C, with the code 128 + signal number.

    Example:
        >>> from gossamer.core.training import fit
        >>> loss = lambda weights, batch, key: (jnp.mean((batch @ weights - 1) ** 2), {})
        >>> optimizer = optax.sgd(0.1)
        >>> step = jax.jit(gossamer.train_step(loss, optimizer))
        >>> state = gossamer.init_state(jnp.zeros(3), optimizer, jax.random.key(0))
        >>> batches = iter(np.ones((100, 8, 3), np.float32))  # [steps, rows, features]
        >>> state = fit(step, state, batches, run_folder="runs/one", num_steps=100,
        ...             checkpoint_every=50, log_every=10)
    """
    _check_positive(num_steps=num_steps, checkpoint_every=checkpoint_every, log_every=log_every)
    _check_positive(max_skipped=max_skipped, keep=keep, keep_best=keep_best)
    if keep_best > 1 and best_metric is None:
        raise ValueError("`keep_best` needs `best_metric`, which tells the best states.")
    if best_metric is not None and validate is None:
        raise ValueError("`best_metric` needs `validate`, which measures it.")
    if best_mode not in ("min", "max"):
        raise ValueError(f'`best_mode` must be "min" or "max", got {best_mode!r}.')
    if validate_every is not None:
        _check_positive(validate_every=validate_every)
    folder = Path(run_folder)
    _check_shared(folder)
    fingerprint = None
    if check_start:
        # The learning rates at the start of each quarter of the run stand for the schedule.
        learning_rates = [schedule(num_steps * part // 4) for part in range(4)] if schedule else []
        fingerprint = run_start.describe(state=state, schedule=learning_rates)
    state, memory = _resume(folder, state, batches, num_steps, fingerprint)
    start = memory.step
    if start < num_steps:  # A finished run may be read-only.
        checkpoint.check_writable(folder / "checkpoints")
    failures = FailedSaves()
    window = metrics.Window(memory.window)
    signal = 0  # the number of a signal that asks to stop
    step_metrics: dict[str, Any] = {}  # of the latest step
    # The last recorded data position, and its step. `get_state` may be too slow for every step.
    position_step = start
    # Before the first batch, only `check_start` requires a position; without one, batches are
    # skipped from the beginning.
    known_position = _position(batches) if start or check_start else None
    json.dumps(known_position)  # A position that is no JSON fails here, not at the first save.
    saved_step = start  # of the newest checkpoint in this run's history

    def save_checkpoint():
        """Saves the state with the loop's metadata and each process's data position."""
        nonlocal saved_step
        position = _collect_positions(known_position, num_since=memory.step - position_step)
        saved = dataclasses.replace(memory, window=window.values, data=position)
        metadata = dataclasses.asdict(saved)
        checkpoint.save(
            folder / "checkpoints",
            memory.step,
            state,
            metadata,
            keep=keep,
            continued_step=saved_step,
        )
        saved_step = memory.step

    def try_saving(save: Callable[[], None]) -> bool:
        """Calls `save`, and returns whether it succeeded.

        A failure is only logged, unless this is the run's last save, the folder is locked by
        another run, or saves keep failing. All processes raise together.
        """
        try:
            save()
        except (OSError, InUseError) as error:
            is_final = memory.step == num_steps or signal > 0
            if isinstance(error, OSError) and not is_final:
                failures.note(memory.step, error)
            must_stop = isinstance(error, InUseError) or is_final or failures.are_lasting()
            if processes.largest(must_stop):
                raise
            return False
        failures.clear()
        return True

    def save_during_validation() -> None:
        """Saves a checkpoint when a stop signal arrives during a validation."""
        # Several processes gather their state by collectives, which `validate` may be running too.
        if saved_step < memory.step and not processes.are_several():
            save_finished_steps(is_read=True)

    def run_validation(validate: Callable[[State], dict[str, float]]) -> None:
        """Validates the state, logs the metrics, and saves it in "best" if it belongs there.

        If `validate` fails in any process, all save a checkpoint if they can, so that no training
        step is lost, and then raise.
        """
        number = memory.step
        # A checkpoint that is saved while this flag is set repeats the validation when it resumes.
        memory.is_validation_due = True
        watchdog.pause()  # A validation may take longer than `patience`.
        try:
            # A preempted job is killed before a long validation ends, so a thread saves meanwhile.
            with preemption.SaveWhenSignaled(lambda: bool(stop.received), save_during_validation):
                measured = {name: float(value) for name, value in validate(state).items()}
        except BaseException as error:
            watchdog.reset()
            # Saving needs all processes, each with a state that `validate` has not donated.
            if _agree_on_validation(state, number, has_failed=True):
                save_finished_steps()
            else:
                error.add_note(_describe_newest(folder))
            raise
        watchdog.reset()
        has_failed_elsewhere = _agree_on_validation(state, number, has_failed=False)
        if has_failed_elsewhere:
            save_finished_steps()
            raise RuntimeError(f"`validate` has failed in another process; step {number} is saved.")
        memory.is_validation_due = False
        folder_lock.check_together(folder)
        log.write(number, {f"validation/{name}": x for name, x in measured.items()})
        display.report_validation(number, measured)
        if best_metric is None:
            return
        ranking = _rank(memory, measured, best_metric, best_mode)[:keep_best]
        kept = [step for step, _ in ranking]
        if number not in kept:
            return

        def save_best() -> None:
            metadata = measured | {BEST_STEPS: kept} if keep_best > 1 else measured
            # Before a crash, the run may have stored a later step as its best, which must go.
            checkpoint.save(
                folder / "best", number, state, metadata, keep=1, protected=kept, keeps_later=False
            )

        if try_saving(save_best):
            memory.ranking = ranking

    def save_finished_steps(is_read: bool = False) -> None:
        """Checks the unlogged steps for divergence, records the data position, and saves.

        An asynchronous step returns only a placeholder for its state, and the argument `read` of
        `fit` fetches the real one. `is_read` says that this has been done already.
        """
        nonlocal state, known_position, position_step
        _watch(memory, window.drain(), max_skipped, schedule, folder)
        if not is_read:
            state = read(state)
        known_position, position_step = _position(batches), memory.step
        save_checkpoint()

    # `parallelize` leaves the sharding of its batches on the step, so that each process can read
    # only its rows. A `place` of the caller's may expect whole batches.
    batch_sharding = getattr(step, "learner_sharding", None) if place is _as_it_is else None
    with (
        interruption.Interruption() as stop,  # before anything tells that the run has begun
        metrics.Log(folder, step=start, enabled=processes.is_first()) as log,
        progress.Display(
            num_steps, start=start, enabled=show_progress and processes.is_first()
        ) as display,
        Watchdog(patience if processes.are_several() else None) as watchdog,
        host_shares.reading_shares(batches, batch_sharding),
    ):
        if memory.is_validation_due and validate is not None:
            run_validation(validate)
            try_saving(save_finished_steps)
        for number in range(start + 1, num_steps + 1):
            # Record how the run begins; `_resume` compares later calls on a finished run with it.
            if number == 1 and fingerprint is not None:
                memory.start, memory.origin = fingerprint, _position(batches)
            wait_start = time.monotonic()
            try:
                batch = _next(batches, number, num_steps)
            except (Exception, SystemExit) as error:
                # A signal to the entire job also kills the workers of the user's own data loader.
                is_interrupted = stop.received or isinstance(error, (*_WORKER_ERRORS, SystemExit))
                if not is_interrupted:
                    raise
                # Processes can only save together, and one that got its batch is inside the step.
                if not processes.all_arrive(f"no batch {number}", processes.FAILURE_SECONDS):
                    raise
                if saved_step < memory.step:
                    _watch(memory, window.drain(), max_skipped, schedule, folder)
                    state = read(state)
                    # The failed iterator's own position may be past the lost batch.
                    save_checkpoint()
                signal = processes.largest(stop.received or 0)
                if not signal:
                    raise
                break
            if _has_step_finished(step_metrics):  # else the devices still had work meanwhile
                display.note_wait(time.monotonic() - wait_start)
            # The first batch can be compared later only if the iterator can go back to it.
            if number == 1 and memory.start and memory.origin is not None:
                memory.start |= _describe_batch(batch)
            state, step_metrics = step(state, place(batch))
            window.add(step_metrics)
            memory.step = number
            watchdog.reset()
            display.advance(number)
            is_last = number == num_steps
            is_logged = is_last or number % log_every == 0
            is_validated = is_last or (validate_every is not None and number % validate_every == 0)
            if is_logged:
                _watch(memory, window.drain(), max_skipped, schedule, folder)
                line = window.means()
                if schedule is not None:
                    line["learning_rate"] = float(schedule(number - 1))
                line |= totals()
                folder_lock.check_together(folder)
                log.write(number, line)
                display.report(number, line)
                window.clear()
            if is_validated and validate is not None:
                state = read(state)
                run_validation(validate)
            # Several processes agree on a signal by a collective, so they do it only at log lines.
            if is_logged or not processes.are_several():
                # Read once: a signal may come at any moment.
                signal = processes.largest(stop.received or 0)
            is_stopping = signal > 0
            if is_last or is_stopping or number % checkpoint_every == 0:
                try_saving(save_finished_steps)
            if is_stopping:
                break
    if signal and memory.step < num_steps:
        if processes.is_first():
            show(
                f"Received {signals.Signals(signal).name}: stopped after step {memory.step} "
                f"of {num_steps}, saved in {folder}; the same command continues from there.",
                file=sys.stderr,
            )
        raise SystemExit(128 + signal)
    return state


@dataclasses.dataclass
class _Memory:
    """The loop's own state, stored as the metadata of a checkpoint."""

    step: int = 0
    skipped: int = 0  # Steps skipped in a row.
    last_loss: float | None = None  # The last finite loss.
    # The steps and values of the best validations, from the best one on.
    ranking: list[tuple[int, float]] = dataclasses.field(default_factory=list)
    window: list[dict[str, float | None]] = dataclasses.field(default_factory=list)
    data: Any = None  # Position of the data iterator.
    origin: Any = None  # The first position of the data iterator.
    start: dict[str, list[float]] | None = None  # See `run_start`.
    is_validation_due: bool = False  # Whether this step's validation has begun, but not ended.


def _agree_on_validation(state: Any, step: int, has_failed: bool) -> bool:
    """Exchanges the outcome of a validation; returns whether all processes must save and stop.

    `has_failed` says whether `validate` has raised in this process. The result is True if it has
    raised in any, and all can still save: each has answered, and has its `state`.
    """
    # A state whose arrays were donated to a jitted function cannot be saved.
    is_intact = not any(x.is_deleted() for x in jax.tree.leaves(state) if isinstance(x, jax.Array))
    # After an exception, the others may never come: they may wait for this one in a collective.
    seconds = processes.FAILURE_SECONDS if has_failed else math.inf
    reports = processes.exchange(
        f"validation/{next(_VALIDATIONS)}", [has_failed, is_intact], seconds
    )
    if reports is None:  # Some process has not come, or has given up.
        if has_failed:
            return False  # The caller raises this process's own error.
        raise RuntimeError(f"`validate` has failed in another process, after step {step}.")
    failures, intact = zip(*reports, strict=True)
    return any(failures) and all(intact)


def _describe_newest(folder: Path) -> str:
    """Returns the note for an error after which nothing was saved: the newest checkpoint."""
    steps = checkpoint.steps(folder / "checkpoints")
    on_disk = f"the newest checkpoint is step {steps[-1]}" if steps else "there is no checkpoint"
    return f"gossamer could not save the last steps; {on_disk} in {folder}."


def _check_shared(folder: Path) -> None:
    """Warns if the hosts do not share the run folder; raises if their checkpoints differ.

    Only the first process writes, so separate disks matter only for resuming.
    """
    outsiders = shared_folder.find_outsiders(folder)
    if not outsiders:
        return
    problem = f"processes {outsiders} cannot see what process 0 writes to {folder}"
    remedy = f"{shared_folder.REMEDY}, or copy the folder to every host before resuming"
    latest = max(checkpoint.steps(folder / "checkpoints"), default=0)
    # The maximum and the minimum over all processes.
    newest, oldest = processes.largest(latest), -processes.largest(-latest)
    if newest != oldest:
        raise shared_folder.NotSharedError(
            f"`run_folder` must have the same checkpoint on all hosts, but {problem}; {remedy}."
        )
    if processes.is_first():
        user_warnings.warn(f"{problem}; {remedy}.")


def _resume[State](
    folder: Path, state: State, batches: Any, num_steps: int, fingerprint: run_start.Start | None
) -> tuple[State, _Memory]:
    """The state and the loop's memory from the newest checkpoint, else fresh ones.

    It moves `batches` to the stored position. A finished run must match the `fingerprint` of the
    call, unless that is None.
    """
    restored = checkpoint.restore(folder / "checkpoints", state)
    restored_step = None if restored is None else restored[0]
    resumed = set(processes.collect(restored_step))
    if len(resumed) > 1:
        raise ValueError(
            f"`run_folder` must have the same intact checkpoint on all hosts, but they would "
            f"resume from the steps {sorted(step or 0 for step in resumed)} of {folder}; copy the "
            "newest to every host."
        )
    if restored is None:
        # The first step may donate its argument; the caller's arrays must survive that.
        return jax.tree.map(jnp.copy, state), _Memory()
    _, state, metadata = restored
    older_best = metadata.pop("best", None)  # Up to release 0.12.0, a run knew only this value.
    memory = _Memory(**metadata)
    if older_best is not None:
        earlier = [step for step in checkpoint.steps(folder / "best") if step <= memory.step]
        memory.ranking = [(max(earlier, default=0), older_best)]
    if fingerprint is not None:
        if memory.step >= num_steps:
            _check_finished_run(folder, state, batches, num_steps, memory, fingerprint)
        else:  # An unfinished run adopts the fingerprint of the latest call.
            memory.start = (memory.start or {}) | fingerprint
    _seek_batches(batches, memory, folder)
    return state, memory


def _check_finished_run(
    folder: Path,
    state: Any,
    batches: Any,
    num_steps: int,
    memory: _Memory,
    fingerprint: run_start.Start,
) -> None:
    """Raises unless the finished run in `folder` is the one that this call of `fit` asks for.

    `fit` returns its final `state` without training, which is right only for the same number of
    steps and the same start. `memory` is the stored run's, and `fingerprint` is this call's.
    """
    if memory.step > num_steps:
        raise ValueError(
            f"`num_steps` must be at least the {memory.step} steps of the run in {folder}, got "
            f"{num_steps}; choose another `run_folder`."
        )
    if memory.origin is not None and hasattr(batches, "set_state"):
        # Go back to the run's first data position, to compare the first batch too.
        batches.set_state(_decode_position(memory.origin))
        fingerprint |= _describe_batch(_next(batches, 1, num_steps))
    result = run_start.describe(state=state)
    run_start.check(folder, kept=memory.start or {}, given=fingerprint, result=result)


def _collect_positions(position: Any, num_since: int) -> Any:
    """Returns the data position to store in a checkpoint; all processes must call it.

    `position` is this process's last recorded one, or None for a plain iterator, and `num_since`
    counts the steps since it was recorded. After 3 such steps, the result is
    ``{"after": position, "skip": 3}``. If the processes' results differ, they are all stored, as
    ``{"of_processes": [...]}``. `_seek_batches` reads these forms.
    """
    if position is not None and num_since > 0:
        position = {"after": position, "skip": num_since}
    positions = processes.collect(position)
    if any(other != positions[0] for other in positions):
        return {"of_processes": positions}
    return position


def _seek_batches(batches: Any, memory: _Memory, folder: Path) -> None:
    """Moves the data iterator to the first batch after the restored step.

    ``memory.data`` is what `_collect_positions` has stored: None for a plain iterator, a position,
    ``{"after": position, "skip": n}`` for one that is n batches behind, as after a data loader's
    failure, or ``{"of_processes": [...]}`` with one of these for each process.
    """
    if memory.data is not None and "of_processes" in memory.data:
        memory.data = checkpoint.select_own(
            memory.data["of_processes"], "the data position", folder
        )
    if memory.data is None:  # A plain iterator starts over, so it is behind by all finished steps.
        num_behind = memory.step
    else:
        if not hasattr(batches, "set_state"):
            raise ValueError(
                f"`batches` must have `set_state`, as they had when the run in {folder} began, got "
                f"{type(batches).__name__}; give the iterator of a grain dataset."
            )
        position = memory.data.get("after", memory.data)
        batches.set_state(_decode_position(position))
        num_behind = memory.data.get("skip", 0)
    for num_read in range(memory.step - num_behind, memory.step):
        _next(batches, num_read + 1, memory.step)


def _describe_batch(batch: Any) -> run_start.Start:
    """The fingerprint of a whole batch, which is the same on any number of processes."""
    return run_start.describe(batches=global_arrays.gather_missing(batch))


def _watch(memory, steps, max_skipped, schedule, folder) -> None:
    """Raises `FloatingPointError` after `max_skipped` consecutive non-finite steps.

    `steps` has the metrics of each step since the last call, up to ``memory.step``. The count of
    skipped steps and the last finite loss in `memory` are updated. `schedule` and `folder` serve
    only the error message.
    """
    for number, values in enumerate(steps, start=memory.step - len(steps) + 1):
        # `train_step` reports 0 for a skipped step; a mean over replicas may be a fraction.
        finite = values.get("finite", 1.0) == 1.0
        memory.skipped = 0 if finite else memory.skipped + 1
        if finite and np.isfinite(values.get("loss", np.nan)):
            memory.last_loss = values["loss"]
        if memory.skipped >= max_skipped:
            rate = "" if schedule is None else f", learning rate {float(schedule(number - 1)):.4g}"
            raise FloatingPointError(
                f"training stopped at step {number}: loss or gradient was not finite in "
                f"{memory.skipped} steps in a row (last finite loss {memory.last_loss}{rate}). "
                f"The last checkpoint in {folder} is good. Lower the learning rate, clip the "
                "gradient, or look for bad values in the batches, and start in another run folder."
            )


def _rank(
    memory: _Memory, measured: dict[str, float], name: str, mode: str
) -> list[tuple[int, float]]:
    """Returns ``memory.ranking`` with this step's metric `name`, if that is finite.

    `mode` is "min" or "max". Of equal values, the earlier one is better.
    """
    if name not in measured:
        raise ValueError(
            f"`best_metric` must be one of the metrics of `validate`, got {name!r}; choose from "
            f"{sorted(measured)}."
        )
    values = dict(memory.ranking)
    if np.isfinite(measured[name]):
        values[memory.step] = measured[name]
    return sorted(values.items(), key=lambda pair: pair[1], reverse=mode == "max")


def _has_step_finished(values: dict[str, Any]) -> bool:
    """Tells, without waiting, whether the step that gave these metrics has ended."""
    return all(x.is_ready() for x in values.values() if hasattr(x, "is_ready"))


def _next(batches: Iterator[Any], number: int, total: int) -> Any:
    """Returns the batch of step `number` of `total`; raises `ValueError` if the data end."""
    try:
        return next(batches)
    except StopIteration:
        raise ValueError(
            f"`batches` must last for {total} steps, but ended at step {number}; repeat the data "
            "or lower `num_steps`."
        ) from None


def _position(batches: Any) -> Any:
    """The position of a grain iterator as JSON; None for plain iterators."""
    if not hasattr(batches, "get_state"):
        return None
    position = copy.deepcopy(batches.get_state())  # The iterator may update it in place.
    return {"bytes": position.decode()} if isinstance(position, bytes) else {"json": position}


def _decode_position(position: dict[str, Any]) -> Any:
    """Returns the iterator state that `_position` has encoded as JSON, for ``set_state``."""
    return position["bytes"].encode() if "bytes" in position else position["json"]


def _check_positive(**arguments: int) -> None:
    for name, value in arguments.items():
        if value < 1:
            raise ValueError(f"`{name}` must be at least 1, got {value}.")
