"""What each learner has for itself must be mapped, and nothing else need be."""

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import all_reduce

from ..mesh_nodes.programs import make_mesh

WEIGHTS, SGD = np.ones((32, 32), np.float32), optax.sgd(0.1)
OPTIMIZERS = {
    "sparse": gossamer.sparse_sgd(0.1),
    "gossip": gossamer.dpsgd(SGD, gossamer.topology.ring(2)),
    "local_steps": gossamer.local_steps(SGD, 2),
    "rate_1": gossamer.sparse_sgd(0.1, rate=1),
    "all_reduce": optax.chain(all_reduce(), SGD),
}


def trace(name, engine, axes):
    """Traces a step; `axes` has 0 or None for the weights and for the state."""
    optimizer = OPTIMIZERS[name]

    @jax.jit  # which hides from the optimizer which arguments were mapped
    def step(weights, state, rows):
        updates, state = optimizer.update(weights * rows.mean(), state, weights)
        return optax.apply_updates(weights, updates), state

    trees = zip((WEIGHTS, optimizer.init(WEIGHTS)), axes, strict=True)
    trained = [tree if axis is None else gossamer.replicate(tree, 2) for tree, axis in trees]
    if engine == "pmap":
        mapped = jax.pmap(step, "learner", in_axes=(*axes, 0), out_axes=axes)
    else:
        specs = tuple(jax.P() if axis is None else jax.P("learner") for axis in (*axes, 0))
        mapped = jax.shard_map(
            jax.vmap(step, (*axes, None), axes, axis_size=1) if axes[0] == 0 else step,
            mesh=make_mesh(2),
            in_specs=specs,
            out_specs=specs[:2],
            check_vma=False,
        )
    return jax.eval_shape(mapped, *trained, np.ones((2, 3), np.float32))


@pytest.mark.sampled(0, newest=2)
@pytest.mark.parametrize("engine", ["pmap", "shard_map"])
@pytest.mark.parametrize("name", ["sparse", "gossip", "local_steps"])
def test_unmapped_arrays_that_differ_are_refused(name, engine):
    with pytest.raises(ValueError, match=r"must be mapped over 'learner'.*gossamer\.replicate"):
        trace(name, engine, (None, None))


@pytest.mark.slow
def test_gossip_needs_mapped_weights_beside_a_mapped_state():
    with pytest.raises(ValueError, match="the weights and their optimizer must be mapped"):
        trace("gossip", "pmap", (None, 0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "engine", "axes"),
    [
        ("sparse", "pmap", (None, 0)),
        ("gossip", "pmap", (0, None)),
        ("gossip", "shard_map", (0, None)),
        ("rate_1", "pmap", (None, None)),
        ("all_reduce", "shard_map", (None, None)),
    ],
)
def test_what_all_learners_share_may_be_unmapped(name, engine, axes):
    weights, _ = trace(name, engine, axes)
    assert weights.shape[-2:] == WEIGHTS.shape
