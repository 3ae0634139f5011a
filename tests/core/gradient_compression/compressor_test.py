"""The contract of `Compressor`, for every listed one."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gradient_compression import Compressor, Reduced

from ...arrays import draw
from ..mesh_nodes.programs import make_mesh
from .compressors import LISTED

PARAMS = {name: draw(32, 32, seed=seed) / 8 for seed, name in enumerate("abc")}


def train(compressor, is_frozen):
    """Takes two steps, in which only "b" may be frozen. The loss treats each matrix alone."""
    mesh = make_mesh(2, 1)
    inner = gossamer.sparse_adamw(1e-2, rate=8, compressor=compressor)
    tx = gossamer.across_nodes(optax.chain(inner, optax.transforms.freeze(is_frozen)), mesh)

    def loss(params, batch):
        return sum(jnp.mean((batch @ w - 1) ** 2) for w in params.values())

    def step(params, state, batch):
        updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
        return optax.apply_updates(params, updates), state

    step = jax.jit(gossamer.per_node(step, mesh, batch="batch"))
    trained = PARAMS, tx.init(PARAMS)
    for seed in range(2):
        trained = step(*trained, draw(8, 32, seed=seed))
    return trained[0]


def test_the_listed_compressors_are_found():
    assert {"clt_k", "gtop_k", "power_sgd", "signs"} <= LISTED.keys()


@pytest.mark.parametrize("name", LISTED)
def test_reduce_keeps_shapes_dtypes_and_the_structure_of_its_state(name):
    compressor, arrays, rates = LISTED[name], [*PARAMS.values()], [8.0] * 3

    def reduce(arrays):
        memory = compressor.init(arrays, rates)
        assert memory == () or (isinstance(memory, list) and len(memory) == len(arrays))
        reduced = compressor.reduce(arrays, rates, memory, jnp.int32(0), "replica")
        chex.assert_trees_all_equal_shapes_and_dtypes(reduced, Reduced(arrays, arrays, memory))

    jax.eval_shape(jax.vmap(reduce, axis_name="replica"), gossamer.replicate(arrays, 2))


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", LISTED)
def test_frozen_weights_stay_while_the_others_train(name):
    trained = train(LISTED[name], {"a": False, "b": True, "c": False})
    np.testing.assert_array_equal(trained["b"], PARAMS["b"])
    assert all(np.abs(trained[key] - PARAMS[key]).max() > 1e-3 for key in "ac")


@pytest.mark.slow
def test_a_tuple_of_states_is_refused_with_frozen_weights():
    def init(arrays, rates):
        return tuple(jnp.zeros(()) for _ in arrays)

    compressor = Compressor(init, *LISTED["clt_k"][1:])
    with pytest.raises(TypeError, match="must keep a list, got a tuple"):
        train(compressor, {"a": False, "b": True, "c": False})
