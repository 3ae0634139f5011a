"""No fault of `faulty_runs` loses a file, or makes `fit` or `Checkpointer` resume wrongly."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time

import psutil
import pytest

from gossamer.core.runs.host_values import ProcessCountError

from . import faulty_runs
from .faulty_runs import FAULTS, NUM_STEPS, USERS_FILES

DEADLINE_SECONDS = 600


@pytest.fixture
def launch(tmp_path, free_address, trainer, num_processes):
    def start(phase, *names):
        address, started = free_address(), []
        variables = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
        for index in range(num_processes):
            cluster = f"{address},{num_processes},{index}" if num_processes > 1 else ""
            arguments = faulty_runs.__file__, cluster, trainer, tmp_path, phase, *names
            process = subprocess.Popen([sys.executable, *arguments], env=variables)
            stack.enter_context(process)
            stack.callback(process.kill)
            started.append(process)
        return started

    with contextlib.ExitStack() as stack:
        yield start


def assert_succeed(running):
    assert [process.wait(DEADLINE_SECONDS) for process in running] == [0] * len(running)


def wait_until_frozen(process):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while psutil.Process(process.pid).status() != psutil.STATUS_STOPPED:
        assert process.poll() is None
        assert time.monotonic() < deadline
        time.sleep(0.1)


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("trainer", "num_processes"),
    [
        pytest.param("fit", 1, marks=pytest.mark.slow),
        pytest.param("Checkpointer", 2, marks=pytest.mark.slow),
        pytest.param("fit", 2, marks=pytest.mark.release),
        pytest.param("Checkpointer", 1, marks=pytest.mark.release),
    ],
)
def test_no_fault_loses_a_file_or_resumes_wrongly(trainer, num_processes, launch, tmp_path):
    users_files = [tmp_path / x / "checkpoints" / file for x in FAULTS for file in USERS_FILES]
    for file in users_files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("the user's")

    assert_succeed(launch("suffer", *(x for x in FAULTS if not FAULTS[x].needs_own_launch)))
    for name in "Ctrl-C", "SIGTERM ends the loader":
        assert_succeed(launch("suffer", name))
    for name in "killed while writing", "killed while pruning":
        first, *others = launch("suffer", name)
        assert first.wait(DEADLINE_SECONDS) == -signal.SIGKILL
        for process in others:
            process.kill()
    frozen = launch("suffer", "frozen")
    for process in frozen:
        wait_until_frozen(process)
    assert_succeed(launch("resume", *FAULTS))

    for index in range(num_processes):
        outcomes = json.loads((tmp_path / f"resume-{index}.json").read_text())
        assert outcomes.keys() == FAULTS.keys()
        for name, (first_step, is_undisturbed, warned) in outcomes.items():
            assert first_step in FAULTS[name].resumes_at, name
            assert is_undisturbed, name
            assert [FAULTS[name].warning in x for x in warned] == [True] * bool(
                FAULTS[name].warning
            ), (name, warned)

    before_thawing = read_files(tmp_path / "frozen")
    for process in frozen:
        process.send_signal(signal.SIGCONT)
    for process in frozen:
        process.wait(DEADLINE_SECONDS)  # JAX may end processes that were frozen for long.
    assert read_files(tmp_path / "frozen") == before_thawing

    assert [file.read_text() for file in users_files] == ["the user's"] * len(users_files)
    for name in FAULTS:  # Nothing else is left: no draft, no lock, and two checkpoints.
        entries = {entry.name for entry in (tmp_path / name / "checkpoints").iterdir()}
        steps = entries - {file.partition("/")[0] for file in USERS_FILES}
        assert len(steps) == 2, (name, steps)
        assert max(map(int, steps)) == NUM_STEPS

    if num_processes > 1:
        with pytest.raises(ProcessCountError, match=r"by 2 processes .* Resume with 2 processes"):
            faulty_runs.train(trainer, tmp_path / "sys.exit", NUM_STEPS)
