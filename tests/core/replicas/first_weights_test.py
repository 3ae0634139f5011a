"""Weights that are loaded after `init` train as if `init` had seen them."""

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import gradient_params, topology
from gossamer.core.gradient_compression.compressed_gossip import compressed_mix, few_bits
from gossamer.core.training.moving_average import averaged_params, moving_average

from ..mesh_nodes.programs import make_mesh

N, SGD = 4, optax.sgd(0.1)
RANDOM, LOADED = np.random.default_rng(0).normal(size=(2, 8)).astype(np.float32)
TARGETS = np.random.default_rng(1).normal(size=(N, 8)).astype(np.float32)
OPTIMIZERS = {
    "local_steps": gossamer.local_steps(SGD, 2),
    "local_gossip": gossamer.local_steps(SGD, 2, topology.ring(N)),
    "delayed": gossamer.delay_by_one(SGD, N, form="B"),
    "compressed": optax.chain(SGD, compressed_mix(topology.ring(N), few_bits(4))),
    "changing": optax.chain(SGD, compressed_mix(topology.one_peer_exponential(N), few_bits(4))),
}


def make_step(optimizer):
    def step(weights, state, targets):
        gradient = gradient_params(state, weights) - targets.mean(axis=0)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state

    return step


def train(step, trained, targets):
    for _ in range(4):
        trained = jax.block_until_ready(step(*trained, targets))
    return trained


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("engine", ["vmap", "shard_map", "pmap"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_learners_begin_at_loaded_weights(name, engine):
    optimizer = OPTIMIZERS[name]
    step = gossamer.parallelize(make_step(optimizer), N, engine=engine)
    found, expected = (
        train(step, gossamer.replicate((LOADED, optimizer.init(seen)), N), TARGETS[:, None])[0]
        for seen in (RANDOM, LOADED)
    )
    np.testing.assert_array_equal(found, expected)


@pytest.mark.release
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_nodes_begin_at_loaded_weights(name):
    mesh = make_mesh(N, 2)
    optimizer = gossamer.across_nodes(OPTIMIZERS[name], mesh)
    step = jax.jit(gossamer.per_node(make_step(optimizer), mesh, batch="targets"))
    found, expected = (
        gossamer.mean_model(*train(step, (LOADED, optimizer.init(seen)), TARGETS))
        for seen in (RANDOM, LOADED)
    )
    np.testing.assert_array_equal(found, expected)


@pytest.mark.slow
def test_learners_that_begin_apart_meet_at_the_outer_step():
    optimizer = gossamer.local_steps(optax.sgd(0.0), 2, learning_rate=1.0, momentum=0.0)
    trained = TARGETS, gossamer.replicate(optimizer.init(RANDOM), N)
    found, _ = train(gossamer.parallelize(make_step(optimizer), N), trained, TARGETS[:, None])
    np.testing.assert_allclose(found, np.tile(TARGETS.mean(axis=0), (N, 1)), atol=1e-6)


@pytest.mark.slow
def test_a_moving_average_begins_at_loaded_weights():
    average = moving_average(0.99)
    _, state = jax.jit(average.update)(0 * LOADED, average.init(RANDOM), LOADED)
    np.testing.assert_allclose(averaged_params(state, None), LOADED, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("first", [np.ones(8), np.random.default_rng(3).normal(size=8)])
def test_opposite_weights_are_not_taken_for_equal(first):
    optimizer = gossamer.local_steps(optax.sgd(0.0), 2, learning_rate=1.0, momentum=0.0)
    weights = np.array([first, -first] * 2, np.float32)
    trained = weights, gossamer.replicate(optimizer.init(RANDOM), N)
    step = gossamer.parallelize(make_step(optimizer), N, engine="shard_map")
    found, _ = train(step, trained, TARGETS[:, None])
    np.testing.assert_allclose(found, 0, atol=1e-6)
