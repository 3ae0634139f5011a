"""The checkpoint store behind `fit` and `Checkpointer`: writing, pruning, and choosing one.

    1. orbax writes the arrays into a draft.
    2. Each process computes the checksums of its files, and looks for values that are not finite.
    3. The first process writes the manifest, and publishes the draft if it still holds the lock.
    4. Only then does it remove old checkpoints; a failure there is only logged.

A process that is killed at any point leaves the earlier checkpoints intact. The callers decide
only what a checkpoint holds: see `checkpoint` and `training.checkpointer`.

A draft is a checkpoint's folder while it is being written; publishing makes it the finished
checkpoint of its step. The manifest is a file in it with the checksums and the findings, which say
which arrays hold NaN or infinity. The leader is the process that changes the folder's entries:
process 0 of a collective store. An exchange is an all-gather of JSON values through JAX's
coordination service, and its topic is the unique name under which the processes meet. To set a
checkpoint aside is to rename it, so that it is neither resumed nor removed.
"""

import concurrent.futures
import contextlib
import itertools
import os
import secrets
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from .. import processes
from ..files import locks
from ..guards import user_warnings
from . import buckets, checksums, divergence, folder_lock, manifest, orbax_errors, retention
from .checkpoint_folder import CheckpointFolder, Layout, Location, Owner, housekeeping
from .orbax_access import for_orbax, open_collective_orbax, open_orbax

Exchange = Callable[[Any], list[Any]]  # this process's JSON value -> those of all processes

_UNKNOWN = manifest.Manifest({}, {})  # of a checkpoint without one


