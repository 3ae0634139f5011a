"""The workers' scanned and mapped training, against a plain loop over steps and workers."""

import os
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from gossamer.papers.learners import workers
from gossamer.papers.learners.workers import Arm, Clocks, Run
from gossamer.papers.recognizers import dblstm

pytestmark = pytest.mark.release

PLUGIN = Path(__file__).parents[3] / ".venv/cuda"
ARM = Arm("fixed ring", 4, 32)


@pytest.fixture(scope="module")
def data():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dblstm, "_GENERATED_SPEAKERS", 6)
        return dblstm.AlignedSpeech(None)


@pytest.fixture(scope="module")
def training(data):
    return workers.Training(workers.Recipe(1, 8, epoch=64), data, is_pilot=False)


def train_in_a_loop(training, data, run):
    """Equation 2 of arXiv:2110.11199 on a ring of four, with a draw of segments in each step."""
    frames = data.frames_of(training.split(run.split).train_indices)
    generator = np.random.default_rng([run.split, run.shuffle])
    gradient = jax.jit(jax.grad(dblstm.training_loss, argnums=1), static_argnums=0)
    weights, key = [jax.device_get(training._start(run.split))] * 4, jax.random.key(0)
    for rate in run.rate * np.asarray(workers.schedule(np.arange(32) / 2)):
        features, targets = frames.draw_segments(generator, 4, 8)
        weights = [
            jax.tree.map(
                lambda left, own, right, g, rate=rate: (
                    (left + own + right) / 3 - rate * np.array(g)
                ),
                *(weights[(i + shift) % 4] for shift in (-1, 0, 1)),
                gradient(training.model, weights[i], (features[i, ..., :40], targets[i]), key),
            )
            for i in range(4)
        ]
    return training.score(jax.tree.map(lambda *x: np.mean(x, axis=0), *weights), run.split)


@pytest.mark.parametrize("is_mapped", [False, True])
def test_workers_learn_as_in_a_loop_and_a_diverged_run_gets_the_loss_of_a_uniform_guess(
    is_mapped, training, data, map_as_on_an_accelerator
):
    if is_mapped:
        map_as_on_an_accelerator()
    runs = [Run(0, 1.0), Run(1, 0.5, shuffle=1), Run(0, 1e4)]
    *trained, diverged = training.in_lockstep(ARM, runs)
    uniform = np.log(data.alignment.num_pdfs)
    assert trained[0]["mean"] < 0.95 * uniform
    np.testing.assert_array_equal(trained[0]["loss"] > 0, training.split(0).count_words() > 0)
    for run, found in zip(runs, trained, strict=False):
        # The means are rounded to four digits.
        assert found["mean"] == pytest.approx(
            train_in_a_loop(training, data, run)["mean"], abs=2e-4
        )
    assert (diverged["mean"], diverged["converged"]) == (pytest.approx(uniform, abs=1e-4), False)
    assert diverged["curve"][-1] == 100


def test_mapped_runs_by_clocks_are_the_single_ones(training, map_as_on_an_accelerator):
    def train():
        runs = [Run(0, 1.0), Run(0, 0.5), Run(1, 1.0)]
        return [x["mean"] for x in training.by_clocks(Clocks("fixed ring", 10, 4), 32, runs, 4)]

    alone = train()
    map_as_on_an_accelerator()
    assert train() == pytest.approx(alone, abs=2e-4)  # rounded to four digits
    assert alone[0] < alone[1]


def test_microbatches_give_the_gradient_of_the_whole_batch(training):
    arguments = training._frames, np.arange(100), training._start(0), np.arange(0, 80, 10)

    def gradient(num_workers):
        return jax.jit(lambda *x: workers._gradient(training.model, *x, num_workers))(*arguments)

    # 1,024 workers with 8 segments each take four microbatches.
    jax.tree.map(lambda *x: np.testing.assert_allclose(*x, atol=1e-6), gradient(1024), gradient(1))


def test_the_estimate_scales_the_fastest_gradient_to_all_segments(monkeypatch):
    def repeat(call, **_):
        assert np.isfinite(jax.tree.leaves(call())[0]).all()
        return [9.0, 0.5, 0.6]

    monkeypatch.setattr(workers.timeit, "repeat", repeat)
    # A CPU times 64 segments.
    assert workers.estimate_seconds(workers.Recipe(1, 8, epoch=640), batch=128) == 0.5 * 160


COMPILE = """
import functools
import jax
import jax.numpy as jnp
from gossamer.benchmarks.devices.compile_ahead import find_gpus
from gossamer.papers.learners import workers

jax.config.update("jax_platforms", "cpu")
mesh = jax.sharding.Mesh(find_gpus(1)[:1], ("data",))
recipe, batch = workers.SIZES["paper"]
model, steps, frames = workers.make_model(recipe, 128), recipe.epoch // batch, 50 * 3600 * 10


def make_arguments():
    draws = jnp.zeros(frames, int), jnp.zeros((16, steps, 64, batch // 64), int)
    sample = jnp.zeros((256, 21, 40)), jnp.zeros((256, 21), int)
    run = workers._init(model, jax.random.key(0)), draws, jnp.zeros((16, steps)), sample
    return run, (jnp.zeros((frames, 40)), jnp.zeros(frames, int))


whole = jax.NamedSharding(mesh, jax.P())
types = jax.tree.map(lambda x: x.update(sharding=whole), jax.eval_shape(make_arguments))
train = jax.jit(functools.partial(workers.train_in_lockstep, model=model, scheme="random ring"))
with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
    memory = train.lower(*types).compile().memory_analysis()
print(memory.argument_size_in_bytes + memory.temp_size_in_bytes + memory.output_size_in_bytes)
"""


@pytest.mark.checkout
@pytest.mark.on_demand
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
def test_64_workers_of_the_largest_scale_fit_one_h100_with_ten_hours_of_speech():
    variables = {key: x for key, x in os.environ.items() if not key.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    command = [sys.executable, "-c", COMPILE]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=3600)
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    assert int(done.stdout) < 0.75 * 80 * 2**30  # the share that JAX allocates by default
