"""The scales of the training papers: their sizes, their estimates of time, and their memory."""

import dataclasses
import os
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from gossamer.papers import catalog, report, timing
from gossamer.papers.learners import asynchronous, scalecom, self_adjusting, tasks, workers
from gossamer.papers.recognizers import (
    four_bit_fusion,
    four_bit_hybrid,
    four_bit_transducer,
    four_bits,
    fusion_system,
    length_and_smoothing,
    predictor_noise,
    rnnt,
)
from gossamer.papers.spans import classifier, experiment, verdicts

PLUGIN = Path(__file__).parents[2] / ".venv/cuda"
RESNET = tasks.CatalogNetwork("resnet6", width=0.125)
RNNT = rnnt.Setup(8, 1, 1, first_steps=10, steps=100, batch=6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "quantities"),
    [
        ("2108.12074", ("DBLSTM: layers", "DBLSTM: batch", "RNN-T: layers", "RNN-T: batch")),
        ("2203.15176", ("Encoder", "Batch")),
        ("2108.10803", ("Encoder", "Batch")),
        ("2110.11199", ("Layers", "Large batch")),
        ("2112.01433", ("CNNs", "DBLSTM: workers", "DBLSTM: layers")),
        ("2106.04753", ("Batch",)),
    ],
)
def test_the_largest_scale_has_the_papers_sizes(number, quantities):
    paper = catalog.find(number)
    rows = paper.load().compare_sizes(report.find_scale(paper, "paper"))
    for quantity in quantities:
        (row,) = (x for x in rows if x.quantity.startswith(quantity))
        sizes = (x.removeprefix("up to ").removesuffix(" steps") for x in (row.paper, row.ours))
        published, ours = (x.split(", ")[0] if "steps" in row.ours else x for x in sizes)
        assert ours == published


@pytest.mark.release
def test_the_largest_fused_system_has_the_weights_that_we_assume():
    recipe = report.find_scale(catalog.find("2206.07882"), "paper").recipe
    inputs = jax.eval_shape(lambda: fusion_system.make_recordings(recipe, 1).as_inputs())
    millions = {}
    for name, model in recipe.make_models(46).items():
        arguments = inputs if name == "transducer" else inputs[-1:]
        weights = jax.tree.leaves(jax.eval_shape(model.init, jax.random.key(0), *arguments))
        millions[name] = round(sum(x.size for x in weights) / 1e6)
    # arXiv:2103.09935 has 57, 84 and 5; the frozen encoder's frames are wider than its features.
    assert millions == {"transducer": 58, "external": 84, "source": 5}


@pytest.fixture
def half_a_second(monkeypatch):
    """Every timed step runs once, and its fastest call takes half a second."""

    def repeat(call, **_):
        floats = [x for x in jax.tree.leaves(call()) if x.dtype == np.float32]
        assert all(np.isfinite(x).all() for x in floats)
        return [9.0, 0.5, 0.6]

    monkeypatch.setattr(timing.timeit, "repeat", repeat)


@pytest.mark.usefixtures("half_a_second")
def test_a_cpu_times_few_rows_and_an_accelerator_all(map_as_on_an_accelerator):
    def prepare(rows):
        return lambda: np.zeros(rows)

    assert timing.time_step(prepare, batch=64, on_a_cpu=16) == 2.0
    map_as_on_an_accelerator()
    assert timing.time_step(prepare, batch=64, on_a_cpu=16) == 0.5


