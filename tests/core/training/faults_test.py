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

from gossamer.core.runs import buckets
from gossamer.core.runs.host_values import ProcessCountError

from . import faulty_runs
from .faulty_runs import FAULTS, NUM_STEPS, USERS_FILES

DEADLINE_SECONDS = 600


@contextlib.contextmanager
def launching(root, free_address, trainer, num_processes):
    def start(phase, *names):
        address, started = free_address(), []
        variables = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
        for index in range(num_processes):
            cluster = f"{address},{num_processes},{index}" if num_processes > 1 else ""
            arguments = faulty_runs.__file__, cluster, trainer, root, phase, *names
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
    return {path: path.read_bytes() for path in faulty_runs.list_files(folder)}


@pytest.mark.parametrize(
    ("trainer", "num_processes"),
    [
        pytest.param("fit", 1, marks=pytest.mark.slow),
        pytest.param("Checkpointer", 2, marks=pytest.mark.release),
        pytest.param("fit", 2, marks=pytest.mark.release),
        pytest.param("Checkpointer", 1, marks=pytest.mark.release),
    ],
)
def test_no_fault_loses_a_file_or_resumes_wrongly(trainer, num_processes, tmp_path, free_address):
    with launching(tmp_path, free_address, trainer, num_processes) as launch:
        check_all_faults(tmp_path, launch, trainer, num_processes)


def check_all_faults(root, launch, trainer, num_processes):
    faults = dict(FAULTS)
    if trainer == "fit" and num_processes > 1:  # It saves only once the validation has ended.
        del faults["SIGTERM in a long evaluation"]
    users_files = [root / x / "checkpoints" / file for x in faults for file in USERS_FILES]
    for file in users_files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("the user's")

    together = [name for name, fault in faults.items() if not fault.needs_own_launch]
    signals = "Ctrl-C", "SIGTERM between saves", "SIGTERM ends the loader", "SIGTERM twice"
    if num_processes == 1:  # It does not use JAX's preemption notice.
        assert_succeed(launch("suffer", *together, *signals))
    else:
        for names in together, *zip(signals):
            assert_succeed(launch("suffer", *names))
    killing = {name for name in faults if name.startswith("killed")}
    killing.add("SIGTERM in a long evaluation")
    for name in sorted(killing & faults.keys()):
        first, *others = launch("suffer", name)
        assert first.wait(DEADLINE_SECONDS) == -signal.SIGKILL
        for process in others:
            process.kill()
    frozen = launch("suffer", "frozen")
    for process in frozen:
        wait_until_frozen(process)
    assert_succeed(launch("resume", *faults))
    buckets.forget_listings(root)

    for index in range(num_processes):
        outcomes = json.loads((root / f"resume-{index}.json").read_text())
        assert outcomes.keys() == faults.keys()
        for name, (first_step, is_undisturbed, warned) in outcomes.items():
            assert first_step in FAULTS[name].resumes_at, name
            assert is_undisturbed, name
            assert [FAULTS[name].warning in x for x in warned] == [True] * bool(
                FAULTS[name].warning
            ), (name, warned)

    before_thawing = read_files(root / "frozen")
    for process in frozen:
        process.send_signal(signal.SIGCONT)
    for process in frozen:
        process.wait(DEADLINE_SECONDS)  # JAX may end processes that were frozen for long.
    assert read_files(root / "frozen") == before_thawing

    assert [file.read_text() for file in users_files] == ["the user's"] * len(users_files)
    for name in faults:  # Nothing else is left: no draft, no lock, and two checkpoints.
        entries = {entry.name for entry in (root / name / "checkpoints").iterdir()}
        set_aside = {entry for entry in entries if "-skipped-" in entry}
        assert bool(set_aside) == faults[name].sets_aside, (name, entries)
        steps = entries - set_aside - {file.partition("/")[0] for file in USERS_FILES}
        assert len(steps) == 2, (name, steps)
        assert max(int(x.removesuffix("-being-replaced")) for x in steps) == NUM_STEPS

    if num_processes > 1:
        with pytest.raises(ProcessCountError, match=r"by 2 processes .* Resume with 2 processes"):
            faulty_runs.train(trainer, root / "sys.exit", NUM_STEPS)
