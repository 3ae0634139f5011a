"""The program of docs/two_machines.md, as printed: of two processes one dies and one goes on."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

pytestmark = pytest.mark.checkout

PAGE = Path(__file__).parents[1] / "docs/two_machines.md"


@contextlib.contextmanager
def launch(folder, cluster, num_steps):
    variables = os.environ | {"CLUSTER": cluster, "NUM_STEPS": str(num_steps)}
    variables |= {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    variables["PYTHONWARNINGS"] = "error::UserWarning"  # such as those of a wrong start
    with subprocess.Popen(
        [sys.executable, "train.py"], cwd=folder, env=variables, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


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
    (program,) = re.findall(r"^```python\n(.*?)^```", PAGE.read_text("utf-8"), re.M | re.S)
    (tmp_path / "train.py").write_text(program, encoding="utf-8")
    address, of_two = free_address(), {}
    with (
        launch(tmp_path, f"{address},2,0", 10**4) as first,
        launch(tmp_path, f"{address},2,1", 10**4) as second,
    ):
        for step, loss in read_losses(first.stdout):
            of_two[step] = loss
            if step == 110:  # The save at step 100 has waited for that at step 50.
                second.kill()
                break
        assert 110 in of_two
        if survivor_ends == "by itself":
            assert first.wait(timeout=240) != 0
        assert not list(read_losses(second.stdout))

    saved = max(int(x.name) for x in (tmp_path / "checkpoints").iterdir() if x.name.isdecimal())
    with launch(tmp_path, f"{free_address()},1,0", saved + 50) as alone:
        of_one = dict(read_losses(alone.communicate(timeout=240)[0].splitlines()))
    assert alone.returncode == 0
    assert list(of_one) == list(range(saved, saved + 50, 10))
    assert of_one[saved] < of_two[0] / 2  # It goes on, and does not begin again.

    # The first loss is that of the rows of both processes.
    rows = np.float32([np.random.default_rng(number).normal(size=64) for number in range(64)])
    weights = 0.1 * np.asarray(jax.random.normal(jax.random.key(0), (64, 64)))
    assert of_two[0] == pytest.approx(np.mean((rows @ weights - rows) ** 2), abs=1e-4)  # 4 decimals
    errors = [np.linalg.norm(x - np.eye(64)) for x in (np.load(tmp_path / "model.npy"), weights)]
    assert errors[0] < errors[1] / 2