@pytest.mark.release
@pytest.mark.usefixtures("half_a_second")
@pytest.mark.parametrize(
    ("test", "changes", "timed_steps"),
    [
        # Of 358 runs, each has 16 epochs of 640 segments. A CPU times 64.
        (asynchronous, {"recipe": workers.Recipe(1, 8, 640), "batch": 128}, 358 * 160),
        # 8 splits try 4 rates of 2 methods. The CNN has 48 steps, and 16 workers of 4 x 16 images.
        (
            self_adjusting,
            {
                "recipe": workers.Recipe(1, 8, 640),
                "batch": 128,
                "cnn": self_adjusting.LargeCnn(RESNET, batch=1024, epochs=1),
            },
            64 * (160 + 48 * 16 * 4),
        ),
        # 3 methods have 7 runs with each of 8, 32 and 64 learners of 2 x 16 images.
        (scalecom, {"network": RESNET, "steps": 10}, 3 * 7 * 10 * 104 * 2),
        # 4 splits have 2 baselines and 3 recipes. A CPU times 2 of 6 recordings.
        (length_and_smoothing, {"setup": RNNT}, 4 * 510 * 3),
        (predictor_noise, {"setup": RNNT}, 4 * 510 * 3),
    ],
    ids=lambda x: getattr(x, "__name__", "").rpartition(".")[2],
)
def test_the_estimate_counts_all_rows_of_all_runs(test, changes, timed_steps):
    plan = dataclasses.replace(test.SCALES["paper"], **changes)
    assert test.estimate_seconds(plan) == pytest.approx(0.5 * timed_steps)


@pytest.mark.release
@pytest.mark.usefixtures("half_a_second")
def test_the_estimate_of_four_bits_counts_both_networks():
    plan = four_bits.Plan(
        four_bit_hybrid.Plan(four_bit_hybrid.Recipe(1, 8, 100, 10), rate=1e-3, splits=2),
        four_bit_transducer.Plan(RNNT, splits=3, steps=20, rate=1e-3, batch=8),
    )
    hybrid, transducer = 2 * (100 + 6 * 10) * 2, 3 * (110 * 3 + 2 * 20 * 4)
    assert four_bits.estimate_seconds(plan) == pytest.approx(0.5 * (hybrid + transducer))


@pytest.mark.release
@pytest.mark.usefixtures("half_a_second")
def test_the_estimate_of_fusion_counts_three_networks_and_all_lengths():
    largest = four_bit_fusion.SCALES["paper"]
    narrow = {"encoder_layers": 2, "encoder_size": 8, "predictor_size": 8, "joiner_size": 8}
    language_model = dataclasses.replace(largest.recipe.source, size=8, embedding_size=8)
    recipe = dataclasses.replace(
        largest.recipe,
        transducer=dataclasses.replace(largest.recipe.transducer, **narrow),
        external=language_model,
        source=language_model,
        batch_seconds=32,
    )
    steps = fusion_system.Steps(1, 2, 30, 400, retraining=(5, 10))
    plan = dataclasses.replace(largest, recipe=recipe, steps=steps)
    retraining = 5 + 4 * 3 * 10  # 4 runs of 3 systems
    # A CPU times 2 of 64 recordings, and 16 of 128 lines.
    timed_steps = (3 + retraining) * 32 + (30 + 400 + 2 * retraining) * 8
    assert four_bit_fusion.estimate_seconds(plan) == pytest.approx(0.5 * timed_steps)


@pytest.mark.release
@pytest.mark.usefixtures("half_a_second")
def test_the_estimate_of_spans_counts_all_texts(needs_hub):
    plan = verdicts.Plan(experiment.Setup(64, classifier.Recipe(layers=1)), seeds=5)
    with needs_hub():  # A CPU times 8 texts.
        assert verdicts.estimate_seconds(plan) == pytest.approx(0.5 * 5 * 3 * 64 / 8)


@pytest.mark.checkout
@pytest.mark.on_demand
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
@pytest.mark.parametrize(
    "name",
    [
        "gossip_dblstm",
        "gossip_cnn",
        "scalecom_cnn",
        "four_bit_dblstm",
        "four_bit_rnnt",
        "float_transducer",
        "fused_transducer",
        "roberta",
    ],
)
def test_a_run_of_the_largest_scale_fits_one_h100(name):
    variables = {key: x for key, x in os.environ.items() if not key.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    command = [sys.executable, str(Path(__file__).with_name("h100_memory.py")), name]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=3600)
    assert done.returncode == 0, done.stderr
    print(f"{name}: {int(done.stdout) / 1e9:.0f} GB")
    assert int(done.stdout) < 0.75 * 80 * 2**30  # the share that JAX allocates by default
