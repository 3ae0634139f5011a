"""Errors of `run_elastic`; tests/benchmarks/learners/unattended_test.py has its recoveries."""

import os
import secrets
import subprocess
import sys

import numpy as np
import pytest

from gossamer.core.training import run_elastic


@pytest.mark.parametrize(
    "options",
    [
        {"num_workers": 0},
        {"num_workers": (3, 2)},
        {"num_workers": (1, 2, 3)},
        {"num_workers": "2"},
        {"gpus_per_worker": 0.5},
        {"max_failures": -2},
    ],
)
def test_bad_options_raise_before_ray_starts(options):
    with pytest.raises(ValueError, match=f"`{next(iter(options))}` must"):
        run_elastic(print, **({"num_workers": 2} | options))


def test_a_missing_package_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ModuleNotFoundError, match=r"pip install .*\[elastic\]"):
        run_elastic(print, 2)


FAILING = """
import pytest
from gossamer.core.runs.shared_folder import NotSharedError
from gossamer.core.training import run_elastic

def train():
    with open("starts", "a") as file:
        file.write("x")
    raise {raised}("no such batch")

with pytest.raises({expected}, match="no such batch"):
    run_elastic(train, 1, max_failures=1)
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("raised", "expected", "starts"),
    [("KeyError", "RuntimeError", 2), ("NotSharedError", "ValueError", 1)],
)
def test_a_lasting_error_reaches_the_caller(raised, expected, starts, tmp_path):
    pytest.importorskip("pandas")
    command = [sys.executable, "-c", FAILING.format(raised=raised, expected=expected)]
    variables = os.environ | {"RAY_ADDRESS": ""}
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=900)
    assert len((tmp_path / "starts").read_text()) == starts


LOSING_A_HOST = """
import contextlib, os, sys, threading, time
import jax, psutil, ray
from gossamer.core.asynchrony import _ray_cluster, _ray_nodes as nodes
from gossamer.core.training import run_elastic

def leave_once_reserved(node):
    raylet = psutil.Process(node.all_processes["raylet"][0].process.pid)
    agents = raylet.children()
    for agent in agents:
        agent.suspend()  # Without them, the node cannot start a worker.
    while not any(x["state"] == "CREATED" for x in ray.util.placement_group_table().values()):
        time.sleep(0.1)
    time.sleep(5)  # until Ray Train has seen the reservation too
    for process in raylet, *agents:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()

with nodes.open_head("localhost", int(sys.argv[1]), 1, 15) as head, nodes.make_folder() as folder:
    os.environ["RAY_ADDRESS"] = head.address
    with nodes.open_node(head.address, folder, 1) as node, _ray_cluster.cluster(0):
        threading.Thread(target=leave_once_reserved, args=[node], daemon=True).start()
        assert run_elastic(lambda: jax.process_count(), (1, 2)) == 1
"""


@pytest.mark.release
def test_a_host_that_is_lost_while_its_worker_starts_blocks_nobody(tmp_path, free_address, capfd):
    pytest.importorskip("pandas")
    command = [sys.executable, "-c", LOSING_A_HOST, free_address().rpartition(":")[2]]
    variables = os.environ | {"RAY_ADDRESS": "", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=900)
    # Ray may notice the loss before gossamer does. The next test has the case that Ray misses.
    assert "WorkerGroupStartupFailedError" in capfd.readouterr().err


WAITING_FOR_A_LOST_HOST = """
import threading
import ray
from gossamer.core.training import _ray_train

states = iter(["CREATED", "RESCHEDULING"])
ray.util.placement_group_table = lambda group: {"state": next(states)}
_ray_train.WorkerGroup._create_workers = lambda *args: threading.Event().wait()
object.__new__(_ray_train._WorkerGroup)._create_workers(2, "a placement group")
"""


@pytest.mark.release
def test_the_wait_for_workers_ends_when_their_reservation_is_lost():
    pytest.importorskip("pandas")
    command = [sys.executable, "-c", WAITING_FOR_A_LOST_HOST]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert "A host was lost while the workers started" in done.stderr.splitlines()[-1]


GROWING = """
import contextlib, os, pathlib, signal, sys, threading, time
import jax
from jax.experimental import multihost_utils
from gossamer.core.asynchrony import _ray_nodes as nodes
from gossamer.core.training import Checkpointer, run_elastic

