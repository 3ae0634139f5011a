"""One table of faults, and one small training for `fit` and `Checkpointer` to run through them.

    python faulty_runs.py CLUSTER TRAINER FOLDER suffer|resume FAULT...

FOLDER may be in the bucket of `loopback_bucket`, for `Checkpointer`. `suffer` trains to steps 2 and
4, and then meets each fault in a folder of its own. `resume` goes on to the end, and writes where
it began and whether the result is that of an undisturbed run.
"""

import concurrent.futures
import contextlib
import errno
import json
import os
import signal
import sys
import time
import warnings
from collections.abc import Callable, Collection
from typing import NamedTuple
from unittest import mock

import jax
import numpy as np
import pytest

from gossamer.core import processes, training
from gossamer.core.files import locks
from gossamer.core.jax_tools import global_arrays
from gossamer.core.runs import buckets, checkpoint_folder, checksums, folder_lock, manifest

NUM_STEPS, SIZE = 40, 4096
GRACE_SECONDS = 60  # between SIGTERM and SIGKILL
USERS_FILES = "data/part-0", "2026/notes.txt", "7.txt"  # among the checkpoints
FIRST_WEIGHTS = np.random.default_rng(0).normal(size=SIZE).astype(np.float32)


class Batches:
    """Each process advances by another stride, as the position of a filtered data set does."""

    def __init__(self, on_batch):
        self._position, self._on_batch = 0, on_batch
        self._stride = jax.process_index() + 1

    def __next__(self):
        self._position += self._stride
        factor = self._on_batch(self._position // self._stride) or 1
        return self._position * np.full(SIZE // jax.process_count(), factor, np.float32)

    def get_state(self):
        return {"position": self._position}

    def set_state(self, state):
        self._position = state["position"]


def train(
    trainer, folder, num_steps, on_batch=bool, on_evaluation=bool, always_save=False, by_save=False
):
    """Returns the number of steps that were on disk, and the last state.

    With `by_save`, `Checkpointer` gets `save` instead of `step`, also for the restored step.
    """
    sharding = jax.NamedSharding(
        jax.sharding.Mesh(np.array(jax.devices()), ("data",)), jax.P("data")
    )
    state = {
        "weights": global_arrays.put(FIRST_WEIGHTS, sharding),
        "best": global_arrays.put(np.full(2, np.inf, np.float32), sharding.update(spec=jax.P())),
        "own": np.int32(0),  # differs between the processes
    }
    batches, steps_taken = Batches(on_batch), []

    def step(state, batch):
        steps_taken.append(None)
        weights = state["weights"] + jax.make_array_from_process_local_data(sharding, batch)
        own = np.int32(state["own"] + jax.process_index() + 1)
        return jax.block_until_ready(state | {"weights": weights, "own": own}), {}

    def evaluate(state):
        on_evaluation(int(state["own"]) // (jax.process_index() + 1))
        return {}

    if trainer == "fit":
        options = {"log_every": 1, "validate_every": 1, "show_progress": False}
        options |= {"num_steps": num_steps, "checkpoint_every": 1 if always_save else 1000}
        options |= {"run_folder": folder, "validate": evaluate, "check_start": False}
        state = training.fit(step, state, batches, **options)
    else:
        seconds = 1e-9 if always_save else 600
        with training.Checkpointer(folder / "checkpoints", every_seconds=seconds) as checkpointer:
            first_step, (state, position) = checkpointer.restore((state, batches.get_state()))
            batches.set_state(position)
            record = checkpointer.save if by_save else checkpointer.step
            if by_save:
                record(first_step, (state, batches.get_state()))
            if first_step == num_steps:  # as `fit` repeats a validation that has failed
                evaluate(state)
            for number in range(first_step + 1, num_steps + 1):
                state, _ = step(state, next(batches))
                record(number, (state, batches.get_state()))
                evaluate(state)
    return num_steps - len(steps_taken), state


def is_undisturbed(state):
    stride = jax.process_index() + 1
    expected = np.split(FIRST_WEIGHTS.copy(), jax.process_count())[jax.process_index()]
    for number in range(1, NUM_STEPS + 1):
        expected += np.float32(stride * number)
    has_weights = np.array_equal(global_arrays.local(state["weights"]), expected)
    return bool(has_weights and state["own"] == stride * NUM_STEPS)


def at(step, action):
    return lambda number: number == step and action()


def raising(error):
    def action(*_):
        raise error

    return action


def list_files(folder):
    """Lists the files below a folder on a disk or in a bucket."""
    if checkpoint_folder.is_in_bucket(folder):
        buckets.forget_listings(folder)
        return [folder / name for name in sorted(buckets.describe_files(folder))]
    return sorted(path for path in folder.rglob("*") if path.is_file())


def change_file(pattern, change):
    """Damages the largest of some files of the newest checkpoint, which the last process wrote."""

    def suffer(run, folder):
        if processes.is_first():
            files = [x for x in list_files(folder / "checkpoints/4") if x.match(pattern)]
            change(max(reversed(files), key=lambda file: len(file.read_bytes()) // 1000))

    return suffer


def flip_a_bit(file):
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 16
    file.write_bytes(bytes(content))


def truncate(file):
    file.write_bytes(file.read_bytes()[:99])


def diverge(run, folder):
    def poison(number):
        time.sleep(0.3)  # so that several checkpoints are written
        return np.nan if jax.process_index() == jax.process_count() - 1 else 1

    run(12, on_batch=poison, always_save=True)


def fail_in_evaluation(error):
    def suffer(run, folder):
        with pytest.raises(type(error)):
            run(8, on_evaluation=at(6, raising(error)))

    return suffer


def fail_twice_after_training(run, folder):
    for _ in range(2):
        with pytest.raises(ValueError, match="wrong shape"):
            run(6, on_evaluation=at(6, raising(ValueError("wrong shape"))))


def requeue(run, folder):
    """The second time slice fits only one step."""
    for last_step in 6, 7:
        with pytest.raises(SystemExit, match="75"):
            run(8, on_evaluation=at(last_step, raising(SystemExit(75))))


def fail_in_last_evaluation_of_first_process(run, folder):
    fail = raising(NameError()) if processes.is_first() else bool
    with contextlib.suppress(NameError if processes.is_first() else RuntimeError):
        run(8, on_evaluation=at(8, fail))


def wait_for_notice(step):
    """Slows the steps more and more, so that the run outlasts the processes' agreement to stop."""
    time.sleep(0.02 * step)


def signal_last_process(number, **options):
    def send(step):
        wait_for_notice(step)
        if step == 5 and jax.process_index() == jax.process_count() - 1:
            os.kill(os.getpid(), number)

    def suffer(run, folder):
        with pytest.raises(SystemExit, match=r"130|143"):
            run(NUM_STEPS, on_evaluation=send, **options)

    return suffer


def signal_twice(run, folder):
    def send(step):
        wait_for_notice(step)
        for _ in range(2 if step == 5 else 0):
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.2)

    with pytest.raises(SystemExit, match="143"):
        run(NUM_STEPS, on_evaluation=send)


def signal_in_long_evaluation(run, folder):
    def evaluate_until_killed():
        if jax.process_index() == jax.process_count() - 1:
            os.kill(os.getpid(), signal.SIGTERM)
        deadline = time.monotonic() + GRACE_SECONDS
        while not processes.largest(is_published(folder, 6) or time.monotonic() > deadline):
            time.sleep(0.1)
        os.kill(os.getpid(), signal.SIGKILL)

    run(8, on_evaluation=at(6, evaluate_until_killed))


def is_published(folder, step):
    buckets.forget_listings(folder)
    has_manifest = (folder / f"checkpoints/{step}/{manifest.NAME}").exists()
    return has_manifest and not (folder / f"checkpoints/.{step}.unfinished").exists()


def fail_one_write(run, folder):
    """Only the last process that writes fails, and only once."""
    failures = [OSError(errno.EIO, os.strerror(errno.EIO))]
    sum_own_files = checksums.sum_own_files

    def fail_once(draft):
        if failures and (jax.process_index() == jax.process_count() - 1 or "fit" in sys.argv):
            raise failures.pop()
        return sum_own_files(draft)

    with mock.patch.object(checksums, "sum_own_files", fail_once):
        run(8, always_save=True)


def keep_old_checkpoint_busy(run, folder):
    busy = raising(OSError(errno.EBUSY, os.strerror(errno.EBUSY)))
    with mock.patch.object(checkpoint_folder, "_remove_tree", busy):
        run(6), run(8)


def end_loader_too(run, folder):
    def die():
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(1)
        raise EOFError

    with pytest.raises(SystemExit, match="143"):
        run(8, on_batch=at(7, die))


def fill_disk(run, folder):
    full = raising(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
    with mock.patch.object(manifest, "write", full), pytest.raises(OSError, match=r"space|failed"):
        run(8)


def kill(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def kill_in(module, function):
    def suffer(run, folder):
        with mock.patch.object(module, function, kill):
            run(8)

    return suffer


def kill_while_saving_again(run, folder):
    """Step 6 is saved again, and the kill comes when its name leads to no finished checkpoint."""
    fail_in_evaluation(ValueError())(run, folder)
    if checkpoint_folder.is_in_bucket(folder):
        moment = mock.patch.object(manifest, "write", kill)
    else:
        rename, target = os.rename, str(folder / "checkpoints/6")
        moment = mock.patch("os.rename", lambda x, y: (kill if str(y) == target else rename)(x, y))
    with moment:
        run(8, by_save=True)


def start_second_writer(run, folder):
    def start_another():
        with concurrent.futures.ThreadPoolExecutor() as thread, pytest.raises(locks.InUseError):
            thread.submit(run, 20).result()

    run(8, on_evaluation=at(6, start_another))


def freeze(run, folder):
    with pytest.raises((locks.InUseError, OSError)):  # once it has thawed
        run(8, on_evaluation=at(6, lambda: os.kill(os.getpid(), signal.SIGSTOP)))


class Fault(NamedTuple):
    suffer: Callable
    resumes_at: Collection[int]
    warning: str = ""
    needs_own_launch: bool = False  # It ends the process, or uses JAX's one preemption notice.
    sets_aside: bool = False  # Whether there are checkpoints after the one that the run resumes.


def damage(pattern, change):
    return Fault(change_file(pattern, change), [2], "is damaged", sets_aside=True)


FAULTS = {
    "flipped bit": damage("*", flip_a_bit),
    "truncated file": damage("*", truncate),
    "missing file": damage("*", lambda file: file.unlink()),
    "damaged metadata": damage("_METADATA", flip_a_bit),
    "damaged manifest": damage("*manifest*", flip_a_bit),
    "divergence": Fault(diverge, [4], "has diverged", sets_aside=True),
    "exception of the loop": Fault(fail_in_evaluation(ValueError()), [6]),
    "one failed write": Fault(fail_one_write, [8]),
    "busy old checkpoint": Fault(keep_old_checkpoint_busy, [8]),
    "error in evaluation": Fault(fail_in_evaluation(NameError()), [6]),
    "sys.exit": Fault(fail_in_evaluation(SystemExit(0)), [6]),
    "requeued": Fault(requeue, [7]),
    "two errors after training": Fault(fail_twice_after_training, [6]),
    "error in one process": Fault(fail_in_last_evaluation_of_first_process, [8]),
    "full disk": Fault(fill_disk, [4]),
    "second writer": Fault(start_second_writer, [8]),
    "SIGTERM": Fault(signal_last_process(signal.SIGTERM), range(5, NUM_STEPS)),
    "Ctrl-C": Fault(signal_last_process(signal.SIGINT), range(5, NUM_STEPS), "", True),
    "SIGTERM between saves": Fault(
        signal_last_process(signal.SIGTERM, by_save=True), range(5, NUM_STEPS), "", True
    ),
    "SIGTERM ends the loader": Fault(end_loader_too, [6], "", True),
    "SIGTERM twice": Fault(signal_twice, range(5, NUM_STEPS), "", True),
    "SIGTERM in a long evaluation": Fault(signal_in_long_evaluation, [6], "", True),
    "killed while writing": Fault(kill_in(manifest, "write"), [4], "", True),
    "killed while pruning": Fault(kill_in(checkpoint_folder, "_remove_tree"), [8], "", True),
    "killed while saving again": Fault(kill_while_saving_again, [6], "", True),
    "frozen": Fault(freeze, [4], "", True),
}


def main(cluster, trainer, root, phase, *names):
    if checkpoint_folder.is_in_bucket(root):
        import loopback_bucket  # beside this script

        loopback_bucket.switch_off_lookups()
    root = checkpoint_folder.locate(root)
    if cluster:
        processes.join(cluster)
    folder_lock._RENEW_SECONDS, folder_lock._FROZEN_SECONDS = 0.2, 4.0
    outcomes = {}
    for name in names:
        folder = root / name

        def run(num_steps, folder=folder, **options):
            return train(trainer, folder, num_steps, **options)

        if phase == "suffer":
            run(2), run(4)
            FAULTS[name].suffer(run, folder)
            processes.wait(name)
            continue
        with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
            first_step, state = run(NUM_STEPS)
        outcomes[name] = first_step, is_undisturbed(state), [str(x.message) for x in caught]
    (root / f"{phase}-{jax.process_index()}.json").write_text(json.dumps(outcomes))


if __name__ == "__main__":
    main(*sys.argv[1:])
