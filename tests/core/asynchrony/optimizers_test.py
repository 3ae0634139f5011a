"""Schedules and statistics of learners that do not wait."""

import threading

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.asynchrony import replay, schemes, simulate, stragglers, traces, with_statistics
from gossamer.core.asynchrony.runtime import run_threads

RING, KEY = gossamer.topology.ring(4), jax.random.key(0)
SCHEDULE = optax.linear_schedule(1.0, 0.0, 25)
OPTIMIZERS = {
    "plain": optax.sgd(SCHEDULE),
    "injected": optax.inject_hyperparams(optax.sgd)(learning_rate=SCHEDULE),
}


def downhill(x, batch, key):
    """Each update adds its learning rate to the sum of all weights."""
    return -jnp.ones_like(x)


@pytest.mark.release
@pytest.mark.parametrize("optimizer", OPTIMIZERS.values(), ids=OPTIMIZERS)
def test_a_slow_learner_follows_the_schedule_of_all(optimizer):
    others_are_far, slow_is_back = threading.Event(), threading.Event()

    def before_gradient(learner, step):
        if learner == 0:
            assert others_are_far.wait(60.0)
            if step == 3:
                slow_is_back.set()
        elif step == 20:
            others_are_far.set()
            assert slow_is_back.wait(60.0)

    options = {"num_updates": 100, "before_gradient": before_gradient}
    run = run_threads(downhill, optimizer, jnp.zeros(4), KEY, RING, **options)
    rates = SCHEDULE(traces.progress(run.trace)[run.trace.applies] // 4)
    np.testing.assert_allclose(run.state.params.sum(), rates.sum(), rtol=1e-5)
    again, _ = replay(run.trace, downhill, optimizer, jnp.zeros(4), KEY)
    chex.assert_trees_all_close(again.opt_state, run.state.opt_state, rtol=1e-7)


@pytest.mark.slow
def test_all_schedules_end_together_and_adam_keeps_its_own_count():
    trace = simulate(schemes.Pairwise(RING), stragglers.straggler(4, 10.0), horizon=40.0)
    state, _ = replay(trace, downhill, optax.adam(SCHEDULE), jnp.zeros(4), KEY)
    np.testing.assert_array_equal(state.opt_state[0].count, [4, 40, 40, 40])
    np.testing.assert_array_equal(state.opt_state[1].count, 124 // 4)


@pytest.mark.release
def test_batch_norm_is_right_in_evaluation(nnx):
    draw, rngs = np.random.default_rng(0), nnx.Rngs(0)
    x = draw.normal(size=(3000, 8)).astype(np.float32)
    labels, x = (x @ draw.normal(size=(8, 4))).argmax(1), 3 * x + 5
    norm = nnx.BatchNorm(16, momentum=0.9, rngs=rngs)
    model = nnx.Sequential(nnx.Linear(8, 16, rngs=rngs), norm, nnx.Linear(16, 4, rngs=rngs))
    graph, *start = nnx.split(model, nnx.Param, nnx.BatchStat)

    def loss(weights, statistics, rows):
        model = nnx.merge(graph, weights, statistics, copy=True)
        logits, targets = model(jnp.asarray(x)[rows]), jnp.asarray(labels)[rows]
        value = optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean()
        return value, nnx.state(model, nnx.BatchStat)

    def gradient(params, batch, key):
        return jax.grad(loss, has_aux=True)(*params, jax.random.randint(key, (48,), 0, 2000))

    optimizer, start = with_statistics(optax.adam(0.02)), gossamer.replicate(tuple(start), 4)
    run = run_threads(gradient, optimizer, start, KEY, RING, num_updates=400)
    model = nnx.merge(graph, *gossamer.average(run.state.params))
    model.eval()
    assert np.mean(model(x[2000:]).argmax(1) == labels[2000:]) > 0.85


def test_statistics_decay_and_skip_what_is_not_finite():
    optimizer, params = with_statistics(optax.sgd(1.0), 0.75), (jnp.ones(()), jnp.ones(2))
    gradients = jnp.ones(()), jnp.array([5.0, jnp.nan])
    updates, _ = optimizer.update(gradients, optimizer.init(params), params)
    np.testing.assert_array_equal(optax.apply_updates(params, updates)[1], [2, 1])
    with pytest.raises(TypeError, match=r"must be the pair \(gradients, new_statistics\)"):
        optimizer.update({"w": jnp.ones(())}, (), params)
