"""`save` is as safe as `step`: it stops for signals, and a kill costs no step that it repeats."""

import contextlib
import math
import os
import shutil
import signal
from pathlib import Path

import jax.numpy as jnp
import orbax.checkpoint as ocp
import pytest

import gossamer
from gossamer.core.runs import checkpoint
from gossamer.core.training import Checkpointer, fit

pytestmark = pytest.mark.slow


def make_state(value):
    return {"weights": jnp.full(2, value, jnp.float32)}


def list_names(folder):
    return sorted(entry.name for entry in folder.iterdir())


@pytest.mark.parametrize("restores", [False, True])
@pytest.mark.parametrize(
    ("number", "signaled_step", "last_step"),
    [(signal.SIGTERM, 1, 2), (signal.SIGINT, 1, 2), (signal.SIGTERM, 5, 5)],
)
def test_a_signal_ends_the_block_at_its_next_save_or_at_its_end(
    tmp_path, restores, number, signaled_step, last_step
):
    with pytest.raises(SystemExit) as stop, Checkpointer(tmp_path) as checkpointer:  # noqa: PT012
        if restores:
            checkpointer.restore(make_state(0))
        for step in range(1, 6):
            if step == signaled_step:
                signal.raise_signal(number)
            if step % 2 == 0:
                checkpointer.save(step, make_state(step))
    assert (stop.value.code, step) == (128 + number, last_step)
    assert list_names(tmp_path)[-1] == str(last_step // 2 * 2)


def test_a_signal_in_the_last_evaluation_is_not_swallowed(tmp_path):
    with pytest.raises(SystemExit, match="143"), Checkpointer(tmp_path) as checkpointer:  # noqa: PT012
        checkpointer.restore(make_state(0))
        checkpointer.step(1, make_state(1))
        signal.raise_signal(signal.SIGTERM)
    assert list_names(tmp_path) == ["1"]


def test_saving_the_best_model_leaves_a_signal_to_the_outer_loop(tmp_path):
    with pytest.raises(SystemExit, match="143"), Checkpointer(tmp_path / "all") as outer:  # noqa: PT012
        outer.restore(make_state(0))
        with Checkpointer(tmp_path / "best") as best:
            signal.raise_signal(signal.SIGTERM)
            best.save(1, make_state(1))
        outer.step(1, make_state(1))
    assert list_names(tmp_path / "all") == list_names(tmp_path / "best") == ["1"]


def test_a_block_for_the_best_model_has_no_timeout_between_its_saves(tmp_path):
    with Checkpointer(tmp_path) as best:
        assert best._watchdog._clock == (math.inf, math.inf)
        best.save(1, make_state(1))
        assert best._watchdog._clock == (math.inf, math.inf)
        best.restore(make_state(0))
        assert best._watchdog._clock[1] == 1800


@contextlib.contextmanager
def copying_after_each_change(folder, copies):
    """Yields a list of copies of a folder, as a kill would leave it after each change."""
    made = []

    def copy_after(change):
        def changed(path, *arguments, **options):
            change(path, *arguments, **options)
            if folder in Path(path).parents[:2]:
                ignore = shutil.ignore_patterns("*.lock")
                made.append(shutil.copytree(folder, copies / str(len(made)), ignore=ignore))

        return changed

    with pytest.MonkeyPatch.context() as patch:
        for name in "rename", "rmdir":
            patch.setattr(os, name, copy_after(getattr(os, name)))
        yield made


@pytest.mark.release
@pytest.mark.parametrize("is_ours", [True, False])
def test_a_kill_at_any_moment_of_saving_a_step_again_keeps_that_step(tmp_path, is_ours):
    run = tmp_path / "run"
    if is_ours:
        with Checkpointer(run) as checkpointer:
            checkpointer.save(100, make_state(1))
    else:
        with ocp.CheckpointManager(run) as manager:
            manager.save(100, args=ocp.args.StandardSave(make_state(1)))
    with (
        Checkpointer(run, keep=1) as checkpointer,
        copying_after_each_change(run, tmp_path) as kills,
    ):
        checkpointer.save(100, make_state(2))
    kept = [] if is_ours else ["100-skipped-1"]
    assert list_names(run) == ["100", *kept]

    values = []
    for folder in kills:
        with Checkpointer(folder, keep=1) as checkpointer:
            step, state = checkpointer.restore(make_state(0))
            checkpointer.save(step, make_state(3))
        values.append(int(state["weights"][0]))
        assert (step, list_names(folder)) == (100, ["100", *kept])
        assert gossamer.from_checkpoint(folder / "100", make_state(0))["weights"][0] == 3
    assert values == sorted(values)
    assert set(values) == {1, 2}


def test_the_stand_in_of_a_killed_save_is_pruned_like_any_checkpoint(tmp_path):
    checkpoint.save(tmp_path, 1, make_state(1))
    (tmp_path / "1").rename(tmp_path / "1-being-replaced")
    checkpoint.save(tmp_path, 2, make_state(2))
    assert checkpoint.steps(tmp_path) == [1, 2]
    checkpoint.save(tmp_path, 3, make_state(3))
    assert list_names(tmp_path) == ["2", "3"]


class Crash(BaseException):
    """Stands for a kill: `fit` saves nothing after it."""


@pytest.mark.release
def test_fit_keeps_one_best_state_through_crashes(tmp_path):
    options = {"num_steps": 6, "checkpoint_every": 3, "log_every": 3, "validate_every": 1}
    options |= {"validate": lambda x: {"score": x}, "best_metric": "score", "best_mode": "max"}
    for crash_at, best_step in (2, 2), (5, 5), (None, 6):

        def step(count, batch, crash_at=crash_at):
            if batch == crash_at:
                raise Crash
            return count + 1, {}

        with contextlib.suppress(Crash):
            fit(step, jnp.int32(0), iter(range(6)), run_folder=tmp_path, **options)
        assert list_names(tmp_path / "best") == [str(best_step)]
