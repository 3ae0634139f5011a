"""The workers' scanned and mapped training, against a plain loop over steps and workers."""

import dataclasses

import jax
import numpy as np
import pytest

from gossamer.papers.learners import workers
from gossamer.papers.learners.workers import Arm, Clocks, Run
from gossamer.papers.recognizers import dblstm

pytestmark = pytest.mark.release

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


def test_workers_in_turn_get_the_gradients_of_their_own_weights_and_segments(training):
    starts = np.arange(128).reshape(2, 64)
    data, weights = (training._frames, np.arange(200)), [training._start(n) for n in range(2)]
    stacked = jax.tree.map(lambda *x: np.stack(x), *weights)
    found = jax.jit(lambda *x: workers._gradients_of_all(training.model, *x))(
        *data, stacked, starts
    )
    of_one = jax.jit(lambda *x: workers._gradient(training.model, *x))
    expected = [of_one(*data, weights[n], starts[n]) for n in range(2)]
    jax.tree.map(lambda x, *y: np.testing.assert_allclose(x, y, atol=1e-6), found, *expected)


def test_a_scale_has_all_features_and_the_states_that_its_corpus_allows(data, monkeypatch):
    monkeypatch.setattr(dblstm, "_GENERATED_SPEAKERS", 6)
    recipe = dataclasses.replace(workers.SIZES["paper"][0], layers=1, cells=8, epoch=64)
    finer = dblstm.AlignedSpeech(None, recipe.most_pdfs)
    training = workers.Training(recipe, finer, is_pilot=False)
    (result,) = training.in_lockstep(ARM, [Run(0, 0.5)])
    assert data.alignment.num_pdfs <= training.model.num_pdfs < 32_000
    assert result["mean"] < 0.95 * np.log(training.model.num_pdfs)
