"""Structural zeros stay zero, in training and in the saved model."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.quantization._tracing.zeros import has_structural_zeros

from ....arrays import draw

X, DENSE = draw(8, 64, seed=9), draw(64, 64) / 8
CAUSAL, DISTANCES = np.triu(DENSE), np.subtract.outer(np.arange(64), np.arange(64))
PAST = np.arange(64) < 20
ORDER = np.argsort(draw(64, seed=1))
ATOL = 1e-5  # sums of 64 float32 terms of order one, in different orders

STRUCTURAL = {
    "causal": CAUSAL,
    "permuted": CAUSAL[ORDER][:, ORDER],
    "banded": DENSE * (np.abs(DISTANCES) < 3),
    "dilated": DENSE * (DISTANCES % 4 == 0),
    "blocks": DENSE * np.kron(np.eye(4), np.ones((16, 16))),
    "stacked": np.stack([CAUSAL, CAUSAL.T]),
    "by heads": CAUSAL.reshape(64, 4, 16),
}
OTHERS = {
    "dense": DENSE,
    "zero": 0 * DENSE,
    "identity": np.eye(64),
    "identities of gates": np.tile(np.eye(64), 4),
    "stacked identities": np.stack([np.eye(64)] * 3),
    "padded": np.pad(DENSE, 32),
    "one tap": np.pad(DENSE[None, None], [(1, 1), (1, 1), (0, 0), (0, 0)]),
    "pruned": DENSE * (draw(64, 64, seed=2) > 0),
}


@pytest.mark.parametrize("name", STRUCTURAL | OTHERS)
def test_patterns_are_told_from_initial_and_scattered_zeros(name):
    assert has_structural_zeros((STRUCTURAL | OTHERS)[name]) == (name in STRUCTURAL)


def dense(params, x):
    return x @ params["kernel"]


def on_two_devices(function):
    mesh = gossamer.make_mesh((2,), ("data",))
    return jax.shard_map(
        function, mesh=mesh, in_specs=(jax.P(), jax.P("data")), out_specs=jax.P("data")
    )


def train(apply):
    """Returns the outputs of a call that is differentiated."""
    return lambda params, x: jax.vjp(apply, params, x)[0]


def for_replicas(transform):
    def run(apply, params, x):
        stacked = jax.tree.map(lambda x: np.stack([x, x]), (params, x))
        return transform(train(apply))(*stacked)[0]

    return run


CALLS = {
    "eager": lambda apply, *arguments: apply(*arguments),
    "jit": lambda apply, *arguments: jax.jit(train(jax.jit(apply)))(*arguments),
    "pmap": for_replicas(jax.pmap),
    "vmap": for_replicas(lambda step: jax.jit(jax.vmap(step))),
    "shard_map": lambda apply, *arguments: jax.jit(on_two_devices(train(apply)))(*arguments),
}


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
def test_the_past_never_sees_the_future(call):
    model, variables = (
        gossamer.quantize(nn.Dense(64, use_bias=False)),
        {"params": {"kernel": CAUSAL}},
    )
    model.init(jax.random.key(0), X)  # with dense weights
    only_future = X * ~PAST
    trained = np.asarray(CALLS[call](model.apply, variables, only_future))
    assert not trained[:, PAST].any()
    expected = only_future @ CAUSAL
    assert np.linalg.norm(trained - expected) < 0.12 * np.linalg.norm(expected)  # of four bits

    # As a new process does, which has not trained.
    fresh = gossamer.quantize(nn.Dense(64, use_bias=False))
    jax.eval_shape(fresh.init, jax.random.key(0), X)
    for each in model, fresh:
        packed = gossamer.pack_model(each, variables)
        np.testing.assert_allclose(packed(only_future), trained, atol=ATOL)


@pytest.mark.slow
def test_a_module_keeps_its_zeros_in_its_file(tmp_path):
    layer = nnx.Linear(64, 64, rngs=nnx.Rngs(0))
    layer.kernel[...] = jnp.asarray(CAUSAL)
    model = gossamer.quantize(layer, activation_bits=4)
    trained = nnx.jit(lambda model: model(X))(model)
    gossamer.pack_model(model).save(tmp_path / "packed")
    small = gossamer.load_pretrained(tmp_path / "packed", layer)
    np.testing.assert_allclose(small(X), trained, atol=ATOL)
    assert small.report.bits["kernel"] == 4
    assert not np.tril(gossamer.round_weights(small).kernel[...], -1).any()


@pytest.mark.release
def test_straight_through_and_calibration_keep_them_too():
    params = {"kernel": CAUSAL, "head": DENSE}

    def function(params, x):
        return dense(params, x) @ params["head"]

    tx = gossamer.straight_through(optax.sgd(0.1), function, X)
    updates, state = jax.jit(tx.update)(params, jax.jit(tx.init)(params), params)
    options = {"logits": False, "show_progress": False, "mixed": False}
    small = gossamer.quantize_pretrained(function, params, [X, -X], **options)
    trained = optax.apply_updates(params, updates)
    for found in trained, gossamer.round_weights(tx, state), gossamer.round_weights(small):
        assert not np.tril(found["kernel"], -1).any()


@pytest.mark.slow
def test_zeros_that_appear_after_training_change_nothing_and_are_named():
    network, params = gossamer.quantize(dense), {"kernel": CAUSAL}
    step = jax.jit(train(network))
    step({"kernel": DENSE}, X)
    with pytest.warns(UserWarning, match="zeros of kernel"):
        small = gossamer.pack_model(network, params)
    np.testing.assert_allclose(small(X), step(params, X), atol=ATOL)
