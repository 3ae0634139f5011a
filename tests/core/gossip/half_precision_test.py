"""Gossip sends half precision, but computes and accumulates in float32."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import bias_correction, gossip, mixing, push_sum, topology

from ..replicas.simulation import EVERY_ROUNDING, simulate

pytestmark = pytest.mark.slow

PAIR = np.array([[0.75, 0.25], [0.25, 0.75]])
GRAPH = topology.from_matrix(PAIR)


@pytest.mark.parametrize("engine", ["vmap", "shard_map"])
@pytest.mark.parametrize("weight", [0.25, 0.5])
def test_differences_keep_more_bits_than_the_weights_have(weight, engine):
    graph = topology.from_matrix(np.array([[1 - weight, weight], [weight, 1 - weight]]))
    pull = gossamer.parallelize(
        lambda x: mixing.pull(x, graph, jnp.int32(0), "learner"), 2, engine=engine
    )
    weights = np.array([0.25, 256], jnp.bfloat16)
    found = pull.lower(weights).compile(EVERY_ROUNDING)(weights)
    assert found.tolist() == [255.75 * weight, -255.75 * weight]


@pytest.mark.parametrize(
    "link",
    [gossip.mix(GRAPH, order="awc"), push_sum.push_sum(PAIR, order="awc")],
    ids=["mix", "push-sum"],
)
def test_an_update_is_rounded_only_after_the_pull_is_added(link):
    # The pull, 255.75 / 4, would round to 64 in bfloat16, and cancel the update.
    weights, updates = np.array([0.25, 256], jnp.bfloat16), np.array([[-64], [64]], jnp.bfloat16)
    found, _ = simulate(link, weights, updates)
    assert found.dtype == jnp.bfloat16
    assert found.tolist() == [[-1 / 16], [1 / 16]]


@pytest.mark.parametrize(
    "link",
    [bias_correction.track(GRAPH), bias_correction.d2(optax.identity(), GRAPH)],
    ids=["track", "d2"],
)
def test_corrections_are_float32_and_updates_keep_their_dtype(link):
    weights, updates = np.zeros(2, jnp.bfloat16), np.array([[0.25], [256]], jnp.bfloat16)
    found, state = simulate(link, weights, updates)
    assert found.dtype == jnp.bfloat16
    assert optax.tree.get(state, "correction").tolist() == [255.75 / 4, -255.75 / 4]


@pytest.mark.parametrize("lean", [False, True])
def test_an_anchor_collects_outer_steps_that_are_too_small_for_the_weights(lean):
    optimizer = gossamer.local_steps(optax.sgd(1.0), 1, learning_rate=1.0, momentum=0.0, lean=lean)
    gradients = np.full((2, 3), -(2**-10), jnp.bfloat16)
    updates, state = simulate(optimizer, np.ones(2, jnp.bfloat16), gradients)
    assert updates.dtype == np.float32
    assert not updates.any()
    assert (state.anchor > 1).all()
