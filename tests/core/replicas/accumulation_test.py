"""`optax.MultiSteps` around a communicating transform survives a NaN, and never skips alone."""

import dataclasses
import functools

import jax
import numpy as np
import optax
import pytest

import gossamer

from .generated import chains, parts
from .small_programs import ONE_NAN, OPTIONS, assert_same_weights, program, train
from .surroundings_test import LINKS

SGD, RING = optax.sgd(0.03), gossamer.topology.ring(4)
SPARSE = gossamer.sparse_sgd(0.03, rate=4)
ON_ALL_REPLICAS = tuple((2, replica, np.nan) for replica in range(4))
STALLED = {
    "pmap": (parts.sparse_adamw, (parts.multi_steps,)),
    "shard_map": (parts.diloco_with_muon, (parts.multi_steps,)),
    "vmap": (parts.dpsgd, (parts.clip_by_global_norm, parts.multi_steps, parts.multi_steps)),
    "across_nodes": (parts.sparse_adamw, (parts.multi_steps, chains.straight_through)),
}


def skipping(optimizer, should_skip=optax.skip_not_finite):
    return optax.MultiSteps(optimizer, 2, should_skip_update_fn=should_skip)


@pytest.mark.filterwarnings("ignore:`optax.MultiSteps` sends gradients between nodes")
@pytest.mark.sampled(0)
@pytest.mark.parametrize("engine", STALLED)
def test_training_continues_after_a_bad_microbatch(engine):
    exchange, wrappers = STALLED[engine]
    chosen = program(exchange=exchange, wrappers=wrappers, engine=engine, overflows=ON_ALL_REPLICAS)
    assert chains.check(chosen, seed=0).startswith("right")


@pytest.mark.slow
def test_a_stored_accumulator_with_nan_recovers():
    tx = optax.MultiSteps(gossamer.dpsgd(SGD, RING, axis_name=None), 2)
    weights = np.ones(3, np.float32)
    state = tx.init(weights)._replace(acc_grads=weights * np.nan)
    update = jax.jit(tx.update)
    _, state = update(weights, state, weights)
    updates, _ = update(3 * weights, state, weights)
    np.testing.assert_allclose(updates, -0.03 * 2 * weights, rtol=1e-6)


@pytest.mark.sampled(0)
@pytest.mark.parametrize("engine", ["vmap", "pmap", "shard_map"])
@pytest.mark.parametrize("exchange", [parts.sparse_adamw, parts.dpsgd, parts.lean_local_steps])
def test_replicas_skip_a_bad_microbatch_together(exchange, engine):
    wrappers = (parts.skip_not_finite,)
    chosen = program(exchange=exchange, wrappers=wrappers, engine=engine, overflows=ONE_NAN)
    assert chains.check(chosen, seed=0).startswith("right")


@pytest.mark.slow
@pytest.mark.parametrize("name", [*LINKS, "muloco", "local_steps"])
def test_every_exchange_makes_replicas_agree_after_a_plain_init(name, fresh_log):
    others = {"muloco": gossamer.muloco(0.1), "local_steps": gossamer.local_steps(SGD, 2)}
    if_large = functools.partial(optax.skip_large_updates, max_squared_norm=10.0)
    tx, weights = skipping((LINKS | others)[name], if_large), np.zeros((8, 8), np.float32)
    gradients = np.stack([weights, weights + 1, weights, weights])
    state, weights = gossamer.replicate((tx.init(weights), weights), 4)

    def count(*arguments):
        return tx.update(*arguments)[1].mini_step

    counts = jax.jit(jax.vmap(count, axis_name="learner"))(gradients, state, weights)
    assert counts.tolist() == [0, 0, 0, 0]
    assert "MultiSteps" not in fresh_log.text


@pytest.mark.release
def test_a_skip_after_a_mean_of_the_gradients_is_accepted():
    mean = optax.stateless(lambda gradients, _: jax.lax.pmean(gradients, "learner"))
    gossip = gossamer.dpsgd(SGD, RING)
    found = train(optax.chain(mean, skipping(gossip)), engine="pmap")
    assert_same_weights(found, train(optax.chain(mean, optax.MultiSteps(gossip, 2))))


@pytest.mark.slow
def test_a_wrapper_that_is_rebuilt_in_each_update_is_logged(fresh_log):
    def build(rate):
        return skipping(gossamer.sparse_sgd(rate, rate=4)).gradient_transformation()

    train(optax.inject_hyperparams(build)(0.03))
    assert "each replica decides alone" in fresh_log.text


@pytest.mark.slow
def test_a_node_that_could_skip_alone_is_refused_inside_another_wrapper():
    with pytest.raises(ValueError, match=r"must not skip.*Remove `should_skip_update_fn`"):
        train(optax.MultiSteps(skipping(SPARSE), 2), engine="across_nodes")


@pytest.mark.slow
def test_a_decision_that_ignores_the_gradient_is_accepted():
    found = train(skipping(SPARSE, lambda gradients, step, params: (step < 0, ())))
    assert_same_weights(found, train(optax.MultiSteps(SPARSE, 2)))


@pytest.mark.slow
def test_a_skip_behind_a_guard_is_accepted():
    found = train(gossamer.dpsgd(skipping(SPARSE), RING), overflows=ONE_NAN)
    plain = gossamer.dpsgd(optax.MultiSteps(SPARSE, 2), RING)
    assert_same_weights(found, train(plain, overflows=ONE_NAN))


@pytest.mark.release
def test_a_skip_inside_local_steps_is_accepted_quietly_across_nodes():
    options = dataclasses.replace(OPTIONS, local=parts.accumulated, period=4)
    chosen = program(exchange=parts.local_steps, options=options, engine="across_nodes")
    found = train(gossamer.local_steps(skipping(SGD), 4), engine="across_nodes")
    assert_same_weights(found, chains.train_reference(chosen, *chains.draw_data(chosen, 0, 0)))
