"""Rules that hold for every transform: any axis name, bad gradients, extra arguments, donation."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import bias_correction, gossip, local_sgd, push_sum

from .simulation import simulate

pytestmark = pytest.mark.slow

PAIR, SGD = gossamer.topology.ring(2), optax.sgd(1.0)
LINKS = {
    "all_reduce": gossip.all_reduce,
    "mix": lambda **x: gossip.mix(PAIR, order="atc", **x),
    "every": lambda **x: local_sgd.every(gossip.all_reduce(**x), 1, **x),
    "push_sum": lambda **x: push_sum.push_sum(np.full((2, 2), 0.5), **x),
    "track": lambda **x: bias_correction.track(PAIR, **x),
    "scalecom": lambda **x: gossamer.scalecom(2, **x),
    "low_rank": lambda **x: gossamer.low_rank(2, **x),
    "sparse_sgd": lambda **x: gossamer.sparse_sgd(1.0, **x),
    "sparse_adamw": lambda **x: gossamer.sparse_adamw(1.0, **x),
    "low_rank_adamw": lambda **x: gossamer.low_rank_adamw(1.0, **x),
    "diloco": lambda **x: gossamer.diloco(1.0, sync_every=1, **x),
}
WRAPPERS = {
    "dpsgd": lambda inner, **x: gossamer.dpsgd(inner, PAIR, **x),
    "delay_by_one": lambda inner, **x: gossamer.delay_by_one(inner, 2, form="B", **x),
    "d2": lambda inner, **x: bias_correction.d2(inner, PAIR, **x),
    "gradient_tracking": lambda inner, **x: bias_correction.gradient_tracking(inner, PAIR, **x),
    "local_steps": lambda inner, **x: gossamer.local_steps(inner, 2, **x),
    "lean local_steps": lambda inner, **x: gossamer.local_steps(inner, 2, lean=True, **x),
    "local_steps on a graph": lambda inner, **x: gossamer.local_steps(inner, 2, PAIR, **x),
}


def scale_by_argument():
    """A transform that multiplies the updates by the extra argument `factor`."""

    def update(updates, state, params=None, *, factor, **extra_args):
        return optax.tree.scale(factor, updates), state

    return optax.GradientTransformationExtraArgs(optax.init_empty_state, update)


def assert_bad_gradients_count_as_zero(optimizer, **extra_args):
    """Checks this on an axis that does not have the default name, and returns the updates."""
    # The second replica's gradient is bad in the first step and in the second.
    bad = np.array([[[1, 2], [3, 4], [5, 6]], [[np.nan, 1], [1, -np.inf], [7, 8]]], np.float32)
    zeroed = np.where(np.isfinite(bad).all(axis=-1, keepdims=True), bad, 0)

    def run(gradients):
        def step(state, gradient):
            return optimizer.update(gradient, state, jnp.ones(2), **extra_args)[::-1]

        return jax.lax.scan(step, optimizer.init(jnp.ones(2)), gradients)[1]

    run = jax.jit(jax.vmap(run, axis_name="workers"))
    found = np.asarray(run(bad))
    np.testing.assert_array_equal(found, run(zeroed))
    return found


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("name", LINKS)
def test_a_link_takes_a_bad_gradient_for_zero_on_any_axis(name):
    updates = assert_bad_gradients_count_as_zero(LINKS[name](axis_name="workers"))
    assert updates[1, 1].any()  # It comes from the first replica.


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", WRAPPERS)
def test_a_wrapper_protects_its_inner_optimizer_and_passes_it_extra_arguments(name):
    inner = optax.chain(optax.trace(0.5), scale_by_argument())
    optimizer = WRAPPERS[name](inner, axis_name="workers")
    updates = assert_bad_gradients_count_as_zero(optimizer, factor=-2.0)
    assert updates[:, 0].mean(axis=0).tolist() == [-1, -2]


def test_an_outer_optimizer_gets_extra_arguments_too():
    optimizer = local_sgd.outer_step(SGD, scale_by_argument(), 1)
    updates, _ = simulate(optimizer, np.ones(2, "f4"), np.ones((2, 1), "f4"), factor=-0.25)
    assert updates.tolist() == [[-0.25]] * 2


@pytest.mark.parametrize("name", WRAPPERS)
def test_the_state_shares_no_buffer_with_weights_that_may_be_donated(name):
    weights = jnp.ones(2)
    state = WRAPPERS[name](SGD).init(weights)
    weights.delete()
    assert not any(x.is_deleted() for x in jax.tree.leaves(state))


def test_large_finite_gradients_are_not_bad_though_their_sum_overflows():
    gradients = np.full((1, 1, 4), 3e38, np.float32)
    updates, _ = simulate(gossip.all_reduce(), np.zeros((1, 4), np.float32), gradients)
    np.testing.assert_array_equal(updates, gradients)


def test_one_bad_array_discards_the_whole_gradient_wherever_it_stands():
    gradients = [np.where(np.arange(4) == i, np.inf, 1).astype("f4")[None] for i in range(3)]
    updates, _ = simulate(gossip.all_reduce(), [np.zeros(1, "f4")] * 3, gradients)
    np.testing.assert_array_equal(updates, [[[0, 0, 0, 1]]] * 3)


def trace(optimizer, num_replicas=2, engine="vmap"):
    def step(weights):
        return optimizer.update(weights, optimizer.init(weights), weights)

    run = gossamer.parallelize(step, num_replicas, engine=engine)
    jax.eval_shape(run, np.ones((num_replicas, 2), np.float32))


def build(name):
    return LINKS[name]() if name in LINKS else WRAPPERS[name](SGD)


@pytest.mark.parametrize("name", [*LINKS, *WRAPPERS])
def test_no_device_may_skip_an_exchange(name):
    with pytest.raises(ValueError, match="the others would hang"):
        trace(optax.apply_if_finite(build(name), 5), engine="shard_map")


@pytest.mark.parametrize("name", ["mix", "push_sum", "diloco", *WRAPPERS])
def test_nothing_rescales_an_average_of_weights(name):
    with pytest.raises(ValueError, match="must be last in an optax chain"):
        trace(optax.chain(build(name), optax.scale(0.5)))


@pytest.mark.parametrize("name", ["mix", "push_sum", "track", "d2", "delay_by_one"])
@pytest.mark.parametrize("num_replicas", [1, 3])
def test_a_graph_needs_an_axis_of_its_size(name, num_replicas):
    with pytest.raises(ValueError, match=f"has 2 replicas, but .* has size {num_replicas}"):
        trace(build(name), num_replicas)


def test_local_steps_of_period_one_keep_the_weights_equal_and_may_be_rescaled():
    trace(optax.chain(gossamer.local_steps(SGD, 1), optax.scale(0.5)))


@pytest.mark.parametrize("name", ["local_steps", "lean local_steps"])
def test_the_anchor_adopts_the_weights_in_the_first_step_only(name):
    optimizer = build(name)

    def two_steps(weights):
        state = optimizer.init(0 * weights)
        _, state = optimizer.update(0 * weights, state, weights)
        return state.anchor, optimizer.update(0 * weights, state, weights + 7)[0]

    anchor, updates = gossamer.parallelize(two_steps, 2)(np.full(2, 3, np.float32))
    assert anchor.tolist() == [3, 3]
    assert (updates > 1).all()  # The outer momentum carries the change of 7 further.
