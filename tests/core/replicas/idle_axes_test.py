"""A mesh axis without any exchange is logged, and no axis of a step that trains one model."""

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import all_reduce

from ...logs import logs, logs_nothing

AXES = "site", "host"
WEIGHTS, SGD, RING = np.ones((32, 32), np.float32), optax.sgd(0.1), gossamer.topology.ring(4)
SPARSE = gossamer.sparse_sgd(0.1, axis_name="site")
GOSSIP = gossamer.dpsgd(SGD, RING, axis_name="host")
BOTH = gossamer.dpsgd(SPARSE, RING, axis_name="host")


def trace(optimizer, average=lambda x: x, spec=jax.P(AXES), check_vma=True):  # noqa: B008
    mesh = gossamer.make_mesh((2, 4), AXES)

    def step(replicas, rows):
        weights, state = jax.tree.map(lambda x: x[0], replicas)
        loss, gradient = jax.value_and_grad(lambda w: (rows @ w).sum())(weights)
        loss = jax.lax.pmean(loss, spec[0])
        updates, state = optimizer.update(average(gradient), state, weights)
        return jax.tree.map(lambda x: x[None], (weights + updates, state, loss))

    mapped = jax.shard_map(step, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=check_vma)
    count = 8 if spec[0] == AXES else 2
    replicas = gossamer.replicate((WEIGHTS, optimizer.init(WEIGHTS)), count)
    jax.eval_shape(mapped, replicas, np.ones((8, 32), np.float32))


@pytest.mark.slow
@pytest.mark.parametrize("check_vma", [True, False])
@pytest.mark.parametrize(
    ("optimizer", "axis"),
    [
        (SPARSE, "host"),
        (GOSSIP, "site"),
        (optax.chain(all_reduce("host"), GOSSIP), "site"),
        (gossamer.local_steps(SGD, 2, axis_name="site"), "host"),
    ],
)
def test_an_idle_axis_is_logged_once_although_the_loss_is_averaged(optimizer, axis, check_vma):
    with logs(match=f"exchanges nothing over the mesh axis '{axis}'") as messages:
        trace(optimizer, check_vma=check_vma)
    assert len(messages) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "optimizer",
    [
        BOTH,
        gossamer.straight_through(BOTH, lambda w, x: x @ w, WEIGHTS),
        optax.chain(all_reduce("host"), SPARSE),
        gossamer.local_steps(GOSSIP, 2, axis_name="site"),
    ],
)
def test_transforms_over_both_axes_are_quiet_in_any_order(optimizer):
    with logs_nothing():
        trace(optimizer)


@pytest.mark.slow
def test_the_steps_own_average_and_an_axis_without_data_are_quiet():
    with logs_nothing():
        trace(SPARSE, jax.jit(lambda gradient: jax.lax.pmean(gradient, "host")), check_vma=False)
        trace(GOSSIP, lambda gradient: jax.lax.pmean(gradient, "site"))
        trace(SPARSE, spec=jax.P("site"))


@pytest.mark.slow
def test_parallelize_names_an_idle_axis_too():
    mesh = gossamer.make_mesh((2, 4), AXES)
    step = gossamer.parallelize(
        lambda w: SPARSE.update(w, SPARSE.init(w), w)[0],
        8,
        engine="shard_map",
        mesh=mesh,
        axis_name=AXES,
    )
    with logs(match="mesh axis 'host'"):
        jax.eval_shape(step, gossamer.replicate(WEIGHTS, 8))
