"""However the block of `Checkpointer` ends, it saves the last step or names the one on disk."""

import contextlib
import os
import signal
import subprocess
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.training import Checkpointer


def restore(folder, template):
    with Checkpointer(folder) as checkpointer:
        return checkpointer.restore(template)


@pytest.mark.release
def test_a_half_finished_step_is_not_saved(tmp_path, nnx):
    def build():
        model = nnx.Dict(count=nnx.Param(jnp.zeros(2)))
        return model, [], np.zeros(2), np.random.default_rng(0)

    with pytest.raises(NameError), Checkpointer(tmp_path) as checkpointer:  # noqa: PT012
        _, state = checkpointer.restore(build())
        model, history, totals, generator = state
        for step in 1, 2, 3:
            model["count"][...] += 1
            history.append(generator.normal())
            totals += 1
            if step == 3:
                raise NameError
            checkpointer.step(step, state)

    step, (model, history, totals, generator) = restore(tmp_path, build())
    assert step == model["count"][0] == totals[0] == 2
    assert [*history, generator.normal()] == np.random.default_rng(0).normal(size=3).tolist()


@pytest.mark.slow
def test_after_donation_the_step_on_disk_is_named(tmp_path, capsys):
    add_one = jax.jit(lambda x: x + 1, donate_argnums=0)

    def train(num_steps, fails):
        with Checkpointer(tmp_path) as checkpointer:
            first_step, (weights,) = checkpointer.restore((jnp.zeros(2),))
            for step in range(first_step, num_steps):
                weights = add_one(weights)
                checkpointer.step(step + 1, (weights,))
            if fails:
                add_one(weights)
                raise NameError

    train(2, fails=False)
    with pytest.raises(NameError):
        train(5, fails=True)
    message = capsys.readouterr().err
    assert "step 5 is not saved, because its arrays were donated" in message
    assert "the newest checkpoint is step 2" in message
    step, (weights,) = restore(tmp_path, (jnp.zeros(2),))
    assert step == weights[0] == 2


LONG_EVALUATION = """
import sys, time
import jax.numpy as jnp
from gossamer.core.training import Checkpointer

with Checkpointer(sys.argv[1], timeout=1, start_timeout=200) as checkpointer:
    _, state = checkpointer.restore((jnp.zeros(2),))
    checkpointer.step(1, (state[0] + 1,))
    time.sleep(SECONDS)
"""


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("in_notebook", [False, True])
def test_a_long_evaluation_ends_a_script_but_no_notebook_and_loses_no_step(tmp_path, in_notebook):
    program = LONG_EVALUATION.replace("SECONDS", "4" if in_notebook else "200")
    if in_notebook:
        pytest.importorskip("IPython")
        shell = "from IPython import InteractiveShell; InteractiveShell.instance()"
        program = f"{shell}.run_cell({program!r}).raise_error()"
    variables = os.environ | {"IPYTHONDIR": str(tmp_path / "ipython")}
    done = subprocess.run([sys.executable, "-c", program, tmp_path], env=variables, timeout=300)
    assert done.returncode == (0 if in_notebook else 1)
    step, (weights,) = restore(tmp_path, (jnp.zeros(2),))
    assert step == weights[0] == 1


WAITING_FOR_GRAIN = """
import pathlib, sys, time
import grain, jax.numpy as jnp
from gossamer.core.training import Checkpointer

def load(number):
    time.sleep(0.1)
    return 1

if __name__ == "__main__":
    data = grain.MapDataset.range(10**6).map(load).to_iter_dataset(grain.ReadOptions(0, 0))
    batches = iter(data.mp_prefetch(grain.MultiprocessingOptions(1)))
    with Checkpointer("checkpoints") as checkpointer:
        _, (weights,) = checkpointer.restore((jnp.zeros(2),))
        for step in range(1, 10**6):
            weights += next(batches)
            checkpointer.step(step, (weights,))
            if step == 5:
                pathlib.Path("ready").touch()
"""


@pytest.mark.release
def test_sigterm_to_a_job_with_its_grain_workers_saves(tmp_path):
    (tmp_path / "train.py").write_text(WAITING_FOR_GRAIN)
    with subprocess.Popen([sys.executable, "train.py"], cwd=tmp_path, process_group=0) as job:
        try:
            deadline = time.monotonic() + 300
            while not (tmp_path / "ready").exists():
                assert job.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.01)
            os.killpg(job.pid, signal.SIGTERM)
            assert job.wait(300) == 128 + signal.SIGTERM
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)
    step, (weights,) = restore(tmp_path / "checkpoints", (jnp.zeros(2),))
    assert step == weights[0] >= 5
