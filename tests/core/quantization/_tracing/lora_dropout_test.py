"""An adapter with dropout trains x Q(W + s A B) + s (dropout(x) - x) A B, and is exported."""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from ....arrays import draw
from ....logs import logs, logs_nothing
from ..formats.q4_0_cases import by_gguf

X, KEY, SCALE = draw(5, 64, seed=3), jax.random.key(0), 0.5
PARAMS = {"w": draw(64, 64) / 8, "a": draw(64, 16, seed=1) / 8, "b": draw(16, 64, seed=2) / 8}
SERVED = by_gguf(PARAMS["w"] + SCALE * PARAMS["a"] @ PARAMS["b"])


def draw_mask(x):
    return jax.random.bernoulli(KEY, 0.9, x.shape)


DROPOUTS = {
    "flax": lambda x: nn.Dropout(0.1, deterministic=False).apply({}, x, rng=KEY),
    "equinox": lambda x: eqx.nn.Dropout(0.1)(x, key=KEY),
    "product": lambda x: x * draw_mask(x) / 0.9,
    "scaled_mask": lambda x: (draw_mask(x) / 0.9) * x,
    "scaled_after": lambda x: jnp.where(draw_mask(x), x, 0) / 0.9,
    "of_features": lambda x: jnp.where(draw_mask(x[:1]), x / 0.9, 0),
}
FORMS = {
    "inputs": lambda drop, x, w, a, b: x @ w + SCALE * (drop(x) @ a @ b),
    "branch_first": lambda drop, x, w, a, b: drop(SCALE * x) @ a @ b + x @ w,
    "update": lambda drop, x, w, a, b: x @ w + drop(x) @ (a @ b) * SCALE,
    "hidden": lambda drop, x, w, a, b: x @ w + SCALE * (drop(x @ a) @ b),
}


def layer(params, x, is_training=True, form="inputs", dropout="flax"):
    return FORMS[form](DROPOUTS[dropout] if is_training else lambda x: x, x, **params)


def assert_close(actual, expected):
    # Sums of up to 64 float32 terms of order one, in different orders.
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=2e-5), actual, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "dropout"), [*(("inputs", x) for x in DROPOUTS), *((x, "flax") for x in [*FORMS][1:])]
)
def test_each_spelling_of_dropout_is_exported(form, dropout):
    network = gossamer.quantize(lambda *x: layer(*x, True, form, dropout), gossamer.q4_0())
    with logs_nothing():
        jax.eval_shape(network, PARAMS, X)
    assert_close(gossamer.round_weights(network, PARAMS)["w"], SERVED)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mul", "sub", "div"])
def test_a_jitted_function_may_have_the_name_of_a_primitive(name):
    def gate(y, x, shift):
        return y * x + shift

    gate.__name__ = name
    network = gossamer.quantize(lambda w, x: jax.jit(gate)(x @ w, x, x), gossamer.q4_0())
    assert_close(network(PARAMS["w"], X), gate(X @ by_gguf(PARAMS["w"]), X, X))


def differentiate(apply, params):
    def run(params, x):
        y, pull_back = jax.vjp(apply, params, x)
        return y, *pull_back(draw(*y.shape, seed=4))

    return jax.jit(run)(params, X)


# With this base weight, the float layer is the formula above.
EQUIVALENT = PARAMS | {"w": SERVED - SCALE * PARAMS["a"] @ PARAMS["b"]}


@pytest.mark.release
def test_training_has_the_dropout_and_evaluation_the_served_weight():
    network = gossamer.quantize(layer, gossamer.q4_0())
    assert_close(differentiate(network, PARAMS), differentiate(layer, EQUIVALENT))
    assert_close(jax.jit(lambda params: network(params, X, False))(PARAMS), X @ SERVED)
    assert_close(gossamer.pack_model(network, PARAMS)(X), X @ SERVED)


@pytest.mark.release
def test_scanned_layers_of_a_module():
    def scan(params, x):
        step = jax.checkpoint(lambda x, params: (jnp.tanh(layer(params, x)), None))
        return jax.lax.scan(step, x, params)[0]

    class Stack(eqx.Module):
        params: dict

        def __call__(self, x):
            return scan(self.params, x)

    def stack(params):
        return jax.tree.map(lambda x: jnp.stack([x, x]), params)

    model = gossamer.quantize(Stack(stack(PARAMS)), gossamer.q4_0())
    y, of_model, of_x = differentiate(lambda model, x: model(x), model)
    assert_close((y, of_model.params, of_x), differentiate(scan, stack(EQUIVALENT)))
    assert_close(gossamer.round_weights(model).params["w"][1], SERVED)


@pytest.mark.release
def test_straight_through_and_calibration_merge_it_too():
    tx = gossamer.straight_through(optax.sgd(0.0), layer, X, policy=gossamer.q4_0())
    updates, _ = jax.jit(tx.update)(PARAMS, tx.init(PARAMS), PARAMS)
    assert_close(optax.apply_updates(PARAMS, updates), EQUIVALENT)

    options = {"policy": gossamer.q4_0(), "compare": False, "show_progress": False}
    small = gossamer.quantize_pretrained(layer, PARAMS, list(draw(2, 256, 64)), **options)
    error = gossamer.round_weights(small)["w"] - SERVED
    assert np.linalg.norm(error) < 0.15 * np.linalg.norm(SERVED)  # of two roundings to four bits


def test_dropout_before_the_whole_layer_is_no_obstacle_to_quantized_inputs():
    network = gossamer.quantize(lambda p, x: layer(p, DROPOUTS["flax"](x), False), lora=True)
    with logs_nothing():
        jax.eval_shape(network, PARAMS, X)
    with pytest.raises(ValueError, match=r"it has dropout.*activation_bits=32"):
        jax.eval_shape(gossamer.quantize(layer, lora=True), PARAMS, X)


def test_a_mask_that_is_an_input_is_no_dropout():
    def masked(params, x, mask):
        return x @ params["w"] + (x * mask) @ params["lora_a"] @ params["lora_b"]

    params = {"w": PARAMS["w"], "lora_a": PARAMS["a"], "lora_b": PARAMS["b"]}
    with logs(match="inputs differ"):
        jax.eval_shape(gossamer.quantize(masked, gossamer.q4_0()), params, X, X > 0)
