"""`mean_model` returns the nodes' average, and sends one dense step in every layout."""

import flax.linen as nn
import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.jax_tools import paths
from gossamer.core.mesh_nodes.state import OFFSETS
from gossamer.core.wire import notes

from ...arrays import draw
from .programs import make_mesh

# A matrix that is large enough to be tested for zeros first, and one that no axis divides.
SHAPES = {"even": (256, 256), "odd": (63, 65)}
LAYOUTS = {  # the mesh, and the sharding of the first matrix
    "replicated": ((2, 4), jax.P()),
    "sharded": ((2, 4), jax.P(None, "fsdp")),
    "partly sharded": ((2, 2, 2), jax.P("tensor")),
    "three nodes": ((3, 2), jax.P()),
    "one device a node": ((4,), jax.P()),
}
OPTIMIZERS = {
    "diloco": gossamer.diloco(1e-2, inner="adamw"),
    "local steps": gossamer.local_steps(optax.sgd(0.1), 10),
}


def set_up(layout, kind="Auto", optimizer="diloco"):
    """Returns a mesh, an optimizer, weights, a state whose nodes differ, and the nodes' average."""
    sizes, spec = LAYOUTS[layout]
    mesh = make_mesh(*sizes, kind=kind)
    tx = gossamer.across_nodes(OPTIMIZERS[optimizer], mesh)
    weights = {name: draw(*shape) for name, shape in SHAPES.items()}
    specs = {"even": spec, "odd": jax.P()}
    params = {x: jax.device_put(weights[x], jax.NamedSharding(mesh, specs[x])) for x in SHAPES}
    state, offsets, expected = tx.init(params), {}, {}
    for path, zeros in paths.flatten(state).items():
        if OFFSETS in path:
            values = draw(*zeros.shape, seed=1)
            offsets[path] = jax.device_put(values, zeros.sharding)
            expected[path[1]] = weights[path[1]] + values.mean(axis=0)
    return mesh, tx, params, paths.replace(state, offsets), expected


def count_dense_steps(traffic, mesh):
    num_nodes = mesh.shape["learner"]
    weight_bytes = 4 * sum(map(np.prod, SHAPES.values()))
    return traffic.num_bytes / (2 * (num_nodes - 1) / num_nodes * weight_bytes)


@pytest.mark.sampled(0, 0, always=["replicated-Auto-diloco"])
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_mean_model_costs_one_dense_step(layout, kind, optimizer):
    mesh, _, params, state, expected = set_up(layout, kind, optimizer)
    traffic = gossamer.measure_traffic(jax.jit(gossamer.mean_model), params, state, mesh=mesh)
    assert count_dense_steps(traffic, mesh) == pytest.approx(1, abs=0.01)
    for name, mean in gossamer.mean_model(params, state).items():
        np.testing.assert_allclose(mean, expected[name], atol=1e-6)
        assert mean.sharding.is_equivalent_to(params[name].sharding, mean.ndim)


@pytest.mark.slow
def test_a_state_that_is_computed_in_the_same_function_costs_no_more():
    mesh, _, params, state, expected = set_up("replicated")

    @jax.jit
    def after_a_step(params, state):
        return gossamer.mean_model(params, jax.tree.map(lambda x: x + 0, state))

    traffic = gossamer.measure_traffic(after_a_step, params, state, mesh=mesh)
    assert count_dense_steps(traffic, mesh) == pytest.approx(1, abs=0.01)
    for name, mean in after_a_step(params, state).items():
        np.testing.assert_allclose(mean, expected[name], atol=1e-6)


@pytest.mark.slow
def test_a_state_on_the_host_or_without_boxes_has_the_same_mean():
    _, _, params, state, expected = set_up("replicated")
    for arguments in jax.device_get((params, state)), (params, nn.unbox(state)):
        for name, mean in gossamer.mean_model(*arguments).items():
            np.testing.assert_allclose(mean, expected[name], atol=1e-6)


@pytest.mark.release
def test_continuing_from_the_mean_model_sends_each_element_once(monkeypatch):
    monkeypatch.setattr(notes, "find_shares", lambda text: set())  # counts rare branches in full
    mesh, tx, params, state, _ = set_up("replicated")

    def step(params, state):
        updates, state = tx.update(params, state, params)
        return optax.apply_updates(params, updates), state

    step = jax.jit(gossamer.per_node(step, mesh, batch=None))
    traffic = gossamer.measure_traffic(step, params, state, mesh=mesh)
    # One average to recognize the mean model, one to absorb it, and an exchange in 4.25 bits.
    assert count_dense_steps(traffic, mesh) == pytest.approx(2 + 4.25 / 32, abs=0.05)
