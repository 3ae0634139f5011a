"""A state that would keep a NaN is named, or, under `across_nodes`, protected."""

import dataclasses

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import gossip
from gossamer.core.gossip import bias_correction, hierarchical

from .generated import chains, parts
from .small_programs import ONE_NAN, OPTIONS, program

ADAM, RING = optax.adam(0.1), gossamer.topology.ring(4)
MIX, MEAN = gossip.mix(RING), gossip.all_reduce()
WEIGHTS = {"kernel": np.ones((4, 32, 32), np.float32), "bias": np.ones((4, 32), np.float32)}
EXPOSED = {
    "ScaleByAdamState": optax.chain(ADAM, MIX),
    "TraceState": optax.chain(optax.trace(0.9), gossamer.dpsgd(ADAM, RING)),
    "MultiStepsState": optax.named_chain(("sum", optax.MultiSteps(ADAM, 2)), ("mix", MIX)),
    "EmaState": optax.chain(optax.masked(MEAN, parts.mark_small), optax.ema(0.9), MIX),
}
PROTECTED = {
    "inner optimizer": gossamer.dpsgd(ADAM, RING),
    "local steps": gossamer.local_steps(optax.chain(ADAM, MIX), 2),
    "guard": optax.chain(optax.apply_if_finite(ADAM, 5), MIX),
    "zero_nans": optax.chain(optax.zero_nans(), ADAM, MIX),
    "mean first": optax.chain(MEAN, ADAM, MIX),
    "node_dpsgd": hierarchical.node_dpsgd(ADAM, gossamer.topology.ring(2), learners_per_node=2),
    "gradient tracking": bias_correction.gradient_tracking(ADAM, RING),
    "schedule": optax.chain(optax.sgd(lambda step: 0.1), MIX),
    "hyperparameters": optax.chain(optax.inject_hyperparams(optax.sgd)(0.1), MIX),
}


def trace(tx):
    def step(weights):
        return tx.update(weights, tx.init(weights), weights)

    jax.eval_shape(jax.vmap(step, axis_name="learner"), WEIGHTS)


@pytest.mark.sampled(0)
@pytest.mark.parametrize("name", EXPOSED)
def test_a_state_before_the_exchange_is_logged_once(name, fresh_log):
    trace(EXPOSED[name])
    trace(EXPOSED[name])
    assert fresh_log.text.count(f"gradients reach optax's {name}") == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", PROTECTED)
def test_a_protected_state_is_not_logged(name, fresh_log):
    trace(PROTECTED[name])
    assert not fresh_log.text


@pytest.mark.release
def test_train_step_protects_the_state(fresh_log):
    tx = optax.MultiSteps(optax.chain(ADAM, MIX), 2, should_skip_update_fn=optax.skip_not_finite)
    step = gossamer.train_step(
        lambda w, batch, key: ((w * batch).sum(), {}), tx, axis_name="learner"
    )
    state = gossamer.replicate(gossamer.init_state(np.ones(3, "f"), tx, jax.random.key(0)), 4)
    step, batches = gossamer.parallelize(step, 4, engine="pmap"), np.ones((3, 4, 3), "f")
    batches[1, 2] = np.nan
    for batch in batches:
        state, _ = jax.block_until_ready(step(state, batch))
    # The two good batches make one step of Adam, whose bias correction 1 - 0.999 is rounded.
    np.testing.assert_allclose(state.params, 0.9, rtol=1e-5)
    assert "optax" not in fresh_log.text


@pytest.mark.slow
def test_across_nodes_protects_the_state(fresh_log):
    options = dataclasses.replace(OPTIONS, local=parts.adamw)
    chosen = program(exchange=parts.mix, options=options, engine="across_nodes", overflows=ONE_NAN)
    assert chains.check(chosen, seed=0).startswith("right")
    assert "stops learning" not in fresh_log.text


@pytest.mark.slow
def test_simulated_replicas_that_could_fall_out_of_step_are_logged(fresh_log):
    trace(optax.apply_if_finite(gossamer.dpsgd(ADAM, RING), 5))
    assert "stays out of step" in fresh_log.text


def spoil_on_replica_one():
    def spoil(updates, _):
        factor = jax.numpy.where(jax.lax.axis_index("learner") == 1, np.nan, 1.0)
        return updates | {"bias": updates["bias"].at[0].multiply(factor)}

    return optax.stateless(spoil)


@pytest.mark.slow
@pytest.mark.parametrize("spoils_gradients", [False, True])
def test_a_nan_that_the_inner_optimizer_makes_reaches_no_replica(spoils_gradients):
    links = [gossamer.scalecom(1), optax.sgd(1.0)]
    links.insert(0 if spoils_gradients else 2, spoil_on_replica_one())
    tx = gossamer.dpsgd(optax.chain(*links), RING)
    step = jax.vmap(lambda x: tx.update(x, tx.init(x), x)[0], axis_name="learner")
    # One of the four replicas contributes nothing, in any array.
    for updates in jax.jit(step)(WEIGHTS).values():
        np.testing.assert_allclose(np.mean(updates, 0), -0.75, rtol=1e-6)


@pytest.mark.slow
def test_nested_transforms_check_the_same_gradients_once():
    def count_checks(inner):
        tx = gossamer.dpsgd(inner, RING)
        step = jax.vmap(lambda x: tx.update(x, tx.init(x), x), axis_name="learner")
        return str(jax.make_jaxpr(step)(WEIGHTS)).count("is_finite")

    assert count_checks(gossamer.sparse_adamw(0.1)) == count_checks(ADAM) > 0
