"""Trees that follow the weights see what the step takes and returns, and send nothing."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer

from .programs import make_mesh
from .small_steps import BATCHES, SGD, START, Training, loss, update

LOCAL = gossamer.local_steps(SGD, 2, lean=True)


def blend(new, old):
    return optax.incremental_update(new, old, 0.25)


def after(tx, params, state, average, rows):
    params, state, _ = update(tx, params, state, rows)
    return params, state, blend(params, average)


def before(tx, params, state, average, rows):
    return *update(tx, params, state, rows)[:2], blend(params, average)


def target_network(tx, params, state, target, rows):
    params, state, _ = update(tx, params, state, rows + rows @ target["base"])
    return params, state, optax.periodic_update(params, target, state.node_steps, 3)


def in_a_branch(tx, params, state, average, rows):
    old = params, state, average
    return jax.lax.cond(
        jnp.isfinite(loss(params, rows)), lambda: after(tx, *old, rows), lambda: old
    )


def keep_average():
    def update(updates, state, params):
        return updates, {"average": blend(optax.apply_updates(params, updates), state["average"])}

    return optax.GradientTransformation(lambda params: {"average": params}, update)


def assert_follows(history, rule, read=lambda state, other: other):
    old = expected = START
    for number, (params, state, other) in enumerate(jax.device_get(history), 1):
        old, expected = params, rule(number, old, params, expected)
        chex.assert_trees_all_close(read(state, other), expected, atol=1e-6)
    assert np.any(expected["kernel"])


def assert_saves(training, rows=BATCHES[0]):
    traffic = training.traffic(rows)
    assert traffic.num_bytes <= traffic.dense_bytes / 2 + 4  # and a guard's loss


RULES = {
    after: lambda number, old, new, other: blend(new, other),
    before: lambda number, old, new, other: blend(old, other),
    target_network: lambda number, old, new, other: other if number % 3 else new,
    in_a_branch: lambda number, old, new, other: blend(new, other),
}


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize("step", RULES)
def test_a_tree_in_the_step_follows_the_common_weights(step, kind):
    training = Training(LOCAL, step, START, kind=kind)
    assert_follows(training.run(), RULES[step])
    assert_saves(training)


@pytest.mark.release
@pytest.mark.parametrize("microbatches", [1, 2])
def test_an_average_in_the_chain_has_the_shapes_of_the_weights(microbatches):
    optimizer = optax.chain(LOCAL, keep_average())
    training = Training(optax.MultiSteps(optimizer, 2) if microbatches == 2 else optimizer)
    history = training.run()[microbatches - 1 :: microbatches]
    assert_follows(history, RULES[after], lambda state, _: optax.tree.get(state, "average"))
    assert_saves(training)


@pytest.mark.release
def test_gossip_takes_means_for_a_follower_although_none_are_asked_for():
    gossip = gossamer.dpsgd(SGD, gossamer.topology.ring(2), order="awc")
    training = Training(gossip, after, START, mean_every=None, local_batch=True)
    assert_follows(training.run(), RULES[after])


@pytest.mark.release
def test_several_steps_in_a_call_divide_the_move_evenly():
    def steps(tx, params, state, average, rows):
        first = params, state, average
        return jax.lax.scan(lambda carry, x: (after(tx, *carry, x), None), first, rows)[0]

    def rule(number, old, new, other):
        return blend(new, blend(optax.incremental_update(new, old, 0.5), other))

    training = Training(LOCAL, steps, START, batch_axis=1)
    assert_follows(training.run(BATCHES.reshape(4, 2, 16, 64)), rule)
    assert_saves(training, BATCHES[:2])


@pytest.mark.release
def test_a_module_of_nnx_follows_in_place():
    mesh = make_mesh(2, 2)
    tx = gossamer.across_nodes(LOCAL, mesh)

    def step(model, average, optimizer, rows):
        optimizer.update(model, nnx.grad(lambda m: jnp.mean((m(rows) - rows) ** 2))(model))
        nnx.update(average, blend(nnx.state(model), nnx.state(average)))

    with jax.set_mesh(mesh):
        model, average = (nnx.Linear(64, 64, rngs=nnx.Rngs(0)) for _ in range(2))
        optimizer, expected = nnx.Optimizer(model, tx, wrt=nnx.Param), model.kernel[...]
        step = nnx.jit(gossamer.per_node(step, mesh, batch="rows", mean_every=None))
        for rows in BATCHES:
            step(model, average, optimizer, rows)
            expected = jax.block_until_ready(blend(model.kernel[...], expected))
    np.testing.assert_allclose(average.kernel[...], expected, atol=1e-6)