class Store:
    """The checkpoints of one run.

    Args:
        folder: a folder or bucket. Its writer should hold `folder_lock.hold`, there or above it.
        layout: what the caller's checkpoints look like.
        keep: the number of newest checkpoints to keep.
        protected: steps that stay, however old they are.
        is_collective: whether all processes make every call, and write their own shards in the
            background. Otherwise, each call is this process's alone.
        write_seconds: the time after which a collective write fails.
        continued_step: the step that the run has resumed from or saved last, or -1 for a new run.
            `restore` and each save update it. Saving sets later checkpoints aside. By default,
            it is the step of the first save.
        keeps_later: whether later checkpoints are set aside; otherwise a save removes them.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        layout: Layout,
        *,
        keep: int = 2,
        protected: Collection[int] = (),
        is_collective: bool = False,
        write_seconds: float = 600.0,
        continued_step: int | None = None,
        keeps_later: bool = True,
    ):
        """Stores the options; in a collective store, all processes must call it together."""
        self._continued_step, self._keeps_later = continued_step, keeps_later
        self._folder, self._protected = CheckpointFolder(folder, layout), protected
        self._keep, self._is_collective, self._write_seconds = keep, is_collective, write_seconds
        token = secrets.randbits(31)
        # It names this store's drafts and exchanges. The maximum gives all processes the same one.
        self._token = processes.largest(token) if is_collective else token
        self._writing: concurrent.futures.Future[None] | None = None
        self._attempts = itertools.count()  # A step may be saved more than once.
        self._reported_step: int | None = None

    def list_steps(self) -> list[int]:
        """Lists the steps of the finished checkpoints, in rising order."""
        return list(self._folder.list_checkpoints())

    def find_write_error(self) -> OSError | None:
        """Probes the folder; returns an error in all processes if any cannot write there."""
        reason = self._folder.find_write_error()
        reasons = processes.collect(reason) if self._is_collective else [reason]
        if not any(reasons):
            return None
        return OSError(
            f"{self._folder.path}: no checkpoint can be written there "
            f"({next(filter(None, reasons))}); check its permissions, or choose another folder."
        )

    def restore[Result](
        self,
        read: Callable[[Location], Result],
        initial: Mapping[str, Any],
        *,
        chosen_step: int | None = None,
        remedy: str = "move the earlier checkpoints out of the folder",
    ) -> tuple[int, Result] | None:
        """Reads the newest checkpoint that is intact and has not diverged; None without any.

        Args:
            read: loads a checkpoint whose checksums are right, or that has none. It may raise
                `manifest.DamagedError`, which it must then do in all processes that take part.
            initial: the arrays of a new run by name. Comparing with them tells diverged weights
                from values that are non-finite on purpose, see `divergence`.
            chosen_step: the step to read instead, whatever its values are.
            remedy: for messages, how the user can resume from a `{step}` that is skipped.

        Raises:
            ValueError: if all checkpoints are damaged, or the chosen one is damaged or missing.
        """
        paths = self._list_paths()
        if chosen_step is not None:
            return self._restore_chosen(read, chosen_step, paths)
        manifests = {step: _read_manifest(path) or _UNKNOWN for step, path in paths.items()}
        steps = self._list_resumable_steps(manifests, remedy)
        # For each step, the evidence that its weights have diverged, or None.
        diverged = {
            step: divergence.judge(
                manifests[step].findings, initial, is_collective=self._is_collective
            )
            for step in steps
        }
        # Diverged checkpoints come last. If all have diverged, one is still resumed: starting over
        # would lose them, and the user must decide that.
        newest_first = sorted(steps, reverse=True)
        candidates = [step for step in newest_first if not diverged[step]]
        candidates += [step for step in newest_first if diverged[step]]
        for step in candidates:
            try:
                result = self._read(read, step, paths[step])
            except manifest.DamagedError as error:
                user_warnings.warn(
                    f"checkpoint {paths[step]} is damaged ({error}); trying the one before."
                )
                continue
            self._report_divergence(step, diverged, remedy)
            # Arrays that have become mostly non-finite, which alone does not prove divergence.
            suspects = divergence.list_suspects(
                manifests[step].findings, initial, is_collective=self._is_collective
            )
            if suspects and not diverged[step]:
                user_warnings.log(
                    f"`{suspects[0]}` is mostly NaN or infinite in {paths[step]}. The other "
                    "arrays are intact, so the run resumes from there. The last checkpoint in "
                    "which it was finite is kept."
                )
            return step, result
        if steps:
            raise ValueError(
                f"`folder` holds only damaged checkpoints, of steps {steps} in "
                f"{self._folder.path}; restore it from a backup, or remove it to start again."
            )
        self._continued_step = -1  # a new run
        return None

    def continue_from(self, step: int) -> None:
        """Notes a step that was restored by other means; the next save sets later ones aside."""
        self._continued_step = step

    def start_saving(
        self,
        step: int,
        items: Mapping[str, Any],
        scan: Callable[[], divergence.Findings],
        complete: Callable[[Location, Exchange], object],
        *,
        exception: str | None = None,
        are_devices_busy: bool = False,
    ) -> None:
        """Writes a checkpoint in the background; the arrays may be donated once this returns.

        The call itself prepares the folder and starts orbax's write. A thread then waits for that,
        adds the manifest, publishes the draft and removes old checkpoints; `wait` raises its error.
        After each phase the processes meet, so that a failure in one makes all of them raise.

        Args:
            step: the number of finished steps.
            items: orbax's arguments for each subfolder of the checkpoint.
            scan: returns which arrays hold NaN or infinity; a result of `divergence.start_scan`.
            complete: adds files to the draft that orbax has written, or checks it.
            exception: the name of the exception that has ended the run. With one, the checkpoint
                is provisional, see `retention`.
            are_devices_busy: whether another thread may run collectives meanwhile.

        Raises:
            OSError: in all processes, if the write cannot begin; the store stays usable.
        """
        from orbax import checkpoint as orbax  # Imported here because it takes long.

        self.wait()
        attempt = next(self._attempts)
        continued_step = step if self._continued_step is None else min(self._continued_step, step)
        draft = self._folder.name_draft(step, self._token)
        # Each exchange between the processes needs a new name, which all derive in the same order.
        topics = (f"{attempt}/{number}" for number in itertools.count())

        def exchange(value: Any) -> list[Any]:
            """An all-gather of a JSON value, which also serves as a barrier."""
            values = self.exchange(next(topics), value, self._write_seconds)
            if values is None:
                raise OSError(f"another process has failed to save step {step}, or is too slow")
            return values

        def give_up() -> None:
            """Makes the other processes' next `exchange` fail instead of waiting."""
            if self._is_collective:
                processes.give_up(self._name_topic(next(topics)))

        exchange(None)  # The last write must have ended in every process.
        with self._failing_together(f"{attempt}/prepared", step):
            self._prepare(step, continued_step)
        if self._is_collective:
            # With a name, orbax's barriers use the coordinator, and so no collective on a device.
            name = f"{self._token}-{attempt}" if are_devices_busy else None
            writer = open_collective_orbax(self._write_seconds, lambda: exchange(None), name)
        else:
            writer = open_orbax()
        try:
            with (
                self._failing_together(f"{attempt}/started", step),
                self._discarding_on_failure(step, draft),
            ):
                writer.save(for_orbax(draft), args=orbax.args.Composite(**items))
        except Exception:
            give_up()
            raise

        def finish() -> None:
            """Completes the save in a background thread, in every process.

            Once orbax has written the draft, the leader gets each process's checksums and findings,
            publishes the draft and removes old checkpoints. A failure discards the draft, and
            `give_up` keeps the other processes from waiting for this one.
            """
            try:
                with self._discarding_on_failure(step, draft):
                    writer.close()  # waits for the arrays
                    findings = scan()  # only now: on CPUs it would slow the next training step
                    self._check_lock()
                    complete(draft, exchange)
                    reports = exchange((checksums.sum_own_files(draft), findings))
                    if self._is_leader:
                        self._publish(step, draft, reports, continued_step, exception)
            except Exception:
                give_up()
                raise
            self._continued_step = step
            if self._is_leader:
                with housekeeping(f"list the old checkpoints in {self._folder.path}"):
                    self._prune()
            exchange(None)  # Nobody may exit, and so end the others, before it is published.

        self._writing = concurrent.futures.Future()
        # Not an executor's thread: after the main thread ends, that could start no other.
        threading.Thread(target=_run_into, args=(self._writing, finish), name="checkpoint").start()

    def is_saving(self) -> bool:
        """Returns whether a write is under way."""
        return self._writing is not None and not self._writing.done()

    def wait(self, seconds: float | None = None) -> None:
        """Waits for the last write, at most for `seconds`; if it has failed, raises that once."""
        writing = self._writing
        if writing is not None and concurrent.futures.wait([writing], seconds).done:
            self._writing = None
            writing.result()

    def exchange(self, topic: str, value: Any, seconds: float) -> list[Any] | None:
        """Calls `processes.exchange` under a topic that no other store uses."""
        if not self._is_collective:
            return [value]
        return processes.exchange(self._name_topic(topic), value, seconds)

    @property
    def _is_leader(self) -> bool:
        """Whether this process is the one that changes the folder's entries."""
        return not self._is_collective or processes.is_first()

    def _name_topic(self, topic: str) -> str:
        return f"checkpoint/{self._token}/{topic}"

    def _locate(self, step: int) -> Location:
        return self._folder.path / str(step)

    def _list_paths(self) -> dict[int, Location]:
        """Returns the folder of each finished checkpoint by step, the same in all processes."""
        checkpoints = self._folder.list_checkpoints()
        names = [(step, checkpoint.path.name) for step, checkpoint in checkpoints.items()]
        if self._is_collective:
            # All go by process 0, since a network file system may show new entries late to others.
            names = processes.collect(names)[0]
        return {step: self._folder.path / name for step, name in names}

    def _check_lock(self) -> None:
        if self._is_leader:
            # Raises if another run has taken the folder over, or if that cannot be ruled out.
            folder_lock.check(self._folder.path, needs_proof=True)

    def _prepare(self, step: int, continued_step: int) -> None:
        """The leader prepares the folder; the other processes check that they can access it."""
        self._check_lock()
        if self._is_leader:
            self._folder.prepare(step, continued_step)
        else:  # If orbax were the first to fail here, the others would hang in its barrier.
            buckets.forget_listings(self._folder.path)
            self._locate(step).exists()

    def _publish(
        self,
        step: int,
        draft: Location,
        reports: list[Any],
        continued_step: int,
        exception: str | None,
    ) -> None:
        """Merges all processes' checksums and findings into a manifest, and publishes the draft.

        `reports` has a pair for each process: its files' checksums, and its arrays' findings. The
        folder's lock is checked before each write, since another run may take over at any time.
        """
        sums = {}
        for process_sums, _ in reports:
            sums |= process_sums
        findings = divergence.merge(process_findings for _, process_findings in reports)
        self._check_lock()  # In a bucket, a new writer's checkpoint may have the draft's name.
        manifest.write(draft, manifest.Manifest(sums, findings, exception))
        self._check_lock()
        self._folder.publish(step, draft, continued_step, self._keeps_later)

    @contextlib.contextmanager
    def _failing_together(self, topic: str, step: int) -> Iterator[None]:
        """Raises in all processes if the block fails in any, so that none waits for another.

        After the block, each process sends one report under `topic`: None for success, or else
        [is_lock_lost, reason]. The error is `locks.InUseError` if another run has taken the
        folder's lock, and otherwise an OSError.
        """
        try:
            yield
        except Exception as error:
            is_lock_lost = isinstance(error, locks.InUseError)
            self.exchange(topic, [is_lock_lost, orbax_errors.reason(error)], self._write_seconds)
            if is_lock_lost or isinstance(error, OSError):
                raise
            raise OSError(f"{self._locate(step)}: {orbax_errors.reason(error)}") from error
        reports = self.exchange(topic, None, self._write_seconds)
        if not reports:  # The exchange has timed out.
            raise OSError(f"another process has failed to save step {step}: it is too slow")
        for report in reports:
            if report is None:
                continue
            is_lock_lost, reason = report
            if is_lock_lost:
                raise locks.InUseError(reason)
            raise OSError(f"another process has failed to save step {step}: {reason}")

    @contextlib.contextmanager
    def _discarding_on_failure(self, step: int, draft: Location) -> Iterator[None]:
        """Turns any failure of the block into one OSError, and removes the half-written draft.

        If another run has taken the folder over, it raises `locks.InUseError` and removes nothing.
        """
        try:
            with orbax_errors.as_one_error(self._locate(step)):
                yield
        except OSError:
            if self._is_leader:
                folder_lock.check(self._folder.path)  # A takeover may have caused the failure.
                self._folder.discard_drafts(draft)
            raise

    def _read[Result](
        self, read: Callable[[Location], Result], step: int, path: Location
    ) -> Result:
        """Verifies and reads a checkpoint, and records its step as the one the run continues."""
        manifest.verify(path, is_collective=self._is_collective)
        result = read(path)
        self._continued_step = step
        return result

    def _restore_chosen[Result](
        self, read: Callable[[Location], Result], step: int, paths: Mapping[int, Location]
    ) -> tuple[int, Result]:
        """Returns `step` and what `read` loads from its checkpoint, one of `paths`.

        The user has asked for this step, so a missing or damaged checkpoint raises `ValueError`,
        and no earlier one is tried.
        """
        if step not in paths:
            raise ValueError(
                f"`step` must be one of the steps {list(paths)} saved in {self._folder.path}, got "
                f"{step}; raise `keep` to have more of them."
            )
        try:
            return step, self._read(read, step, paths[step])
        except manifest.DamagedError as error:
            raise ValueError(
                f"checkpoint {paths[step]} is damaged ({error}); choose another `step` of "
                f"{list(paths)}."
            ) from None

    def _list_resumable_steps(
        self, manifests: Mapping[int, manifest.Manifest], remedy: str
    ) -> list[int]:
        """Lists the steps that may be resumed, without those that release 0.10.0 marked to skip."""
        passed_over = [step for step, found in manifests.items() if found.is_passed_over]
        if self._is_collective:  # All processes go by what the first one sees.
            passed_over = processes.collect(passed_over)[0]
        steps = [step for step in manifests if step not in passed_over]
        if passed_over and self._is_leader:
            outcome = "goes back" if steps else "starts from the beginning"
            user_warnings.log(
                f"passing over the steps {passed_over} in {self._folder.path}, which gossamer "
                "0.10.0 has marked after a run had failed twice. This run "
                f"{outcome}. To resume there anyway, {remedy.format(step=passed_over[-1])}."
            )
        return steps

    def _report_divergence(
        self, resumed: int, diverged: Mapping[int, divergence.Divergence | None], remedy: str
    ) -> None:
        """Reports the newest diverged checkpoint, unless it is older than the `resumed` step.

        `diverged` has, for each step, the evidence that its weights have diverged, or None.
        `remedy` is a text that tells the user how to resume from a `{step}` anyway.
        """
        newest = max((step for step, evidence in diverged.items() if evidence), default=-1)
        if newest < resumed or (evidence := diverged[newest]) is None:
            return
        problem = (
            f"checkpoint {self._locate(newest)} has diverged: `{evidence.name}` holds NaN or "
            "infinity"
        )
        if diverged[resumed]:
            user_warnings.log(f"{problem}, and there is no earlier checkpoint without that.")
            return
        # Unless most of the state is affected, the divergence is a guess, which is only logged.
        report = user_warnings.warn if evidence.is_most_of_state else user_warnings.log
        report(
            f"{problem}. Resuming from step {resumed}; with the same data and settings, it may "
            f"diverge again. To resume from step {newest} anyway, {remedy.format(step=newest)}."
        )

    def _prune(self) -> None:
        """Removes the old checkpoints that `retention` does not keep, if gossamer wrote them."""
        checkpoints = self._folder.list_checkpoints()
        manifests = {step: _read_manifest(x.path) for step, x in checkpoints.items()}
        # An old checkpoint stays if it is the last in which some array was still finite, or less
        # affected. `finite_array` then names that array, and is otherwise None.
        for step, finite_array in retention.find_old(manifests, self._keep):
            if checkpoints[step].owner is not Owner.GOSSAMER or step in self._protected:
                continue
            if finite_array is None:
                with housekeeping(f"remove {self._locate(step)}"):  # only logs an error
                    self._check_lock()
                    self._folder.remove(step)
            elif step != self._reported_step:  # Do not repeat the message at each save.
                self._reported_step = step
                user_warnings.log(
                    f"keeping checkpoint {self._locate(step)}, because `{finite_array}` has NaN "
                    "or infinite values in the later ones."
                )


def _read_manifest(checkpoint: Location) -> manifest.Manifest | None:
    """Returns a checkpoint's manifest, an empty one if it has none, and None for damage."""
    try:
        return manifest.read(checkpoint) or _UNKNOWN
    except manifest.DamagedError:
        return None


def _run_into(future: concurrent.futures.Future[None], function: Callable[[], None]) -> None:
    """Calls `function`, and stores its result or its exception in `future`."""
    try:
        future.set_result(function())
    except BaseException as error:
        future.set_exception(error)
