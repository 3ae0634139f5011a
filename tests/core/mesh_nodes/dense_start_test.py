"""A dense training goes on, on several nodes."""

import chex
import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import gossip
from gossamer.core.jax_tools import paths

from . import programs
from .programs import make_mesh

SCHEDULE = optax.linear_schedule(1e-2, 0, 5)
ADAM = optax.adamw(SCHEDULE, eps=1e-3)


@pytest.mark.release
def test_without_compression_the_training_goes_on_as_it_would_have():
    mesh = make_mesh(2, 2)
    dense = programs.plain(ADAM, mesh, dense=True, spec=("fsdp",))
    changed = programs.plain(optax.chain(gossip.all_reduce(), ADAM), mesh, spec=("fsdp",))
    (weights, dense_state), _ = dense.train(range(2))
    start = (
        jax.tree.map(jax.numpy.copy, weights),
        gossamer.from_dense(dense_state, changed.state[1]),
    )
    found, _ = changed.train(range(2, 4), start)
    expected, _ = dense.train(range(2, 4), (weights, dense_state))
    chex.assert_trees_all_close(found[0], expected[0], atol=1e-5)


def test_small_arrays_keep_their_moments_and_the_schedule_its_step():
    weights = {"bias": np.zeros(3, np.float32), "kernel": np.zeros((40, 40), np.float32)}
    dense = jax.tree.map(lambda x: np.full(x.shape, 7, x.dtype), jax.eval_shape(ADAM.init, weights))
    found = gossamer.from_dense(dense, gossamer.sparse_adamw(SCHEDULE).init(weights))
    carried = {path[-2:] for path, array in paths.arrays(found).items() if np.all(array == 7)}
    assert carried == {("mu", "bias"), ("nu", "bias"), ("inner_state", "count"), ("3", "count")}


@pytest.mark.release
def test_every_node_gets_the_moments_of_local_steps_also_in_nnx():
    mesh = make_mesh(2, 2, 2)
    dense = programs.with_nnx(ADAM, mesh, dense=True).state[1]
    local = programs.with_nnx(gossamer.local_steps(ADAM, 10), mesh).state[1]
    dense_state = jax.tree.map(lambda x: x + 7, dense.opt_state)
    found = paths.arrays(gossamer.from_dense(dense_state, local.opt_state))
    moments = [array for path, array in found.items() if "nu" in path]
    assert len(moments) == 4
    assert all(len(array) == 2 and np.all(array == 7) for array in moments)
    before = paths.arrays(local.opt_state)
    assert all(
        x.sharding.is_equivalent_to(before[path].sharding, x.ndim) for path, x in found.items()
    )


@pytest.mark.slow
def test_states_of_other_weights_are_refused():
    new = gossamer.sparse_adamw(SCHEDULE).init(np.zeros(3))
    with pytest.raises(ValueError, match=r"same weights, got the shapes \(4,\) and \(3,\)"):
        gossamer.from_dense(ADAM.init(np.zeros(4)), new)
    with pytest.raises(ValueError, match="nothing in common"):
        gossamer.from_dense({"params": np.zeros(3)}, new)
