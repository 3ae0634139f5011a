"""A learner's loop, with a stand-in for Ray."""

import concurrent.futures
from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest

from gossamer.core.asynchrony import exchange, ray_actor, ray_runtime


@pytest.mark.slow
def test_a_learner_goes_on_while_its_answer_travels_and_settles_it_when_it_comes(monkeypatch):
    monkeypatch.setattr(ray_actor, "import_ray", lambda: SimpleNamespace(get=lambda x: x))
    answer, log, offers = concurrent.futures.Future(), exchange.Log(2, 40), []

    def remote(offer):
        offers.append(offer)
        return SimpleNamespace(future=lambda: answer)

    def before_gradient(learner, step):
        if step == 40:  # after the last update
            answer.set_result(np.float32(100))

    key, optimizer = jax.random.key(0), optax.sgd(1.0)
    task = ray_actor.Task(
        lambda x, batch, key: (-np.float32(1), {}),
        optimizer,
        np.asarray(jax.random.key_data(key)),
        str(jax.random.key_impl(key)),
        lambda learner, step: np.zeros(1),
        before_gradient,
        (5.0, 1e6),
        0,
    )
    life = ray_actor.Life(0, np.float32(0), optimizer.init(np.float32(0)), 0, 0)
    learner = ray_actor.Learner(
        task, 0, life, None, SimpleNamespace(add=SimpleNamespace(remote=log.add))
    )
    learner.meet(1, 0, SimpleNamespace(answer=SimpleNamespace(remote=remote)))
    learner.live()
    assert len(offers) == 1
    assert learner.state()[0] == 140


def test_the_neighbors_of_absent_learners_meet_each_other():
    ring = [[(i - 1) % 6, (i + 1) % 6] for i in range(6)]
    assert ray_runtime._bridge(ring, {0, 1, 2, 3, 4, 5}, 0) == {1, 5}
    assert ray_runtime._bridge(ring, {0, 3, 4, 5}, 0) == {3, 5}
    assert ray_runtime._bridge(ring, {0}, 0) == set()
