"""The hybrids' presets against the figures of their papers."""

import dataclasses

import jax
import numpy as np
import pytest

from gossamer.core.jax_tools.trees import named_leaves
from gossamer.core.quantization import weight_paths
from gossamer.core.training import init_state, train_step
from gossamer.speech.config.hybrid_presets import RUNS
from gossamer.speech.config.run import LearnersConfig
from gossamer.speech.networks import acoustic
from gossamer.speech.networks.calibration import draw_variables
from gossamer.speech.training import recipe
from gossamer.speech.training.hybrid import frame_loss

from ...arrays import draw


def network(name):
    return acoustic.network(RUNS[name].model, RUNS[name].pdfs, RUNS[name].quantize)


def shapes(name, features):
    inputs = np.zeros((1, 21, features), "f"), np.zeros((1, 21), "f")
    return jax.eval_shape(network(name).copy(policy=None).init, jax.random.key(0), *inputs)[
        "params"
    ]


@pytest.mark.parametrize("name", RUNS)
def test_a_preset_is_valid(name):
    run = RUNS[name]
    run.check()
    assert all(rows % run.learners.number == 0 for _, rows in run.data.buckets)
    assert run.start_from in (None, *(other.folder for other in RUNS.values()))


@pytest.mark.slow
def test_the_distributed_hybrid_has_the_size_of_table_6_of_2112_01433():
    weights = sum(x.size for x in jax.tree.leaves(shapes("2112.01433-dpsgd", 260)))
    second_biases = 6 * 2 * 4 * 512  # which PyTorch's LSTM has
    assert 4 * (weights + second_biases) / 2**20 == pytest.approx(164.62, abs=0.005)
    assert RUNS["2110.11199-single"].model == RUNS["2112.01433-dpsgd"].model


@pytest.mark.slow
@pytest.mark.parametrize(("hours", "layers", "features"), [(300, 4, 140), (2000, 6, 260)])
def test_all_but_the_biases_have_four_bits(hours, layers, features):
    name = f"2108.12074-{hours}-bac"
    params = shapes(name, features)
    assert len(params) == layers + 2
    sizes = {path: x.size for path, x in named_leaves(params)}
    rounded = sum(sizes[path] for path in weight_paths(network(name).policy, params))
    total = sum(sizes.values()) + layers * 2 * 4 * 512  # with PyTorch's second biases
    assert round(100 * rounded / total, 1) == 99.8  # section 3.2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "epochs", "first", "peak"),
    [
        ("2108.12074-300", 20, 0.1, 0.1),
        ("2110.11199-single", 16, 0.1, 0.1),
        ("2110.11199-random-ring", 16, 0.32, 3.2),
        ("2112.01433-ssgd", 20, 0.1, 1.6),
    ],
)
def test_rates_rise_for_ten_epochs_and_are_annealed(name, epochs, first, peak):
    options, times = RUNS[name].optimizer, np.arange(0.25, epochs, 0.5)
    expected = [
        first + (peak - first) * t / 10 if t < 10 else peak / 2 ** (int(t - 9) / 2) for t in times
    ]
    np.testing.assert_allclose(
        recipe.schedule(options)(times / epochs * options.steps), expected, rtol=1e-6
    )


@pytest.mark.slow
def test_fine_tuning_is_plain_sgd_at_a_rate_that_halves():
    run = RUNS["2108.12074-300-bac"]
    run = dataclasses.replace(run, optimizer=dataclasses.replace(run.optimizer, steps=10))
    optimizer = recipe.optimizer(run, axis_name=None)
    tree = {"params": np.full((1, 1), 100, "f"), "clips": np.float32(100)}
    state, update = optimizer.init(tree), jax.jit(optimizer.update)
    for epoch in range(10):
        updates, state = update(tree, state, tree)
        for change in updates.values():
            np.testing.assert_allclose(change, -0.1 * 100 / 2**epoch, rtol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize(
    "name", ["2108.12074-300", "2108.12074-300-bac", "2108.12074-2000-bac", "2110.11199-single"]
)
def test_a_step_at_full_size_moves_every_weight(name):
    run, model = dataclasses.replace(RUNS[name], learners=LearnersConfig(number=1)), network(name)
    variables = draw_variables(model, jax.random.key(0), *acoustic.shapes(run.model))
    batch = {
        "waveform": draw(1, 6400) / 10,
        "waveform_paddings": np.zeros((1, 6400), "f"),
        "targets": np.full((1, 40), 31_999, np.int32),
        "target_paddings": np.zeros((1, 40), np.float32),
    }
    optimizer = recipe.optimizer(run, axis_name=None)
    step = jax.jit(train_step(frame_loss.loss_function(run, model), optimizer))
    state, metrics = step(init_state(variables, optimizer, jax.random.key(1)), batch)
    assert float(metrics["loss"]) == pytest.approx(np.log(32_000), abs=1)
    moved = jax.tree.map(
        lambda new, old: np.abs(np.subtract(new, old)).max(),
        state.params["params"],
        variables["params"],
    )
    assert [path for path, distance in named_leaves(moved) if not distance > 0] == []
