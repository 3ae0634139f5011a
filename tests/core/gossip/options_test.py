"""The options and defaults of gossip and local steps, against loops in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import bias_correction, delayed_mean, gossip, mixing, push_sum, topology

from ...arrays import draw
from ..replicas.simulation import simulate

N = 4
SGD = optax.sgd(1.0)
START, GRADIENTS = np.ones((N, 2)), draw(N, 7, 2, dtype=np.float64)
RING = (np.eye(N) + np.roll(np.eye(N), 1, axis=0) + np.roll(np.eye(N), -1, axis=0)) / 3
MEAN = np.full((N, N), 1 / N)


def toward(hop, weight=0.5):
    """The matrix by which replica i gives this weight to replica i + hop."""
    return (1 - weight) * np.eye(N) + weight * np.roll(np.eye(N), hop, axis=1)


def list_weights(optimizer):
    """The weights [steps, replicas, 2] after each step."""
    updates, _ = simulate(optimizer, START, GRADIENTS)
    return START + updates.cumsum(axis=1).swapaxes(0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["vmap", "shard_map"])
@pytest.mark.parametrize(
    "matrices",
    [
        [toward(1), toward(2), toward(3)],
        [toward(1, 0.25), toward(1, 0.125), MEAN],
        [MEAN + 1e-4 * (toward(1) - MEAN)],
    ],
    ids=["other sources", "other weights", "almost the mean"],
)
def test_each_step_mixes_by_its_own_matrix(matrices, engine, float64):
    graph = topology.from_matrix(np.stack(matrices))
    pull = gossamer.parallelize(
        lambda x, step: mixing.pull(x, graph, step, "learner"), N, engine=engine
    )
    x = GRADIENTS[:, 0]
    for step in range(7):
        expected = matrices[step % len(matrices)] @ x - x
        np.testing.assert_allclose(pull(x, np.full(N, step, np.int32)), expected, atol=1e-12)


@pytest.mark.slow
def test_mix_and_mix_by_average_after_the_update_by_default(float64):
    def pull(x, step):
        return (jax.lax.pmean(x, "learner") - x) * (step < 100)

    for link in gossip.mix(topology.complete(N)), gossip.mix_by(pull, N):
        x = START
        for step, found in enumerate(list_weights(optax.chain(SGD, link))):
            x = MEAN @ (x - GRADIENTS[:, step])
            np.testing.assert_allclose(found, x, atol=1e-12)


@pytest.mark.slow
def test_push_sum_accepts_steps_that_connect_the_replicas_only_together(float64):
    matrices = [np.eye(N), toward(1, 0.25), toward(2)]
    optimizer = optax.chain(SGD, push_sum.push_sum(np.stack(matrices)))
    x = START
    for step, found in enumerate(list_weights(optimizer)):
        x = matrices[step % 3] @ (x - GRADIENTS[:, step])
        np.testing.assert_allclose(found, x, atol=1e-12)


def test_push_sum_checks_every_step():
    good = np.full((2, 2), 0.5)
    with pytest.raises(ValueError, match=r"column stochastic .* in step 1"):
        push_sum.push_sum(np.stack([good, good / 2]))
    with pytest.raises(ValueError, match="no row of zeros, got one in step 1"):
        push_sum.push_sum(np.stack([good, [[1, 1], [0, 0]]]))


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("options", "period", "momentum", "of_changes", "of_anchors"),
    [
        ({}, 1, 0.25, MEAN, np.eye(N)),
        ({}, 2, 0.0, MEAN, np.eye(N)),
        ({"lean": True}, 1, 0.25, MEAN, np.eye(N)),
        ({"lean": True}, 3, 0.0, MEAN, np.eye(N)),
        ({"exchange": topology.ring(N)}, 2, 0.25, np.eye(N), RING),
        ({"exchange": optax.scale(0.5)}, 2, 0.25, np.eye(N) / 2, np.eye(N)),
        ({"axis_name": None, "lean": True}, 2, 0.25, np.eye(N), np.eye(N)),
    ],
    ids=["plain", "no momentum", "lean", "lean, no momentum", "ring", "transform", "alone"],
)
def test_local_steps_follow_their_options(
    options, period, momentum, of_changes, of_anchors, float64
):
    optimizer = gossamer.local_steps(SGD, period, learning_rate=0.5, momentum=momentum, **options)
    x, anchor, velocity = START, START, 0
    for step, found in enumerate(list_weights(optimizer)):
        x = x - GRADIENTS[:, step]
        if (step + 1) % period == 0:
            change = of_changes @ (anchor - x)
            velocity = momentum * velocity + change
            x = anchor = of_anchors @ (anchor - 0.5 * (change + momentum * velocity))
        np.testing.assert_allclose(found, x, atol=1e-12)


def test_lean_steps_need_at_least_one_step():
    with pytest.raises(ValueError, match="`num_steps` must be at least 1, got 0"):
        gossamer.local_steps(SGD, 0, lean=True)


def test_a_single_replica_has_no_delay():
    optimizer = gossamer.delay_by_one(SGD, 1, form="B", axis_name=None)
    weights = jnp.zeros(())
    _, state = optimizer.update(weights, optimizer.init(weights), weights)
    assert delayed_mean.gradient_params(state, weights + 1) == 1


def test_d2_accepts_an_eigenvalue_just_above_minus_a_third():
    def build(eigenvalue):
        own, other = (1 + eigenvalue) / 2, (1 - eigenvalue) / 2
        return bias_correction.d2(SGD, topology.from_matrix(np.array([[own, other], [other, own]])))

    build(-0.333)
    with pytest.raises(ValueError, match="above -1/3"):
        build(-0.334)


def test_one_peer_exponential_looks_ahead_by_one_and_then_by_two():
    graph = topology.one_peer_exponential(N)
    np.testing.assert_array_equal([graph.matrix(), graph.matrix(1)], [toward(1), toward(2)])


def test_a_hierarchy_keeps_the_direction_and_the_steps_of_its_graph():
    matrices = [toward(1, 0.25), toward(2)]
    graph = topology.hierarchical(topology.from_matrix(np.stack(matrices)), 3)
    for step, matrix in enumerate(matrices):
        np.testing.assert_allclose(graph.matrix(step), np.kron(matrix, np.full((3, 3), 1 / 3)))


@pytest.mark.parametrize("family", [topology.random_ring, topology.random_matching])
def test_random_graphs_repeat_after_sixteen_steps_unless_told_otherwise(family):
    assert [family(5, 0).period, family(5, 0, period=3).period] == [16, 3]


@pytest.mark.parametrize("total", [1 - 1e-7, 1 + 1e-7])
def test_weights_that_only_nearly_sum_to_one_are_refused(total):
    with pytest.raises(ValueError, match="must sum to 1"):
        topology.Topology(1, ((((0,), total),),))
    with pytest.raises(ValueError, match="row 1 sums to"):
        topology.from_matrix(np.diag([1, total]))
