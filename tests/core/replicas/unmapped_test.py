"""What each learner has for itself must be mapped, and nothing else need be."""

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import all_reduce

from ...logs import logs, logs_nothing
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


@pytest.mark.sampled(0)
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


def make_nnx_step(nnx, name, model_axis, num_local_steps=1):
    """Returns a step under ``nnx.pmap``, with its arguments."""

    def create(_):
        model = nnx.Linear(32, 32, rngs=nnx.Rngs(0))
        return model, nnx.Optimizer(model, OPTIMIZERS[name], wrt=nnx.Param)

    @nnx.pmap(axis_name="learner", in_axes=(model_axis, 0))
    def step(trained, rows):
        model, optimizer = trained
        for _ in range(num_local_steps):
            optimizer.update(model, nnx.grad(lambda model: model(rows).sum())(model))
        return rows.sum()

    trained = create(None) if model_axis is None else nnx.vmap(create)(np.arange(2))
    return step, trained, np.ones((2, 3, 32), np.float32)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["sparse", "gossip"])
def test_a_shared_nnx_model_is_refused_as_under_jax_pmap(name, nnx):
    step, *arguments = make_nnx_step(nnx, name, None)
    with pytest.raises(ValueError, match="must be mapped over 'learner'"):
        step(*arguments)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "axis"), [("all_reduce", None), ("rate_1", None), ("gossip", 0)])
def test_nnx_models_that_are_equal_or_mapped_train_quietly(name, axis, nnx):
    step, *arguments = make_nnx_step(nnx, name, axis)
    with logs_nothing():
        step(*arguments)


@pytest.mark.slow
def test_a_shared_nnx_model_may_take_a_whole_round_of_local_steps(nnx):
    step, trained, rows = make_nnx_step(nnx, "local_steps", None, num_local_steps=2)
    rows[1] = 2
    with logs(match="each call ends with an outer step"):
        step(trained, rows)
    first, second = (shard.data for shard in trained[0].kernel[...].addressable_shards)
    np.testing.assert_allclose(first, second, atol=1e-6)
