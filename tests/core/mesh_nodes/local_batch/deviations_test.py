"""With `local_batch`, each result is the whole batch's, or is named."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer

from ....logs import logs
from ..small_steps import SGD, Training, update

LOCAL = gossamer.local_steps(SGD, 4)


@pytest.mark.release
def test_a_queue_that_gets_averaged_is_logged():
    def step(tx, params, state, other, rows):
        queue = jax.lax.dynamic_update_slice(other["queue"], rows[:, 0], [other["position"]])
        other = {"queue": queue, "position": other["position"] + len(rows)}
        return *update(tx, params, state, rows)[:2], other

    other = {"queue": np.zeros(40, "f4"), "position": np.int32(0)}
    with logs(match="own examples into result/2/queue, and"):
        Training(LOCAL, step, other, local_batch=True).traffic()


@pytest.mark.release
def test_the_report_names_exactly_the_metrics_that_differ():
    def measure(rows):
        load = jax.nn.one_hot(rows[:, :3].argmax(1), 3).sum(0)
        shares = load / len(rows)
        return {
            "largest_load": load.max(),
            "entropy": -jnp.sum(shares * jnp.log(shares + 1e-9)),
            "twice": jnp.concatenate([rows[:, 0], -rows[:, 0]]),
            "squared_shares": shares**2,
            "all_loads": load.sum(),
            "root": jnp.sqrt(jnp.mean(rows**2)),
            "first_column": rows[:, 0],
        }

    def step(tx, params, state, other, rows):
        return *update(tx, params, state, rows)[:2], measure(rows)

    rows = np.eye(64, dtype="f4")[[0, 0, 0, 1, 1, 2, 2, 2]]
    training = Training(LOCAL, step, local_batch=True)
    ((*_, found),), report = training.run([rows]), str(training.traffic(rows))
    for name, expected in jax.jit(measure)(rows).items():
        assert np.allclose(found[name], expected) != (name in report), name
