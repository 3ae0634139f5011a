"""The timed runs use the README's lines, and torchft trains the same model as JAX."""

import inspect
import re
import runpy
from pathlib import Path

import jax
import numpy as np
import pytest

import gossamer
from gossamer.benchmarks._links import timed_jax, timed_torchft, transformer
from gossamer.core.jax_tools import trees

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def script():
    return runpy.run_path(str(ROOT / "benchmarks/learners/time_to_loss.py"))


def test_the_timed_lines_are_those_of_the_readme(script):
    steps, source = script["DILOCO_STEPS"], inspect.getsource(timed_jax.build_diloco)
    schedule = re.search(r"schedule = (.*)", source)[1]
    source = source.replace("(schedule,", f"({schedule},")
    source = source.replace(f"steps // {script['ROUNDS']}", str(steps // script["ROUNDS"]))
    source = source.replace("steps)", f"{steps})")
    lines = re.findall(r"^\+((?:tx|step) = .*)", (ROOT / "README.md").read_text("utf-8"), re.M)
    assert len(lines) == 3
    assert all(line in source for line in lines)


@pytest.mark.release
def test_dense_training_swaps_the_gradients_in_bfloat16_and_takes_the_step_of_adamw():
    mesh = jax.sharding.Mesh(jax.devices()[:2], ("data",))
    size = transformer.SIZES["tiny"]
    weights = transformer.draw_weights(0, size)
    rows = np.random.default_rng(0).integers(size.vocabulary, size=(4, size.context + 1))
    tx, step = timed_jax.build_dense(mesh, 10)
    traffic = gossamer.measure_traffic(step, weights, tx.init(weights), rows, mesh=mesh)
    assert traffic.num_messages == 1
    assert traffic.num_bytes == trees.count_bytes(weights) / 2 + 2  # with the loss

    _, (adam, *_), _ = step(weights, tx.init(weights), rows)
    gradients = jax.jit(jax.grad(transformer.loss))(weights, rows)
    for momentum, gradient in zip(*map(jax.tree.leaves, (adam.mu, gradients)), strict=True):
        # bfloat16 has eight significant bits.
        assert np.linalg.norm(momentum / 0.1 - gradient) < 2**-8 * np.linalg.norm(gradient)


def test_the_table_has_the_first_time_at_the_target_or_says_that_there_is_none(script, capsys):
    steps, seconds = np.array([1, 2, 3]), np.array([60, 120, 180])
    curves = [
        script["Curve"](title, steps, seconds, np.array(losses), 5.0, 0.1)
        for title, losses in (("early", [3, 2, 1]), ("never", [4, 3, 2.1]))
    ]
    script["print_table"](curves, 2.0)
    _, early, never = capsys.readouterr().out.splitlines()
    assert (early.split(" | ")[3], never.split(" | ")[3]) == ("2.0", "over 3.0")


@pytest.mark.release
def test_pytorch_computes_the_loss_of_jax():
    torch = pytest.importorskip("torch")
    size = transformer.SIZES["small"]
    weights = transformer.draw_weights(0, size)
    rows = np.random.default_rng(0).integers(size.vocabulary, size=(3, size.context + 1))
    by_name = {trees.join(path): torch.tensor(x) for path, x in jax.tree.leaves_with_path(weights)}
    biases = torch.tensor(transformer.causal_biases(size.width // transformer.HEAD, size.context))
    found = timed_torchft.loss(torch, by_name, biases, torch.tensor(rows))
    assert float(found) == pytest.approx(float(jax.jit(transformer.loss)(weights, rows)), rel=1e-6)
