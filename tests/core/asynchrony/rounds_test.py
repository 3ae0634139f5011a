"""Delay-by-one in threads and in Ray actors: the paper's update, its trace, and failures."""

import os
import signal

import jax
import numpy as np
import optax
import pytest

from gossamer.core import asynchrony

N, ROUNDS, RATE = 3, 4, 0.25
START = np.random.default_rng(0).standard_normal((N, 5)).astype(np.float32)
TARGETS = np.random.default_rng(1).standard_normal((N, ROUNDS, 5)).astype(np.float32)
OPTIMIZER = optax.sgd(RATE)


def by_hand():
    x = START
    for step in range(ROUNDS):
        x = x.mean(0, keepdims=True) - RATE * (x - TARGETS[:, step])
    return x


def run(**options):
    return asynchrony.run_delay_by_one(
        lambda x, target, key: x - target,  # a closure, which travels to actors by value
        OPTIMIZER,
        START,
        jax.random.key(0),
        num_updates=N * ROUNDS,
        batches=TARGETS,
        **options,
    )


def test_threads_take_the_papers_steps_and_their_trace_replays():
    found = run()
    np.testing.assert_allclose(found.state.params, by_hand(), atol=1e-6)
    again, _ = asynchrony.replay(
        found.trace, lambda x, y, key: x - y, OPTIMIZER, START, jax.random.key(0), batches=TARGETS
    )
    np.testing.assert_allclose(again.params, by_hand(), atol=1e-6)
    assert found.state.steps.tolist() == [ROUNDS] * N


def test_a_learner_that_keeps_failing_ends_the_run():
    def fail(learner, step):
        if (learner, step) == (1, 2):
            raise OSError("no data")

    with pytest.raises(RuntimeError, match="learner 1 failed 3 times") as caught:
        run(before_gradient=fail, max_restarts=2)
    assert isinstance(caught.value.__cause__, OSError)


@pytest.mark.release
def test_a_killed_actor_changes_no_weight(tmp_path):
    def kill_once(learner, step):
        if (learner, step) == (1, 2) and not (tmp_path / "killed").exists():
            (tmp_path / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    found = run(engine="ray", before_gradient=kill_once)
    assert {i: len(errors) for i, errors in found.failures.items()} == {1: 1}
    np.testing.assert_allclose(found.state.params, by_hand(), atol=1e-6)
