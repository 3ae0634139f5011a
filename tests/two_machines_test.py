"""The program of docs/two_machines.md, as printed, on hosts that are not prepared, stop or die."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import psutil
import pytest

from gossamer.benchmarks._links import network

pytestmark = pytest.mark.checkout

PAGE = Path(__file__).parents[1] / "docs/two_machines.md"


@contextlib.contextmanager
def launch(folder, cluster, num_steps, host=None, edit=lambda program: program, **settings):
    (program,) = re.findall(r"^```python\n(.*?)^```", PAGE.read_text("utf-8"), re.M | re.S)
    on_host = ["ip", "netns", "exec", host] if host else []
    command = [*on_host, sys.executable, "-c", edit(program.replace("step % 50", "step % 10"))]
    variables = os.environ | {"CLUSTER": cluster, "NUM_STEPS": str(num_steps)} | settings
    variables |= {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    variables["PYTHONWARNINGS"] = "error::UserWarning"  # such as those of a wrong start
    with subprocess.Popen(
        command, cwd=folder, env=variables, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def saved_steps(folder):
    return sorted(int(x.name) for x in (folder / "checkpoints").iterdir() if x.name.isdecimal())


def read_losses(lines):
    for line in lines:
        if logged := re.fullmatch(r"step (\d+): loss (\S+)\s*", line):
            yield int(logged[1]), float(logged[2])


@pytest.mark.parametrize(
    "survivor_ends",
    [
        pytest.param("by the launcher", marks=pytest.mark.slow),
        pytest.param("by itself", marks=pytest.mark.release),  # after half a minute
    ],
)
def test_two_processes_lose_one_and_the_other_goes_on(survivor_ends, tmp_path, free_address):
    address, of_two = free_address(), {}
    with (
        launch(tmp_path, f"{address},2,0", 10**5, SAVE_SECONDS="0.5") as first,
        launch(tmp_path, f"{address},2,1", 10**5, SAVE_SECONDS="0.5") as second,
    ):
        for step, loss in read_losses(first.stdout):
            of_two[step] = loss
            if step >= 110 and max(saved_steps(tmp_path), default=0) >= 50:
                second.kill()
                break
        assert 110 in of_two
        if survivor_ends == "by itself":
            assert first.wait(timeout=240) != 0
        assert not list(read_losses(second.stdout))

    saved = max(saved_steps(tmp_path))
    with launch(tmp_path, f"{free_address()},1,0", saved + 50) as alone:
        of_one = dict(read_losses(alone.communicate(timeout=240)[0].splitlines()))
    assert alone.returncode == 0
    assert list(of_one) == [step for step in range(saved, saved + 50) if step % 10 == 0]
    assert of_one[min(of_one)] < of_two[0] / 2  # It goes on, and does not begin again.

    # The first loss is that of the rows of both processes.
    rows = np.float32([np.random.default_rng(number).normal(size=64) for number in range(60)])
    weights = 0.1 * np.asarray(jax.random.normal(jax.random.key(0), (64, 64)))
    assert of_two[0] == pytest.approx(np.mean((rows @ weights - rows) ** 2), abs=1e-4)  # 4 decimals
    errors = [np.linalg.norm(x - np.eye(64)) for x in (np.load(tmp_path / "model.npy"), weights)]
    assert errors[0] < errors[1] / 2


@pytest.fixture
def debian_hosts():
    can_unshare = sys.platform == "linux" and not os.geteuid() and shutil.which("tc")
    if not can_unshare or subprocess.run(["unshare", "--net", "--mount", "true"]).returncode:
        pytest.skip("Network namespaces need root and iproute2.")
    with network.open_hosts(2, like_debian=True) as hosts:
        yield hosts


@pytest.mark.release
def test_debian_hosts_connect_and_sigterm_to_one_saves_and_stops_both(tmp_path, debian_hosts):
    with (
        launch(tmp_path, "first:12345,2,0", 10**5, debian_hosts[0]) as first,
        launch(tmp_path, "first:12345,2,1", 10**5, debian_hosts[1]) as second,
    ):
        assert any(step == 20 for step, _ in read_losses(first.stdout))
        second.terminate()
        assert [first.wait(240), second.wait(240)] == [128 + signal.SIGTERM] * 2
    (saved,) = saved_steps(tmp_path)
    assert saved > 20


@pytest.mark.release
def test_sigterm_before_the_first_step_of_a_resumed_run_is_not_lost(tmp_path, free_address):
    def signal_early(program):
        loop = "        for step in range("
        return program.replace(loop, f"        os.kill(os.getpid(), 15)\n{loop}")

    with launch(tmp_path, f"{free_address()},1,0", 30) as process:
        assert process.wait(240) == 0
    with launch(tmp_path, f"{free_address()},1,0", 5000, edit=signal_early) as process:
        assert process.wait(240) == 128 + signal.SIGTERM
    assert 30 < saved_steps(tmp_path)[-1] < 5000


@pytest.mark.release
def test_separate_disks_raise_before_the_first_step(tmp_path_factory, free_address, capfd):
    address, disks = free_address(), [tmp_path_factory.mktemp("disk") for _ in range(2)]
    with (
        launch(disks[0], f"{address},2,0", 100) as first,
        launch(disks[1], f"{address},2,1", 100) as second,
    ):
        assert [first.wait(240), second.wait(240)] == [1, 1]
        assert not list(read_losses(first.stdout))
    assert capfd.readouterr().err.count("processes [1] cannot see what process 0 writes") == 2
    assert list((disks[0] / "checkpoints").iterdir()) == []


@pytest.mark.release
def test_under_ray_train_it_saves_on_sigterm_and_finishes_with_fewer_workers(tmp_path):
    pytest.importorskip("pandas")
    with launch(tmp_path, "", 10**5, MAX_WORKERS="2", RAY_ADDRESS="", PYTHONUNBUFFERED="1") as job:
        assert any("step 20: loss" in line for line in job.stdout or ())
        children = psutil.Process(job.pid).children(recursive=True)
        job.terminate()
        job.communicate(timeout=240)
    assert job.returncode == 128 + signal.SIGTERM
    _, alive = psutil.wait_procs(children, timeout=60)
    assert [child for child in alive if child.status() != psutil.STATUS_ZOMBIE] == []

    (saved,) = saved_steps(tmp_path)
    with launch(tmp_path, "", saved + 50, MAX_WORKERS="1", RAY_ADDRESS="") as job:
        assert "step 0:" not in job.communicate(timeout=900)[0]
    assert job.returncode == 0
    assert saved_steps(tmp_path) == [saved, saved + 50]
    assert (tmp_path / "model.npy").exists()
