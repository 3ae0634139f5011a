"""Ray actors: their log replays to their weights, also when one of them is killed with SIGKILL."""

import os
import signal
import sys
import time

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossamer.core.asynchrony import _ray_cluster, ray_runtime, simulation, traces
from gossamer.core.asynchrony.traces import NOBODY
from gossamer.core.gossip import topology
from gossamer.core.training.asynchronous import scale_by_progress

N = 3
BATCHES = np.random.default_rng(0).standard_normal((N, 3, 4, 6)).astype(np.float32)
START = {"w": np.random.default_rng(1).standard_normal((N, 6, 6)).astype(np.float32) / 6.0}
OPTIMIZER = optax.sgd(0.05, momentum=0.9)
PATIENCE = 300.0  # seconds, which only a test that fails waits out


@pytest.fixture(scope="module")
def cluster():
    """A small cluster for the tests of this module."""
    with _ray_cluster.cluster(N):
        yield


def make_gradient():
    """A closure, which travels by value: other processes cannot import this module."""

    def gradient(params, batch, key):
        def loss(params):
            kept = batch * jax.random.bernoulli(key, 0.8, batch.shape)
            return jnp.mean(jnp.square(jnp.tanh(kept @ params["w"]) @ params["w"].T - batch))

        return jax.grad(loss)(params)

    return gradient


def make_waiter(folder):
    """``wait_for(name)`` returns once `folder` has that file, by which processes keep an order."""

    def wait_for(name):
        end = time.monotonic() + PATIENCE
        while not (folder / name).exists():
            assert time.monotonic() < end, f"{name} never came"
            time.sleep(0.05)

    return wait_for


def make_killer(folder):
    """Learner 1 kills itself once, in its fourth gradient.

    The others make five updates each after that, say so, and wait until it has made two more.
    """
    wait_for = make_waiter(folder)

    def before_gradient(learner, step):
        if learner == 1 and step == 3 and not (folder / "killed").exists():
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if learner == 1 and step == 5:
            (folder / "returned").touch()
        if learner != 1 and step == 3:
            wait_for("killed")
        if learner != 1 and step == 8:
            (folder / f"went-on-{learner}").touch()
            wait_for("returned")

    return before_gradient


def replay(trace):
    start, key = jax.tree.map(jnp.asarray, START), jax.random.key(0)
    state, _ = simulation.replay(trace, make_gradient(), OPTIMIZER, start, key, batches=BATCHES)
    return state


def run(**options):
    start, key, graph = jax.tree.map(jnp.asarray, START), jax.random.key(0), topology.ring(N)
    found = ray_runtime.run_ray(
        make_gradient(), OPTIMIZER, start, key, graph, batches=BATCHES, patience=PATIENCE, **options
    )
    return found, replay(found.trace)


