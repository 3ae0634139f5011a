"""Large weights gossip piece by piece, with the numbers of the mixing matrix."""

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import topology
from gossamer.core.replicas import pieces

from .programs import make_mesh

SHAPES = {"kernel": (37, 64), "odd": (33, 35), "bias": (3,)}


@pytest.mark.sampled(0, 1)
@pytest.mark.filterwarnings("ignore:this optimizer saves no bytes")
@pytest.mark.parametrize(
    ("graph", "order", "kind", "devices", "messages"),
    [
        (topology.ring(4), "awc", "Auto", 2, 2),
        (topology.one_peer_exponential(4), "atc", "Explicit", 2, 1),
        (topology.complete(4), "awc", "Auto", 1, 1),
    ],
)
def test_a_piece_is_one_message_for_each_neighbor(
    graph, order, kind, devices, messages, monkeypatch
):
    monkeypatch.setattr(pieces, "_SMALLEST_PIECE", 1)
    mesh, draw = make_mesh(4, devices, kind=kind), np.random.default_rng(0).normal
    targets = {name: draw(size=(4, *shape)).astype("f4") for name, shape in SHAPES.items()}
    optimizer = gossamer.across_nodes(gossamer.dpsgd(optax.sgd(0.5), graph, order=order), mesh)

    def step(weights, state, targets):
        gradients = jax.tree.map(lambda x, rows: x - rows.mean(axis=0), weights, targets)
        updates, state = optimizer.update(gradients, state, weights)
        return optax.apply_updates(weights, updates), state

    step = jax.jit(gossamer.per_node(step, mesh, batch="targets", mean_every=None))
    with jax.set_mesh(mesh):
        weights = jax.device_put({name: np.zeros(x, "f4") for name, x in SHAPES.items()}, jax.P())
        state = optimizer.init(weights)
        for _ in range(3):
            weights, state = jax.block_until_ready(step(weights, state, targets))
        traffic = gossamer.measure_traffic(step, weights, state, targets, mesh=mesh)
    assert traffic.num_messages == 8 * messages

    for name, rows in targets.items():
        own = np.zeros_like(rows)
        for number in range(3):
            moves = 0.5 * (rows - own)
            mixed = np.tensordot(graph.matrix(number), own + moves * (order == "atc"), 1)
            own = mixed + moves * (order == "awc")
        np.testing.assert_allclose(*jax.tree.leaves(state.node_offsets[name]), own, atol=1e-6)
