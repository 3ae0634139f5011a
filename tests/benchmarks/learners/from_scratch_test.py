"""The Transformer of the benchmark sees no future, and each method is tuned alike."""

import chex
import jax
import numpy as np
import optax
import pytest

from gossamer.benchmarks._links import scratch_tasks, simulation, transformer, tunable
from gossamer.benchmarks._links.tunable import Hyperparameters

pytestmark = pytest.mark.checkout


@pytest.mark.slow
def test_no_token_is_predicted_from_later_ones():
    layer = transformer.draw_weights(0)["layers"][0]
    tokens = np.random.default_rng(0).normal(size=(16, transformer.SIZES["large"].width))
    changed = np.concatenate([tokens[:10], -tokens[10:]])
    first, second = (
        jax.jit(transformer._attend, static_argnums=2)(x, layer, 16) for x in (tokens, changed)
    )
    assert np.flatnonzero(np.any(first != second, axis=1))[0] == 10


def test_the_search_finds_the_minimum_among_valid_values_that_do_not_diverge():
    def loss(values):
        distance = np.abs(np.log2(np.divide(values, (0.25, 8, 0.25)))).sum()
        return np.nan if values.learning_rate >= 1 else distance

    assert tunable.search(loss, Hyperparameters(1, 1, 2), 100) == (0.25, 8, 1)


def test_the_search_spreads_its_runs_over_all_values():
    tried = []

    def loss(values):
        tried.append(values)
        return -sum(values)

    assert tunable.search(loss, Hyperparameters(1, 1, 2), 7) == (2, 2, 4)
    assert len(set(tried)) == len(tried) == 7


@pytest.mark.release
def test_dense_nodes_resume_and_take_the_steps_of_a_plain_loop(tmp_path, monkeypatch):
    def loss(weights, rows):
        return ((rows @ weights["w"] - 1) ** 2).mean()

    weights, rows = {"w": np.zeros(3, "f4")}, np.random.default_rng(0).normal(size=(640, 3))
    task = scratch_tasks.Task(None, lambda seed: weights, loss, 8)
    method, splits = tunable.METHODS["dense_adamw"], {"train": rows, "dev": rows}
    run = simulation.Run("line", "dense_adamw", method.start, 80)
    arguments = run, task, splits, tmp_path / "a.npz"
    with monkeypatch.context() as patch:
        losses = [1.0]
        patch.setattr(simulation, "held_out_loss", lambda *_: losses.pop())
        with pytest.raises(IndexError):  # after the first stage
            simulation.train(*arguments)
    found, curve = simulation.train(*arguments)

    optimizer = method.build(method.start, 80)
    state, update = optimizer.init(weights), jax.jit(optimizer.update)
    for batch in np.random.default_rng(0).permutation(rows).reshape(80, 8, 3):
        updates, state = update(jax.grad(loss)(weights, batch), state, weights)
        weights = optax.apply_updates(weights, updates)
    chex.assert_trees_all_close(found, weights, atol=1e-6)
    assert curve == pytest.approx([1.0, float(loss(weights, rows))])


def test_nodes_that_train_by_source_see_all_rows_of_their_own_source():
    rows = np.column_stack([np.arange(40), np.arange(40) % 4])
    run = simulation.Run("any", "diloco", Hyperparameters(1, 1, 1), 10, by_source=True)
    order = simulation.draw_batches(run, rows, batch=8)
    assert order.shape == (10 + simulation.STAGE, 4, 2)
    for node in range(4):
        assert set(order[:, node].ravel()) == set(range(node, 40, 4))
