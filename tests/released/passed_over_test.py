"""Folders in which release 0.10.0 passed over a step, or set one aside, resume where they did.

passed-over/NAME       of `Checkpointer`, after the launches in `LAUNCHES`
passed-over/fit        of `fit`, whose crashes have piled up checkpoints in best/
passed-over/resumed.json   the step and the weight that the release restored from each
"""

import contextlib
import json
import os
import shutil
import tempfile
from pathlib import Path

import jax.numpy as jnp
import pytest

import gossamer
from gossamer.core import training
from gossamer.core.runs import checkpoint

TEMPLATE = {"weight": jnp.zeros(())}
# The number of steps of each launch, and the exception that ends it.
LAUNCHES = {
    "failed-once": [(10, None), (5, ValueError)],
    "failed-twice": [(10, None), (5, ValueError), (1, ValueError)],
    "without-a-regular-one": [(5, ValueError), (0, ValueError)],
    "trained-on": [(10, None), (5, ValueError), (1, ValueError), (2, None)],
    "failed-again": [(10, None), (5, ValueError), (0, ValueError), (7, ValueError)],
}


class Crash(BaseException):
    """Stands for a kill: `fit` saves nothing after it."""


def launch(folder, num_steps, error=None):
    """Returns the step and the weight that the launch has resumed with."""
    with contextlib.suppress(ValueError), training.Checkpointer(folder) as checkpointer:
        first_step, state = checkpointer.restore(TEMPLATE)
        resumed = [first_step, float(state["weight"])]
        for step in range(first_step, first_step + num_steps):
            state = {"weight": state["weight"] + 0.5}
            checkpointer.step(step + 1, state)
        if error:
            raise error
    return resumed


def fit(num_steps, crash_step=None):
    def step(state, number):
        if number == crash_step:
            raise Crash
        return {"weight": state["weight"] + 0.5}, {}

    options = {"checkpoint_every": 4, "log_every": 4, "validate_every": 1, "show_progress": False}
    options |= {"validate": lambda state: state, "best_metric": "weight", "best_mode": "max"}
    options |= {"run_folder": "passed-over/fit", "num_steps": num_steps, "check_start": False}
    with contextlib.suppress(Crash):
        training.fit(step, TEMPLATE, iter(range(num_steps)), **options)


def read_best():
    step, state, _ = checkpoint.restore("passed-over/fit/best", TEMPLATE)
    return [step, float(state["weight"])]


def write():
    """What made the archive."""
    resumed = {}
    for name, launches in LAUNCHES.items():
        for num_steps, error in launches:
            launch(f"passed-over/{name}", num_steps, error)
        with tempfile.TemporaryDirectory() as copies:
            resumed[name] = launch(shutil.copytree(f"passed-over/{name}", f"{copies}/run"), 0)
    for crash_step in 3, 7, 11:
        fit(12, crash_step)
    resumed["fit"] = read_best()
    Path("passed-over/resumed.json").write_text(json.dumps(resumed))


@pytest.fixture
def resumed(unpack):
    unpack("passed-over-0.10.0", odd=False)
    return json.loads(Path("passed-over/resumed.json").read_text())


@pytest.mark.sampled(1, 2)
@pytest.mark.parametrize("name", LAUNCHES)
def test_checkpointer_resumes_where_the_release_did_and_trains_on(name, resumed):
    step, weight = resumed[name]
    assert launch(f"passed-over/{name}", 1) == [step, weight]
    assert launch(f"passed-over/{name}", 0) == [step + 1, weight + 0.5]


@pytest.mark.slow
def test_a_step_that_was_passed_over_or_set_aside_opens_on_request(resumed):
    with training.Checkpointer("passed-over/without-a-regular-one") as checkpointer:
        assert checkpointer.restore(TEMPLATE, step=5) == (5, {"weight": 2.5})
    assert gossamer.from_checkpoint("passed-over/trained-on/16-skipped-1", TEMPLATE)["weight"] == 8


@pytest.mark.slow
def test_fit_finds_its_best_state_among_those_that_piled_up_and_leaves_them(resumed):
    assert read_best() == resumed["fit"]
    set_aside = {name for name in os.listdir("passed-over/fit/best") if "-skipped-" in name}
    assert len(set_aside) == 2
    fit(12)
    assert read_best() == [12, 6.0]
    assert set_aside < set(os.listdir("passed-over/fit/best"))
