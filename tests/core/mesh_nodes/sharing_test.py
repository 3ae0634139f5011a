"""Frozen arrays are neither sent nor stored for each node, however the mask is written."""

import functools

import chex
import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gossip import gossip
from gossamer.core.jax_tools import paths
from gossamer.core.replicas import node_mark

from .small_steps import BATCHES, SGD, START, Training, loss, update

FROZEN, TRAINED = {"base": True, "kernel": False}, {"base": False, "kernel": True}
KERNEL_BYTES = START["kernel"].nbytes
MOMENTUM = optax.sgd(0.5, 0.5)
# From an inner optimizer, where there is one; and the share of the dense bytes.
METHODS = {
    "diloco": (lambda _: gossamer.diloco(0.01, sync_every=2, weight_decay=0), 1 / 15),
    "muloco": (lambda _: gossamer.muloco(0.01, rate=15, weight_decay=0), 1 / 15),
    "sparse_adamw": (lambda _: gossamer.sparse_adamw(0.01, rate=32, weight_decay=0), 1 / 25),
    "low_rank_adamw": (lambda _: gossamer.low_rank_adamw(0.01, rate=32, weight_decay=0), 1 / 25),
    "local_steps": (lambda inner: gossamer.local_steps(inner, 2), 1 / 2),
    "lean_steps": (lambda inner: gossamer.local_steps(inner, 2, lean=True), 1 / 2),
    "gossip": (lambda inner: gossamer.dpsgd(inner, gossamer.topology.ring(2), order="awc"), 1.011),
    "signs": (lambda _: gossamer.diloco(0.01, sync_every=2, bits=1, weight_decay=0), 1 / 15),
}
MASKS = {
    "around": lambda build: optax.selective_transform(build(MOMENTUM), freeze_mask=FROZEN),
    "masked": lambda build: optax.chain(
        optax.masked(build(MOMENTUM), TRAINED), optax.freeze(FROZEN)
    ),
    "before": lambda build: optax.chain(optax.freeze(FROZEN), build(MOMENTUM)),
    "after": lambda build: optax.chain(build(MOMENTUM), optax.freeze(FROZEN)),
    "inside": lambda build: build(optax.selective_transform(MOMENTUM, freeze_mask=FROZEN)),
}
CASES = [(method, mask) for method in METHODS for mask in ("around", "before", "after")]
CASES += [("gossip", "masked"), *((x, "inside") for x in ("local_steps", "lean_steps", "gossip"))]


@pytest.mark.release
@pytest.mark.parametrize(("method", "mask"), CASES)
def test_a_frozen_array_is_shared(method, mask):
    build, share = METHODS[method]
    training = Training(MASKS[mask](build))
    traffic = training.traffic()
    assert traffic.num_bytes <= share * KERNEL_BYTES
    # In front of its mask, a dense optimizer keeps moments of the frozen gradient too.
    assert traffic.dense_bytes == KERNEL_BYTES + (mask == "after") * START["base"].nbytes
    params, opt_state, _ = training.run()[-1]
    np.testing.assert_array_equal(params["base"], START["base"])
    assert np.any(params["kernel"])
    assert not [x for x in paths.flatten(opt_state) if "base" in x and node_mark.is_per_node(x)]


@pytest.mark.release
def test_beside_a_frozen_array_the_weights_follow_each_exchange():
    optimizer = MASKS["around"](METHODS["local_steps"][0])
    params, opt_state, _ = Training(optimizer, mean_every=None).run()[-1]
    assert np.any(params["kernel"])
    chex.assert_trees_all_close(params, gossamer.mean_model(params, opt_state), atol=1e-6)


@pytest.mark.slow
def test_a_frozen_gradient_that_enters_the_norm_is_still_averaged():
    plain = optax.chain(optax.clip_by_global_norm(0.01), MASKS["around"](lambda x: x))
    training = Training(optax.chain(gossip.all_reduce(), plain))
    expected, step = (START, plain.init(START)), jax.jit(lambda *x: update(plain, *x)[:2])
    for rows in BATCHES:
        expected = step(*expected, rows)
    chex.assert_trees_all_close(*jax.device_get((training.run()[-1][0], expected[0])), atol=1e-6)
    assert training.traffic().dense_bytes == KERNEL_BYTES + START["base"].nbytes


@pytest.mark.release
def test_a_stopped_gradient_is_no_part_of_the_baseline():
    def step(tx, params, opt_state, other, rows):
        def of_kernel(w):
            return loss(w | {"base": jax.lax.stop_gradient(w["base"])}, rows)

        updates, opt_state = tx.update(jax.grad(of_kernel)(params), opt_state, params)
        return optax.apply_updates(params, updates), opt_state, other

    assert Training(gossamer.local_steps(SGD, 2), step).traffic().dense_bytes == KERNEL_BYTES


@pytest.mark.release
@pytest.mark.parametrize("name", ["local_steps", "muloco"])
def test_under_a_mask_the_step_returns_the_weights_of_the_last_synchronization(name):
    local = {"local_steps": gossamer.local_steps(SGD, 5), "muloco": gossamer.muloco(0.01, rate=35)}
    masked = optax.selective_transform(local[name], freeze_mask={"base": True, "kernel": False})
    history = Training(masked).run(BATCHES[:5])

    # The oracle: the global parameters of two replicas of the bare optimizer.
    step = gossamer.parallelize(functools.partial(update, masked), 2, engine="vmap")
    params, states = gossamer.replicate((START, masked.init(START)), 2)
    for rows in BATCHES[:5]:
        params, states, _ = step(params, states, rows.reshape(2, 8, 64))
    anchors = optax.tree.get(states, "anchor")["kernel"]
    assert np.any(anchors)
    np.testing.assert_allclose(history[-1][0]["kernel"], anchors[0], atol=1e-6)
