"""Zeros stay zero, and the current weights alone decide whether a matrix is rotated."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.kernels.cpp.calls import MULTIPLY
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
    "scan": lambda apply, params, x: jax.lax.scan(
        lambda params, _: (params, train(apply)(params, x)), params, length=1
    )[1][0],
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
@pytest.mark.parametrize(
    ("first", "last"), [(CAUSAL, DENSE), (DENSE, CAUSAL)], ids=["fill", "prune"]
)
def test_a_compiled_step_follows_the_current_weights(first, last):
    network, restored = gossamer.quantize(dense), gossamer.quantize(dense)
    step, params = jax.jit(train(network)), {"kernel": last}
    step({"kernel": first}, X)
    trained = step(params, X)
    np.testing.assert_allclose(jax.jit(restored)(params, X), trained, atol=ATOL)
    for each in network, restored:
        small = gossamer.pack_model(each, params)
        np.testing.assert_allclose(small(X), trained, atol=ATOL)
        assert small.params["kernel"].rotation == (64 if last is DENSE else 1)


@pytest.mark.slow
def test_straight_through_follows_the_current_weights():
    tx, restored = (gossamer.straight_through(optax.sgd(1.0), dense, X) for _ in range(2))
    params = {"kernel": CAUSAL}
    updates, state = jax.jit(tx.update)({"kernel": CAUSAL - DENSE}, tx.init(params), params)
    trained = optax.apply_updates(params, updates)["kernel"]
    np.testing.assert_allclose(
        gossamer.round_weights(restored, state)["kernel"], trained, atol=ATOL
    )


@pytest.mark.slow
def test_matrices_with_and_without_zeros_have_the_usual_error():
    network = jax.jit(gossamer.quantize(dense))
    for name, kernel in (STRUCTURAL | OTHERS).items():
        if kernel.shape == DENSE.shape:
            found = np.asarray(network({"kernel": np.float32(kernel)}, np.eye(64, dtype="float32")))
            assert not found[kernel == 0].any(), name
            assert np.linalg.norm(found - kernel) <= 0.12 * np.linalg.norm(kernel), name


@pytest.mark.slow
@pytest.mark.parametrize(("num_zeros", "rotation"), [(99, 64), (101, 1)])
def test_the_rotation_ends_at_a_twentieth_of_zeros_without_the_padding(num_zeros, rotation):
    kernel = draw(50, 40).copy()
    kernel.flat[: 7 * num_zeros : 7] = 0
    network = gossamer.quantize(dense)
    jax.eval_shape(network, {"kernel": kernel}, X[:, :50])
    assert gossamer.pack_model(network, {"kernel": kernel}).params["kernel"].rotation == rotation


def stacked(params, x):
    return jax.lax.scan(lambda _, kernel: (None, x @ kernel), None, params["kernel"])[1]


@pytest.mark.release
def test_each_layer_of_a_stack_decides_for_itself(tmp_path):
    params, x = {"kernel": np.stack([CAUSAL, DENSE])}, X * ~PAST
    network = gossamer.quantize(stacked)
    trained = jax.jit(train(network))(params, x)
    alone = jax.jit(gossamer.quantize(dense))
    expected = [alone({"kernel": kernel}, x) for kernel in params["kernel"]]
    np.testing.assert_allclose(trained, expected, atol=ATOL)

    gossamer.pack_model(network, params).save(tmp_path / "packed")
    small = gossamer.load_pretrained(tmp_path / "packed", stacked)
    exported = jax.export.export(
        jax.jit(small.apply), disabled_checks=[jax.export.DisabledSafetyCheck.custom_call(MULTIPLY)]
    )(small.params, x)
    served = jax.export.deserialize(exported.serialize()).call(small.params, x)
    tuned = jax.jit(small.apply)(gossamer.trainable(small.params), x)
    for found in small(x), served, tuned:
        np.testing.assert_allclose(found, trained, atol=ATOL)
    assert not np.tril(gossamer.round_weights(small)["kernel"][0], -1).any()


@pytest.mark.release
@pytest.mark.parametrize("channels", [32, 20], ids=["by pixels", "by patches"])
def test_replicas_of_a_masked_convolution_decide_for_themselves(channels):
    layer, x = nn.Conv(32, (3,), use_bias=False), draw(2, 8, channels)
    full = draw(3, channels, 32, seed=1) / 8
    masked = full * np.triu(np.ones((channels, 32), np.float32))[None]
    model, x = gossamer.quantize(layer), x * (np.arange(channels) >= 10)[None, None]
    replicas = {"params": {"kernel": np.stack([masked, full])}}
    trained = jax.jit(jax.vmap(train(model.apply), (0, None)))(replicas, x)
    assert not trained[0, ..., :10].any()
    for kernel, expected in zip((masked, full), trained, strict=True):
        small = gossamer.pack_model(model, {"params": {"kernel": kernel}})
        np.testing.assert_allclose(small(x), expected, atol=ATOL)


@pytest.mark.release
@pytest.mark.parametrize("axis", [0, 1], ids=["inputs", "outputs"])
def test_shards_of_a_causal_matrix_keep_its_zeros(axis):
    network, params = gossamer.quantize(dense), {"kernel": np.triu(draw(128, 128)) / 8}
    is_past = np.arange(128) < 120
    x = draw(8, 128) * ~is_past[None]
    sharded = jax.shard_map(
        network if axis else lambda *inputs: jax.lax.psum(network(*inputs), "model"),
        mesh=gossamer.make_mesh((8,), ("model",)),
        in_specs=(jax.P(None, "model"), jax.P())
        if axis
        else (jax.P("model"), jax.P(None, "model")),
        out_specs=jax.P(None, "model") if axis else jax.P(),
    )
    trained = np.asarray(jax.jit(train(sharded))(params, x))
    assert not trained[:, is_past].any()
    np.testing.assert_allclose(gossamer.pack_model(network, params)(x), trained, atol=ATOL)
