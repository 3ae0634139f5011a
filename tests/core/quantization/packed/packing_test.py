"""What `quantize_pretrained` rounded trains on, codes included."""

import dataclasses

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.quantization._tracing.stored import dequantize_all

RANDOM = np.random.default_rng(0)
BATCHES = list(RANDOM.integers(128, size=(3, 8, 6)))
TOKENS = BATCHES[0]


class Net(nn.Module):
    """A table with padded inputs, a convolution by pixel, and a product with the same table."""

    @nn.compact
    def __call__(self, tokens):
        table = nn.Embed(128, 48)
        x = nn.Conv(64, (3,))(nn.gelu(nn.Dense(64)(table(tokens))))
        return table.attend(nn.Dense(48)(nn.gelu(x)))


@pytest.fixture(scope="module")
def small():
    variables = jax.jit(Net().init)(jax.random.key(0), TOKENS)
    options = {"activation_bits": 4, "max_bytes": 29_000, "show_progress": False}
    small = gossamer.quantize_pretrained(Net().apply, variables, BATCHES, **options)
    assert set(small.report.bits.values()) == {4, 8}
    return small


def loss_of(apply, params, tokens):
    return optax.softmax_cross_entropy_with_integer_labels(apply(params, tokens), tokens).mean()


@pytest.mark.release
def test_training_starts_at_the_codes_and_changes_them(small, tmp_path):
    params, run = gossamer.trainable(small.params), jax.jit(small.apply)
    np.testing.assert_array_equal(run(params, TOKENS), run(small.params, TOKENS))
    jax.tree.map(
        np.testing.assert_array_equal, gossamer.pack_model(small, params).params, small.params
    )
    assert jax.tree.structure(params) == jax.tree.structure(gossamer.trainable(small.params))

    optimizer = optax.adamw(3e-3)

    @jax.jit
    def step(params, state):
        loss, gradients = jax.value_and_grad(loss_of, 1)(small.apply, params, TOKENS)
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    state, losses = optimizer.init(params), []
    for _ in range(50):
        params, state, loss = step(params, state)
        losses.append(float(loss))
    assert losses[-1] < losses[0] / 10

    gossamer.pack_model(small, params).save(tmp_path / "trained.safetensors")
    trained = gossamer.load_pretrained(tmp_path / "trained.safetensors", Net().apply)
    assert trained.report.bytes == small.report.bytes
    np.testing.assert_array_equal(run(trained.params, TOKENS), run(params, TOKENS))
    before, after = (x.params["params"]["Conv_0"]["kernel"].codes.codes for x in (small, trained))
    assert (before.lines != after.lines).mean() > 0.2


@pytest.mark.release
def test_gradients_are_those_of_the_float_network_with_the_rounded_weights():
    variables = jax.jit(Net().init)(jax.random.key(0), TOKENS)
    options = {"activation_bits": 8, "mixed": False, "show_progress": False}
    small = gossamer.quantize_pretrained(Net().apply, variables, BATCHES, **options)
    params = gossamer.trainable(small.params)

    def weights(tree):
        return jax.tree.map(
            lambda x: getattr(x, "weight", x), tree, is_leaf=lambda x: hasattr(x, "weight")
        )

    table = small.params["params"]["Embed_0"]["embedding"]
    np.testing.assert_allclose(
        weights(params)["params"]["Embed_0"]["embedding"], dequantize_all(table).T, atol=1e-6
    )
    gradient = jax.jit(jax.grad(loss_of, 1), static_argnums=0)
    found = weights(gradient(small.apply, params, TOKENS))
    expected = gradient(Net().apply, weights(params), TOKENS)
    for ours, exact in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        assert np.linalg.norm(ours - exact) < 0.03 * np.linalg.norm(exact)


@pytest.mark.release
def test_weights_that_are_not_finite_are_not_packed(small):
    params = jax.tree.map(lambda x: x * jnp.nan, gossamer.trainable(small.params))
    with pytest.raises(ValueError, match="params/Conv_0/kernel is not finite"):
        gossamer.pack_model(small, params)


@pytest.mark.release
@pytest.mark.parametrize("size", [0, 1e-4])
def test_a_matrix_that_starts_near_zero_can_grow(size):
    x, start, grown = np.random.default_rng(0).normal(size=(3, 32, 32)).astype(np.float32)
    options = {"mixed": False, "compare": False, "show_progress": False}
    small = gossamer.quantize_pretrained(
        lambda p, x: x @ p["w"], {"w": size * start}, [x, x], **options
    )
    params = {"w": dataclasses.replace(gossamer.trainable(small.params)["w"], weight=grown)}
    found = small.apply(gossamer.pack_model(small, params).params, x)
    assert np.linalg.norm(found - x @ grown) < 0.15 * np.linalg.norm(x @ grown)  # four bits: 0.1
