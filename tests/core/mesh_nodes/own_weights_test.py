"""Local steps and gossip in programs of `jax.jit`, against the learners of `parallelize`."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import delayed_mean

from . import programs
from .programs import make_mesh

SGD = optax.sgd(0.5, momentum=0.9)
OPTIMIZERS = {
    "local_steps": lambda: gossamer.local_steps(SGD, 2),
    "dpsgd": lambda: gossamer.dpsgd(SGD, gossamer.topology.one_peer_exponential(4)),
    "delay_by_one": lambda: gossamer.delay_by_one(SGD, 4),
    "local_gossip": lambda: gossamer.local_steps(SGD, 2, gossamer.topology.ring(4)),
    "local_scalecom": lambda: gossamer.local_steps(SGD, 2, gossamer.low_rank(10)),
}


@pytest.mark.release
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_the_mean_model_is_that_of_the_learners(name, kind):
    program = programs.plain(OPTIMIZERS[name](), make_mesh(4, 2, kind=kind), mean_every=2)
    after_two, after_three = (
        programs.train_learners(OPTIMIZERS[name](), program, x) for x in (2, 3)
    )
    (weights, state), _ = program.train(range(3))
    found = jax.device_get((weights, gossamer.mean_model(weights, state)))
    expected = gossamer.average(after_two), gossamer.average(after_three)
    chex.assert_trees_all_close(found, expected, atol=1e-5)


@pytest.mark.release
def test_local_steps_send_a_hundredth_and_take_no_further_mean():
    traffic = programs.plain(gossamer.local_steps(SGD, 100), make_mesh(2, 4)).traffic()
    loss_of_each_device = 4 * 4
    assert traffic.num_bytes == pytest.approx(traffic.dense_bytes / 100 + loss_of_each_device)


@pytest.mark.release
def test_the_mean_of_a_module_of_nnx_is_a_module():
    optimizer = gossamer.dpsgd(optax.sgd(0.1), gossamer.topology.ring(2))
    program = programs.with_nnx(optimizer, make_mesh(2, 2, 2))
    dense = programs.with_nnx(optax.sgd(0.1), program.mesh, dense=True)
    (model, optimizer, _), _ = program.train([0])
    found = program.weights([gossamer.mean_model(model, optimizer)])
    chex.assert_trees_all_close(found, dense.weights(dense.train([0])[0]), atol=1e-5)


def test_the_gradient_of_form_b_is_taken_at_the_nodes_last_weights():
    mesh, rows = make_mesh(2, 1), np.array([[1.0], [3.0]], np.float32)
    optimizer = gossamer.across_nodes(gossamer.delay_by_one(optax.sgd(0.5), 2, form="B"), mesh)

    def step(weights, state, rows):
        gradient = delayed_mean.gradient_params(state, weights) - rows.mean(axis=0)
        updates, state = optimizer.update(gradient, state, weights)
        return weights + updates, state

    step = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
    weights = np.zeros(1, np.float32)
    state = jax.device_put(weights, jax.NamedSharding(mesh, jax.P())), optimizer.init(weights)
    for _ in range(3):
        state = step(*state, rows)
    # The mean follows x <- x - (x of the step before - 2) / 2, from 0: 1, 2, 2.5.
    assert gossamer.mean_model(*state).tolist() == [2.5]


@pytest.mark.slow
def test_two_trees_that_could_both_be_the_weights_are_refused():
    mesh, weights = make_mesh(2, 1), {"kernel": jnp.zeros(3)}
    optimizer = gossamer.across_nodes(gossamer.local_steps(SGD, 2), mesh)

    def step(weights, average, state, rows):
        updates, state = optimizer.update(
            {"kernel": rows.mean() + average["kernel"]}, state, weights
        )
        weights = optax.apply_updates(weights, updates)
        average = optax.incremental_update(weights, average, 0.1)
        return optax.incremental_update(average, weights, 0.1), average, state

    step = gossamer.per_node(step, mesh, batch="rows")
    with pytest.raises(ValueError, match=r"exactly one tree .* got result/0 and result/1"):
        jax.jit(step)(weights, weights, optimizer.init(weights), jnp.ones(2))
    with pytest.raises(ValueError, match="exactly one `across_nodes` optimizer, got 0"):
        gossamer.mean_model(weights, SGD.init(weights))


@pytest.mark.release
@pytest.mark.parametrize(
    ("optimizer", "mean_every", "share"),
    [
        (gossamer.dpsgd(optax.sgd(1.0), gossamer.topology.ring(2)), 100, 1 / 9),
        (gossamer.local_steps(optax.sgd(1.0), 100, learning_rate=1.0, momentum=0), 100, 1 / 3),
        (gossamer.local_steps(optax.sgd(1.0), 100, learning_rate=1.0, momentum=0), None, 1),
    ],
)
def test_whenever_a_program_ends_its_weights_have_most_of_the_steps(optimizer, mean_every, share):
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(optimizer, mesh)

    def step(carry, rows):
        weights, state = carry
        updates, state = optimizer.update(-rows.mean(axis=0), state, weights)
        return weights + updates, state

    def advance(carry, _):  # The mean gradient is -1, so the weights count their steps.
        on_nodes = gossamer.per_node(step, mesh, batch="rows", mean_every=mean_every)
        carry = on_nodes(carry, np.float32([[0, 0], [2, 2]]))
        return carry, carry[0][0]

    first = jnp.zeros(2), optimizer.init(jnp.zeros(2))
    _, counted = jax.jit(lambda carry: jax.lax.scan(advance, carry, length=1200))(first)
    steps = np.arange(1, 1201)
    lag = steps - np.round(np.asarray(counted))
    assert (lag <= np.minimum(share * steps, 99)).all()
    # Later, or on request, no mean is taken but the regular ones.
    regular = slice(1100 if mean_every else 0, None)
    np.testing.assert_array_equal(lag[regular], steps[regular] % 100)


@pytest.mark.release
def test_twins_and_a_target_network_are_told_apart():
    mesh, rows = make_mesh(2, 1), np.float32([[1, 2], [3, 8]])
    averaged = gossamer.local_steps(SGD, 1, learning_rate=1.0, momentum=0)

    def train(optimizer, wrap):
        def step(target, twins, states, rows):
            gradients = jax.grad(lambda w: jnp.mean(rows @ (w[0] - 2 * w[1] * target)))(twins)
            updates, states = zip(*map(optimizer.update, gradients, states, twins), strict=True)
            return optax.apply_updates(twins, updates)[::-1], target, states

        twins = jnp.ones(2), jnp.zeros(2)
        return jax.jit(wrap(step))(rows[0], twins, list(map(optimizer.init, twins)), rows)[:2]

    found = train(
        gossamer.across_nodes(averaged, mesh), lambda x: gossamer.per_node(x, mesh, batch=3)
    )
    chex.assert_trees_all_close(*jax.device_get((found, train(SGD, lambda step: step))))


@pytest.mark.slow
def test_a_step_may_read_another_network_and_its_target():
    mesh, ones = make_mesh(2, 1), jnp.ones(2)
    optimizer = gossamer.across_nodes(gossamer.local_steps(SGD, 2), mesh)

    def step(actor, weights, state, rows):
        updates, state = optimizer.update(rows.mean(0) * actor["target"], state, weights)
        return weights + updates, state

    actor = {"weights": ones, "target": 3 * ones, "state": optimizer.init(ones)}
    step = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
    assert step(actor, ones, optimizer.init(ones), jnp.ones((2, 2)))[0].tolist() == [-0.5, -0.5]


def test_average_does_not_take_a_programs_weights_for_learners():
    with pytest.raises(ValueError, match=r"first dimensions \[\[8\], \[16\]\].*mean_model"):
        gossamer.average({"kernel": np.ones((8, 16)), "bias": np.ones(16)})
    square = jax.device_put(np.ones((16, 16)), jax.NamedSharding(make_mesh(2, 1), jax.P()))
    with pytest.warns(UserWarning, match="16 learners.*mean_model"):
        gossamer.average(square)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_with_local_metrics_nothing_is_sent_between_exchanges(kind):
    mesh, rows = make_mesh(2, 1, kind=kind), np.float32([[1, 0], [3, 2], [0, 0], [0, 8]])
    optimizer = gossamer.across_nodes(gossamer.local_steps(SGD, 100), mesh)

    def step(weights, state, rows):
        loss, gradient = jax.value_and_grad(lambda w: (rows @ w).sum() / (rows > 0).sum())(weights)
        updates, state = optimizer.update(gradient, state, weights)
        return weights + updates, state, (loss, (rows > 0).sum(), rows.max())

    step = jax.jit(gossamer.per_node(step, mesh, batch="rows", local_metrics=True))
    arguments = np.ones(2, "f4"), optimizer.init(np.ones(2, "f4")), rows
    traffic = gossamer.measure_traffic(step, *arguments, mesh=mesh)
    assert traffic.num_messages == pytest.approx(0.01)
    assert "its own estimate of result/2/0" in str(traffic)
    *_, metrics = step(*arguments)
    of_nodes = [[shard.data.item() for shard in x.addressable_shards] for x in metrics]
    assert of_nodes == [[2, 8], [6, 2], [3, 8]]
    assert float(metrics[0]) == 2


@pytest.mark.slow
def test_a_clamp_in_the_step_holds_for_the_weights_after_an_outer_step():
    mesh = make_mesh(2, 1)
    optimizer = gossamer.across_nodes(gossamer.local_steps(SGD, 1), mesh)

    def step(weights, state, rows):
        updates, state = optimizer.update(-rows.mean(0), state, weights)
        return jnp.clip(weights + updates, max=0.25), state

    step = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
    weights, _ = step(jnp.zeros(2), optimizer.init(jnp.zeros(2)), jnp.ones((2, 2)))
    assert weights.tolist() == [0.25, 0.25]