def assert_same(found, replayed):
    np.testing.assert_array_equal(found.state.steps, replayed.steps)
    chex.assert_trees_all_close(
        (found.state.params, found.state.snapshots, found.state.opt_state),
        (replayed.params, replayed.snapshots, replayed.opt_state),
        rtol=1e-5,
        atol=1e-6,
    )


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:os.fork")
def test_the_log_replays_to_the_same_weights(cluster):
    # No learner waits for an answer, so gradients must take some time if exchanges are to be many.
    # The busier the machine is, the longer.
    for pause in 0.2, 1.0, 5.0:
        found, replayed = run(num_updates=60, before_gradient=lambda *_, s=pause: time.sleep(s))
        assert not found.failures
        assert 60 <= found.trace.applies.sum() < 60 + N
        assert (np.diff(found.trace.time) >= 0.0).all()
        # Nothing is in flight at the end: both halves of every exchange are there.
        assert found.trace.settles.sum() == (found.trace.answers != NOBODY).sum()
        assert_same(found, replayed)
        if found.trace.settles.sum() >= 10:
            return
    pytest.fail("fewer than ten exchanges fit between gradients of five seconds")


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:os.fork")
def test_a_killed_learner_does_not_stop_the_others_and_returns(cluster, tmp_path):
    wait_for = make_waiter(tmp_path)
    with ray_runtime.Actors(
        make_gradient(),
        OPTIMIZER,
        jax.random.key(0),
        topology.ring(N),
        num_updates=80,
        batches=BATCHES,
        before_gradient=make_killer(tmp_path),
        max_restarts=1,
        patience=PATIENCE,
    ) as runtime:
        runtime.start(simulation.init_state(jax.tree.map(jnp.asarray, START), OPTIMIZER))
        wait_for("went-on-0")
        wait_for("went-on-2")
        runtime.advance(80)  # Only here does the driver notice the death, and restart the learner.
        found = runtime.snapshot()
    assert list(found.failures) == [1]
    assert type(found.failures[1][0]).__name__ == "ActorDiedError"
    (rejoin,) = np.flatnonzero(found.trace.pulls != NOBODY)
    assert found.trace.learner[rejoin] == 1
    updates_of_others = found.trace.applies & (found.trace.learner != 1)
    last_before = np.flatnonzero((found.trace.learner[:rejoin] == 1) & found.trace.applies[:rejoin])
    assert updates_of_others[last_before[-1] : rejoin].sum() >= 3
    assert traces.summarize(found.trace).updates[1] >= 5
    assert_same(found, replay(found.trace))


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:os.fork")
def test_a_learner_that_stays_dead_ends_with_the_weights_of_a_living_one(cluster):
    def before_gradient(learner, step):
        if learner == 1:
            raise OSError("learner 1 lost its data")

    found, replayed = run(num_updates=30, before_gradient=before_gradient, max_restarts=0)
    assert "learner 1 lost its data" in str(found.failures[1][0])
    assert found.state.steps[1] == 0
    assert found.trace.pulls[-1] in (0, 2)
    assert_same(found, replayed)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:os.fork")
def test_a_run_is_watched_and_goes_on_from_a_snapshot(cluster, tmp_path):
    """With batches of two shapes by a function, and a rate that follows the progress."""
    wait_for = make_waiter(tmp_path)

    def leave_updates_for_later(learner, step):
        if step == 10:
            wait_for("snapshot")

    def batches(learner, step):
        return BATCHES[learner, step % 3][: 4 - 2 * (step % 2)]

    def with_loss(params, batch, key):
        return make_gradient()(params, batch, key), {"rows": jnp.float32(len(batch))}

    key, graph = jax.random.key(0), topology.ring(N)
    optimizer = optax.chain(OPTIMIZER, scale_by_progress(lambda step: 1.0 / (1.0 + step), N))
    start = simulation.init_state(jax.tree.map(jnp.asarray, START), optimizer)
    state = start
    options = {
        "num_updates": 60,
        "batches": batches,
        "has_aux": True,
        "before_gradient": leave_updates_for_later,
        "patience": PATIENCE,
    }
    for target in (15, 60):
        with ray_runtime.Actors(with_loss, optimizer, key, graph, **options) as runtime:
            runtime.start(state)
            updates = runtime.advance(target)
            found = runtime.snapshot()
        (tmp_path / "snapshot").touch()
        assert {dict(update.metrics)["rows"] for update in updates} == {2.0, 4.0}
        before, state = state, found.state
    assert 60 <= int(state.steps.sum()) < 60 + N
    replayed, _ = simulation.replay(
        found.trace,
        make_gradient(),
        optimizer,
        start.params,
        key,
        batches=batches,
        state=before._replace(snapshots=None),
    )
    assert_same(found, replayed)


@pytest.mark.release
def test_bad_arguments_are_refused(monkeypatch):
    with pytest.raises(ValueError, match="`num_updates` must be at least 1"):
        run(num_updates=0)
    with pytest.raises(ValueError, match="`floor` must be at least 0 seconds"):
        run(num_updates=1, deadline_floor=-1.0)
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ModuleNotFoundError, match=r"pip install .*\[ray\]"):
        run(num_updates=1)


@pytest.mark.release
@pytest.mark.usefixtures("cluster")
def test_actors_follow_a_topology_that_changes():
    graph, gradient, key = topology.random_matching(N, seed=0), make_gradient(), jax.random.key(0)
    run = ray_runtime.run_ray(
        gradient, OPTIMIZER, START, key, graph, num_updates=60, batches=BATCHES
    )
    state, _ = simulation.replay(run.trace, gradient, OPTIMIZER, START, key, batches=BATCHES)
    chex.assert_trees_all_close(run.state.params, state.params, rtol=1e-5, atol=1e-6)
    assert np.any(run.trace.answers != NOBODY)
