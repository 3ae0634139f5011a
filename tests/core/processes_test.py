"""A run of several processes, killed, stopped and continued, ends as a simulation of it does."""

import os
import pathlib
import runpy
import signal
import subprocess
import sys
import time
from unittest import mock

import jax
import numpy as np
import pytest
from jax._src import distributed

from gossamer.core import processes
from gossamer.core.files import locks
from gossamer.core.jax_tools import global_arrays
from gossamer.core.runs import checkpoint, metrics

SCRIPT = str(pathlib.Path(__file__).with_name("killed_run.py"))
STEPS = 12
SLURM = {"SLURM_JOB_ID": "1", "SLURM_NTASKS": "2", "SLURM_PROCID": "0", "SLURM_LOCALID": "0"}


def start(folder, address):
    """Both processes of the run."""
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    command = [sys.executable, SCRIPT, str(folder), str(STEPS)]
    return [
        subprocess.Popen(
            [*command, f"{address},2,{i}"], env=environment, stderr=subprocess.PIPE, text=True
        )
        for i in range(2)
    ]


def wait_for_step(folder, step, running):
    """Waits for a log line of this step or a later one."""
    end = time.monotonic() + 120
    while not any(row["step"] >= step for row in metrics.read_log(folder)):
        assert all(process.poll() is None for process in running)
        assert time.monotonic() < end
        time.sleep(0.02)


@pytest.mark.release
def test_two_processes_survive_signals_and_end_as_one_does(tmp_path, free_address):
    folder = tmp_path / "run"
    with locks.sole_writer(folder):  # as a job that the scheduler has started twice
        said = [process.communicate(timeout=120)[1] for process in start(folder, free_address())]
    assert ["is in use by another process" in text for text in said] == [True, True], said

    running = start(folder, free_address())
    try:
        wait_for_step(folder, 2, running)
        running[1].send_signal(signal.SIGTERM)  # one of them is asked, all stop
        said = [process.communicate(timeout=60)[1] for process in running]
        assert [process.returncode for process in running] == [128 + signal.SIGTERM] * 2, said
        stopped = checkpoint.steps(folder / "checkpoints")[-1]
        assert stopped in (2, 4, 6)  # at a log line
        assert f"Received SIGTERM: stopped after step {stopped} of 12" in said[0]
        assert "stopped" not in said[1]

        running = start(folder, free_address())
        wait_for_step(folder, 8, running)
        for process in running:
            process.kill()
            process.communicate()

        running = start(folder, free_address())
        said = [process.communicate(timeout=120)[1] for process in running]
        assert [process.returncode for process in running] == [0, 0], said
    finally:
        for process in running:
            with process:  # closes its pipes
                process.kill()

    script = runpy.run_path(SCRIPT)
    script["train"](tmp_path / "simulated", STEPS)
    rows = [metrics.read_log(each) for each in (folder, tmp_path / "simulated")]
    assert [row["step"] for row in rows[0]] == [row["step"] for row in rows[1]]
    for found, expected in zip(*rows, strict=True):
        for name in expected.keys() - {"time"}:
            np.testing.assert_allclose(found[name], expected[name], rtol=1e-4, err_msg=name)
    _, template = script["make_step"]()
    for name in ("checkpoints", "best"):
        found, expected = (
            checkpoint.restore(each / name, template) for each in (folder, tmp_path / "simulated")
        )
        assert found is not None
        assert expected is not None
        assert found[0] == expected[0]
        np.testing.assert_allclose(
            found[1].params["weight"], expected[1].params["weight"], rtol=1e-5
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cluster", "match"),
    [
        ("pbs", "`cluster` must be one of slurm, .* or HOST:PORT,NUMBER,INDEX .* got 'pbs'"),
        ("localhost:1,2", "`cluster` must be one of"),
        ("localhost,2,0", "`cluster` must be one of"),
        ("localhost:1,2,2", "must number its 2 processes from 0 to 1, got 2"),
        ("nowhere.invalid:1,2,0", "address of the first process, got 'nowhere.invalid:1'"),
    ],
)
def test_clusters_that_are_none_are_refused(cluster, match):
    with pytest.raises(ValueError, match=match):
        processes.join(cluster)


def test_one_process_is_first_and_waits_for_nobody():
    assert processes.is_first()
    assert not processes.are_several()
    processes.wait("nobody")
    assert processes.largest(3) == 3
    np.testing.assert_array_equal(global_arrays.gather(np.arange(3)), np.arange(3))
    processes.check_learners(5, "vmap")


STALLING = """
import itertools, sys, time, jax, numpy as np, optax
import tensorboardX  # else the first log line imports it and PyTorch, while the watchdog counts
from gossamer.core import gossip, learners, processes, training
processes.join(sys.argv[2])
optimizer = optax.chain(gossip.all_reduce(), optax.sgd(0.1))
options = {"axis_name": "learner", "global_messages": False}
step = training.train_step(lambda x, batch, key: (x + batch, {}), optimizer, **options)
place = lambda tree: learners.place(tree, 2, engine="shard_map")
state = place(training.init_state(np.float32(0), optimizer, jax.random.key(0), num_learners=2))
step = learners.parallelize(step, 2, engine="shard_map")
batch = place(np.float32([1, 3]))
step(state, batch)  # compiles
pauses = itertools.chain([0] * 3, [0 if processes.is_first() else 600])
batches = (time.sleep(pause) or batch for pause in pauses)
training.fit(step, state, batches, run_folder=sys.argv[1], num_steps=9, checkpoint_every=9,
             log_every=1, patience=10 if processes.is_first() else 600)
"""


