"""Means work inside conditional wrappers under the default `jax.shard_map`, and stay replicated."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import gossip

from .generated import chains, parts
from .small_programs import program


@pytest.mark.sampled(0)
@pytest.mark.parametrize("wrapper", [parts.multi_steps, parts.late_start])
@pytest.mark.parametrize("exchange", [parts.all_reduce, parts.scalecom])
def test_a_mean_with_a_stateless_optimizer_can_be_wrapped(exchange, wrapper):
    chosen = program(exchange=exchange, wrappers=(wrapper,), engine="shard_map")
    assert chains.check(chosen, seed=0).startswith("right")


@pytest.mark.slow
def test_replicated_weights_stay_replicated_with_accumulation():
    tx = optax.MultiSteps(optax.chain(gossip.all_reduce(), optax.sgd(1.0)), 1)

    def update(gradient):
        state = tx.init(gradient)
        return tx.update(gradient, state._replace(acc_grads=0 * gradient))[0]

    mesh = jax.sharding.Mesh(jax.devices()[:2], ("learner",))
    run = jax.shard_map(update, mesh=mesh, in_specs=jax.P("learner"), out_specs=jax.P())
    assert jax.jit(run)(np.float32([1, 3])).tolist() == [-2.0]


@pytest.mark.slow
@pytest.mark.parametrize("lean", [False, True])
def test_local_steps_can_average_gradients_over_a_second_axis(lean):
    inner = optax.chain(gossip.all_reduce("host"), optax.sgd(1.0))
    tx = gossamer.local_steps(inner, 2, learning_rate=1, momentum=0, lean=lean, axis_name="site")

    def step(weights, state, gradient):
        weights, state, gradient = jax.tree.map(lambda x: x[0], (weights, state, gradient))
        updates, state = tx.update(gradient, state, weights)
        return jax.tree.map(lambda x: x[None], (weights + updates, state))

    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("site", "host"))
    spec, gradients = jax.P(mesh.axis_names), np.float32([[1], [3], [5], [7]])
    step = jax.jit(jax.shard_map(step, mesh=mesh, in_specs=spec, out_specs=spec))
    weights, state = step(*gossamer.replicate((jnp.zeros(1), tx.init(jnp.zeros(1))), 4), gradients)
    assert weights.ravel().tolist() == [-2, -2, -6, -6]
    weights, _ = step(weights, state, gradients)
    assert weights.ravel().tolist() == [-8] * 4
