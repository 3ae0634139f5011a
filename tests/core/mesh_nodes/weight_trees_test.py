"""A guard costs no bytes, and a projection only those of its own array."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from .small_steps import SGD, START, Training, update

LOCAL = gossamer.local_steps(SGD, 4, lean=True)


@pytest.mark.release
@pytest.mark.parametrize("local_batch", [False, True])
def test_a_guard_sends_only_the_loss(local_batch):
    def step(tx, params, state, other, rows):
        *new, value = update(tx, params, state, rows)
        return *optax.tree.where(jnp.isfinite(value), new, [params, state]), other

    traffic = Training(LOCAL, step, local_batch=local_batch).traffic()
    assert traffic.num_bytes == traffic.dense_bytes / 4 + 4


PROJECTIONS = {
    "clamp": lambda new, old, step: new.clip(max=0),
    "held back": lambda new, old, step: jnp.where(step > 100, new, old),
}


@pytest.mark.release
@pytest.mark.parametrize("project", PROJECTIONS.values(), ids=PROJECTIONS)
def test_only_a_projected_array_is_averaged_and_the_report_names_it(project):
    def step(tx, old, state, other, rows):
        new, state, _ = update(tx, old, state, rows)
        kernel = project(new["kernel"], old["kernel"], state.node_steps)
        return new | {"kernel": kernel}, state, other

    training = Training(LOCAL, step, mean_every=None)
    traffic, mean_bytes = training.traffic(), START["kernel"].nbytes / 4
    assert traffic.num_bytes == traffic.dense_bytes / 4 + mean_bytes
    assert [miss[:2] for miss in traffic.misses] == [("kernel", mean_bytes)]
    assert np.max(training.run()[-1][0]["kernel"]) == 0