@pytest.mark.release
def test_metrics_are_gathered_and_a_stalled_process_ends_the_run(tmp_path, free_address):
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    command, address = [sys.executable, "-c", STALLING, str(tmp_path)], free_address()
    first, second = (
        subprocess.Popen([*command, f"{address},2,{i}"], env=environment, stderr=subprocess.PIPE)
        for i in range(2)
    )
    try:
        assert b"no step has finished for 10 s" in first.communicate(timeout=200)[1]
    finally:
        for process in (first, second):
            process.kill()
            process.communicate()
    assert first.returncode == 1
    assert [row["loss"] for row in metrics.read_log(tmp_path)] == pytest.approx([2, 1.9, 1.8])


FAILING_LOADERS = """
import sys, jax, numpy as np, pytest
from gossamer.core import processes, training
from gossamer.core.runs import checkpoint
processes.join(sys.argv[1])

def fit(folder, fails_at=None):
    def load():
        for number in range(9):
            if number == fails_at:
                raise RuntimeError("a worker died")
            yield number
    return training.fit(lambda x, batch: (x + batch, {}), np.int32(0), load(), run_folder=folder,
                        num_steps=9, checkpoint_every=9, log_every=9)

with pytest.raises(RuntimeError, match="a worker died"):
    fit("shared", fails_at=4)
assert checkpoint.steps("shared/checkpoints") == [4]
assert fit("shared") == 36

with pytest.raises(RuntimeError, match="a worker died"):
    fit("apart", fails_at=2 + jax.process_index())
assert checkpoint.steps("apart/checkpoints") == []

assert fit(f"disk{jax.process_index()}") == 36
with pytest.raises(ValueError, match="same checkpoint on all hosts"):
    fit(f"disk{jax.process_index()}")
"""


@pytest.mark.release
def test_fit_saves_if_all_loaders_fail_and_reports_separate_disks(tmp_path, free_address, capfd):
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    command, address = [sys.executable, "-c", FAILING_LOADERS], free_address()
    running = [
        subprocess.Popen([*command, f"{address},2,{i}"], env=environment, cwd=tmp_path)
        for i in range(2)
    ]
    try:
        statuses = [process.wait(300) for process in running]
    finally:
        for process in running:
            process.kill()
            process.wait()
    said = capfd.readouterr().err
    assert statuses == [0, 0], said
    assert "UserWarning: processes [1] cannot see" in said


def test_the_wait_for_other_processes_must_be_positive():
    with pytest.raises(ValueError, match="`timeout` must be a positive"):
        processes.join("localhost:1,2,0", timeout=0)


def test_join_passes_on_the_partition_and_the_devices(monkeypatch):
    initialize = mock.create_autospec(jax.distributed.initialize, side_effect=InterruptedError)
    monkeypatch.setattr(jax.distributed, "initialize", initialize)
    with pytest.raises(InterruptedError):
        processes.join("localhost:1,2,1", partition_index=3, local_device_ids=4)
    passed = initialize.call_args.kwargs
    assert (passed["partition_index"], passed["local_device_ids"]) == (3, [4])


@pytest.mark.parametrize(
    "option", [{"partition_index": -1}, {"local_device_ids": "0,1"}, {"local_device_ids": []}]
)
def test_join_refuses_bad_placements(option):
    with pytest.raises(ValueError, match=f"`{next(iter(option))}` must"):
        processes.join("localhost:1,2,0", **option)


@pytest.mark.parametrize(
    ("cluster", "variables", "expected"),
    [
        ("localhost:1,2,0", {}, "localhost:1"),
        ("127.0.0.2:1,2,0", {}, "127.0.0.2:1"),
        ("[::1]:1,2,0", {}, "[::1]:1"),
        ("first:1,2,0", {}, "[::]:1"),
        ("localhost:1,2,0", {"JAX_COORDINATOR_BIND_ADDRESS": "chosen:1"}, "chosen:1"),
        ("slurm", SLURM | {"JAX_COORDINATOR_ADDRESS": "localhost:1"}, "localhost:1"),
    ],
)
def test_a_coordinator_at_a_loopback_address_listens_only_there(
    monkeypatch, cluster, variables, expected
):
    service = mock.Mock(side_effect=SystemExit)  # before any socket is opened
    monkeypatch.setattr(distributed._jax, "get_distributed_runtime_service", service)
    monkeypatch.setattr(distributed, "global_state", distributed.State())
    monkeypatch.setattr(distributed.xla_bridge, "backends_are_initialized", lambda: False)
    # Debian resolves the host's own name to loopback, although other hosts reach it by that name.
    monkeypatch.setattr("socket.getaddrinfo", lambda *_: [(2, 1, 6, "", ("127.0.1.1", 0))])
    monkeypatch.setattr(os, "environ", dict(variables))
    with mock.patch.object(distributed, "config"), pytest.raises(SystemExit):
        processes.join(cluster)
    assert service.call_args.args[0] == expected
    is_confined = expected not in ("[::]:1", "chosen:1")
    assert os.environ.get("NCCL_SOCKET_IFNAME") == ("lo" if is_confined else None)
