"""A job saves when all its processes are signaled, survives dead workers, and leaves none."""

import contextlib
import os
import signal
import subprocess
import sys
import time

import jax.numpy as jnp
import psutil
import pytest

from gossamer.core.runs import checkpoint
from gossamer.core.training import loop
from gossamer.core.training.numbered_batches import NumberedBatches

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Workers need /dev/shm.")
DEADLINE_SECONDS = 300

TRAIN = """
import multiprocessing, os, pathlib, signal, threading, time
import numpy as np
from gossamer.core.training import fit, readers
readers._PATIENCE, readers._NOTABLE_SHARE, readers._MOST_THREADS = 0, 0, 1
corpus = np.arange(10**6)  # larger than a pipe's buffer
load = lambda number: corpus[[number]]
num_readers, num_steps = 2, 10**6
ready = pathlib.Path("ready").touch
under_way = lambda: None

def when_a_worker_starts(act):
    def watch():
        while not (workers := multiprocessing.active_children()):
            time.sleep(0.01)
        act(workers[0])
    threading.Thread(target=watch, daemon=True).start()

def step(count, batch):
    assert batch[0] == count
    if count == 6:
        under_way()
    return np.asarray(int(count) + 1), dict()

{setup}
batches = readers.ReadAhead(load, readers.count_readers(num_readers))
try:
    fit(step, np.asarray(0), batches, run_folder="run", num_steps=num_steps,
        checkpoint_every=10**6, log_every=10**6, show_progress=False)
finally:
    print(batches.num_processes, "workers")
"""
ON_96_CORES = """
os.sched_getaffinity, readers.resources._read_cpu_quotas = lambda _: range(96), tuple
readers.resources.count_memory = lambda: 11 * 2**30
readers._MOST_THREADS, num_readers, under_way = 4, None, ready
"""
RAY = """
import itertools, pathlib
import jax, numpy as np, optax
from gossamer.core.asynchrony import simulation
from gossamer.core.asynchrony.ray_runtime import Actors
from gossamer.core.gossip import topology
from gossamer.core.training import asynchronous, fit

optimizer = optax.sgd(0.1)
state = simulation.init_state(jax.numpy.ones((2, 3)), optimizer)._replace(snapshots=None)
arguments = lambda x, batch, key: x, optimizer, jax.random.key(0), topology.ring(2)

def place(number):
    if number == 20:
        pathlib.Path("ready").touch()
    return number

with Actors(*arguments, num_updates=10**6, batches=lambda *_: np.zeros(1)) as runtime:
    steps = asynchronous.Steps(runtime, 2, "traces")
    fit(steps, state, itertools.count(1), run_folder="run", num_steps=10**5, read=steps.read,
        checkpoint_every=10**5, log_every=10**5, place=place, show_progress=False)
"""


def wait_until(condition):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def run(folder, script, number=None, to_each=False):
    """Runs a job and signals it once it is ready; returns its status, output and saved steps."""
    log, children = folder / "log", []
    with log.open("w") as file:
        command = [sys.executable, "-c", script]
        job = subprocess.Popen(command, cwd=folder, stdout=file, stderr=file, process_group=0)
    try:
        if number is not None:
            wait_until(lambda: (folder / "ready").exists() or job.poll() is not None)
            assert job.poll() is None, log.read_text()
            children = psutil.Process(job.pid).children(recursive=True)
            # The out-of-memory killer ends only one process.
            (os.kill if number == signal.SIGKILL else os.killpg)(job.pid, number)
            for child in children if to_each else ():
                with contextlib.suppress(psutil.NoSuchProcess):
                    child.send_signal(number)
        job.wait(DEADLINE_SECONDS)
        wait_until(lambda: all(map(has_ended, children)))
    finally:
        for process in (job, *children):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        job.wait()
    return job.returncode, log.read_text(), checkpoint.steps(folder / "run/checkpoints")


@pytest.mark.parametrize(
    ("number", "setup", "workers"),
    [
        pytest.param(signal.SIGTERM, "under_way = ready", 2, marks=pytest.mark.slow),
        pytest.param(
            signal.SIGINT, "when_a_worker_starts(lambda _: ready())", 2, marks=pytest.mark.release
        ),
        pytest.param(signal.SIGINT, ON_96_CORES, 5, marks=pytest.mark.release),
    ],
    ids=["running", "starting", "96_cores"],
)
def test_a_signal_to_the_process_group_saves(number, setup, workers, tmp_path):
    status, output, saved = run(tmp_path, TRAIN.format(setup=setup), number)
    assert (status, len(saved)) == (128 + number, 1), output
    assert output.startswith(f"Received {number.name}: stopped after step {saved[0]} ")
    assert f"{workers} workers" in output
    assert "Traceback" not in output


@pytest.mark.release
def test_a_signal_to_the_group_and_to_each_process_spares_ray(tmp_path):
    status, output, saved = run(tmp_path, RAY, signal.SIGTERM, to_each=True)
    assert (status, len(saved)) == (128 + signal.SIGTERM, 1), output
    assert "died" not in output


@pytest.mark.release
@pytest.mark.parametrize(
    "script", [TRAIN.format(setup="under_way = ready"), RAY], ids=["loader", "ray"]
)
def test_workers_end_with_their_parent(script, tmp_path):
    assert run(tmp_path, script, signal.SIGKILL)[0] == -signal.SIGKILL


@pytest.mark.release
@pytest.mark.parametrize(
    ("setup", "workers"),
    [
        ("under_way = lambda: multiprocessing.active_children()[0].terminate()", 1),
        ("when_a_worker_starts(lambda worker: worker.kill())", 1),
        ("load = lambda n: 1 / 0 if multiprocessing.parent_process() else corpus[[n]]", 0),
    ],
    ids=["running", "starting", "error"],
)
def test_a_failed_worker_costs_no_batch(setup, workers, tmp_path):
    status, output, saved = run(tmp_path, TRAIN.format(setup=f"num_steps = 500\n{setup}"))
    assert (status, saved) == (0, [500]), output
    assert f"{workers} workers" in output


@pytest.mark.release
def test_a_batch_that_always_kills_its_worker_saves_and_raises(tmp_path):
    setup = "load = lambda n: os._exit(1) if n == 9 else corpus[[n]]"
    status, output, saved = run(tmp_path, TRAIN.format(setup=setup))
    assert (status, len(saved)) == (1, 1), output
    assert "died twice" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "fails_at"), [(SystemExit, 2), (RuntimeError, 3), (RuntimeError, 5)]
)
def test_a_failure_of_the_users_loader_saves_and_resumes_exactly(error, fails_at, tmp_path):
    class Digits(NumberedBatches):
        def load(self, number):
            return number + 1

    class Failing(Digits):
        def load(self, number):
            if number < fails_at:
                return super().load(number)
            if error is SystemExit:
                signal.raise_signal(signal.SIGTERM)
                raise EOFError
            raise RuntimeError("a worker died")

    def append(state, digit):
        return 10 * state + digit, {}

    def train(batches):
        options: dict = {"num_steps": 6, "checkpoint_every": 3, "log_every": 6}
        return loop.fit(append, jnp.int32(0), batches, run_folder=tmp_path, **options)

    with pytest.raises(error):
        train(Failing())
    assert checkpoint.steps(tmp_path / "checkpoints")[-1] == fails_at
    assert train(Digits()) == 123456