folder = pathlib.Path.cwd()

def train():
    with Checkpointer(folder / "checkpoints") as checkpointer:
        first_step, state = checkpointer.restore({"steps_of_two": 0})
        for step in range(first_step, 10**5):
            time.sleep(0.1)
            if jax.process_index() == 0:
                with open(folder / "steps", "a") as log:
                    print(step, first_step, jax.process_count(), file=log)
            state["steps_of_two"] += jax.process_count() == 2
            if state["steps_of_two"] == 5 and jax.process_index() == 1:
                os.kill(os.getpid(), signal.SIGTERM)  # a preemption notice
            checkpointer.step(step + 1, state)
            multihost_utils.sync_global_devices("step")
            if state["steps_of_two"] == 60:
                break

def add_host(stack):
    while not (folder / "steps").exists():
        time.sleep(0.1)
    stack.enter_context(nodes.open_node(head.address, stack.enter_context(nodes.make_folder()), 1))
    threading.Event().wait()  # Ray's processes end with the thread that has started them.

with nodes.open_head("localhost", int(sys.argv[1]), 1, 60) as head, contextlib.ExitStack() as stack:
    os.environ["RAY_ADDRESS"] = head.address
    threading.Thread(target=add_host, args=[stack], daemon=True).start()
    run_elastic(train, (1, 2), max_failures=0)
"""


@pytest.mark.release
def test_a_new_host_and_a_preemption_repeat_no_step_and_are_no_failures(tmp_path, free_address):
    pytest.importorskip("pandas")
    command = [sys.executable, "-c", GROWING, free_address().rpartition(":")[2]]
    variables = os.environ | {"RAY_ADDRESS": "", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
    variables["JAX_NUM_CPU_DEVICES"] = "1"
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=900)
    steps, first_steps, num_hosts = np.loadtxt(tmp_path / "steps", int).T
    assert steps.tolist() == list(range(len(steps)))
    assert [num_hosts[step] for step in np.unique(first_steps)] == [1, 2, 2]


SHRINKING = """
import os, time
import jax
from gossamer.core.training import Checkpointer, run_elastic

folder = os.path.abspath("checkpoints")

def train():
    template = {"seconds": 0.0, "position": 0}
    with Checkpointer(folder) as checkpointer:
        try:
            first_step, state = checkpointer.restore(template)
        except ValueError:  # as the error's message says
            first_step, state = checkpointer.restore(template | {"position": ...})
            state["position"] = 100 * first_step
        position = state["position"] + 1 + jax.process_index()
        checkpointer.step(first_step + 1, {"seconds": time.time(), "position": position})
    return first_step, state["position"], state["seconds"] > 0

results = [run_elastic(train, workers, max_failures=0) for workers in (2, 1, 1)]
assert results == [(0, 0, False), (1, 100, True), (2, 101, True)], results
"""


@pytest.mark.release
def test_the_remedy_for_data_positions_works_on_fewer_hosts(tmp_path):
    pytest.importorskip("pandas")
    variables = os.environ | {"RAY_ADDRESS": "", "JAX_NUM_CPU_DEVICES": "1"}
    command = [sys.executable, "-c", SHRINKING]
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=900)


WITHOUT_GPUS = """
import os, sys
import pytest
from gossamer.core.asynchrony import _ray_nodes as nodes
from gossamer.core.training import run_elastic

with nodes.open_head("localhost", int(sys.argv[1]), 1, 60) as head:
    os.environ["RAY_ADDRESS"] = head.address
    with pytest.raises(ValueError, match="would train on CPUs instead of the requested GPUs"):
        run_elastic(lambda: "trained", 1, gpus_per_worker=1)
"""


@pytest.mark.release
def test_gpu_workers_do_not_fall_back_to_cpus(tmp_path, free_address):
    pytest.importorskip("pandas")
    command = [sys.executable, "-c", WITHOUT_GPUS, free_address().rpartition(":")[2]]
    variables = os.environ | {"RAY_ADDRESS": "", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
    variables |= {"RAY_OVERRIDE_RESOURCES": '{"GPU": 1}', "JAX_PLATFORMS": "cpu"}
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=900)
