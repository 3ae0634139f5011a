"""Learners in turns compute what they compute together."""

import chex
import jax
import jax.numpy as jnp
import pytest

from gossamer.core import learners
from gossamer.core.training import landscape
from gossamer.core.training.turns import in_turns


def loss(params, batch, key):
    y = jnp.convolve(batch, params) + jax.random.normal(key)
    return jnp.sum(jnp.sin(y)), {"mean": jnp.mean(y)}


@pytest.fixture
def arguments():
    params, batch = jax.random.normal(jax.random.key(0), (2, 3, 4))
    return params, batch, jax.random.split(jax.random.key(1), 3)


@pytest.mark.release
@pytest.mark.parametrize("engine", ["vmap", "shard_map"])
def test_values_gradients_and_curvature(arguments, engine):
    def measure(loss):
        def of_one(params, batch, key):
            tripled = jax.grad(lambda params: 3 * loss(params, batch, key)[0])
            found = jax.value_and_grad(loss, has_aux=True)(params, batch, key)
            return found, tripled(params), landscape.sharpness(tripled, params)

        return learners.parallelize(of_one, 3, engine=engine)(*arguments)

    chex.assert_trees_all_close(measure(in_turns(loss)), measure(loss), rtol=1e-5, atol=1e-5)


@pytest.mark.slow
def test_convolutions_are_not_grouped(arguments):
    def program(loss):
        return str(jax.make_jaxpr(jax.vmap(jax.grad(loss, has_aux=True)))(*arguments))

    assert "feature_group_count=3" in program(loss)
    assert "feature_group_count=3" not in program(in_turns(loss))
