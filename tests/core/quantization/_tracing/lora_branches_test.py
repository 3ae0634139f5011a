"""With `lora=True`, each adapter is merged or named, and custom derivatives count it once."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import gossamer

from .... import logs
from ....arrays import draw
from ..formats.q4_0_cases import by_gguf

X = draw(4, 64, seed=3)
LAYER = {"w": draw(64, 64) / 8, "a": draw(64, 16, seed=1) / 8, "b": draw(16, 64, seed=2) / 8}
KEY = jax.random.key(0)


def update(x, a, b):
    return 2.0 * (x @ a @ b)


def drop(x):
    return jnp.where(jax.random.bernoulli(KEY, 0.9, x.shape), x, 0)


def convolve(x, kernel):
    return lax.conv(x.T[None], kernel.T[..., None], [1], "SAME")[0].T


def look_up(x, table):
    return table[x.argmax(1)]


UNMERGED = {
    "checkpoint": lambda x, w, a, b: x @ w + jax.checkpoint(update)(x, a, b),
    "base_in_checkpoint": lambda x, w, a, b: jax.checkpoint(jnp.dot)(x, w) + update(x, a, b),
    "cond": lambda x, w, a, b: x @ w + lax.cond(x[0, 0] > 0, update, lambda *_: 0 * x, x, a, b),
    "map": lambda x, w, a, b: x @ w + lax.map(lambda row: update(row, a, b), x),
    "loop": lambda x, w, a, b: lax.fori_loop(0, 2, lambda _, y: y + x @ a @ b, x @ w),
    "subtracted": lambda x, w, a, b: x @ w - x @ a @ b,
    "stacked": lambda x, w, a, b: jnp.stack([x @ w, x @ a @ b]).sum(0),
    "gain_of_each_rank": lambda x, w, a, b: x @ w + (x @ a * jnp.arange(16.0)[None]) @ b,
    "weights_subtracted": lambda x, w, a, b: x @ (w - a @ b),
    "some_outputs": lambda x, w, a, b: (x @ w).at[:, :32].add(x @ a @ b[:, :32]),
}
GUESSED = {
    "gated_expert": lambda x, w, a, b: x @ w + jax.nn.sigmoid(x[:, :1]) * (x @ a @ b),
    "second_embedding": lambda x, w, a, b: look_up(x, w) + look_up(-x, a) @ b,
    "dropout_of_outputs": lambda x, w, a, b: x @ w + drop(x @ a @ b),
    "dropout_in_checkpoint": lambda x, w, a, b: x @ w + jax.checkpoint(update)(drop(x), a, b),
    "convolution": lambda x, w, a, b: convolve(x, w) + convolve(convolve(x, a), b),
    "embedding": lambda x, w, a, b: look_up(x, w) + look_up(x, a) @ b,
}
NO_ADAPTERS = {
    "bottleneck": lambda x, w, a, b: x @ w + jax.nn.silu(x @ a) @ b,
    "leaky": lambda x, w, a, b: x @ w + jax.nn.leaky_relu(x @ a) @ b,
    "normalized": lambda x, w, a, b: x @ w + jax.nn.standardize(x @ a) @ b,
    "gated": lambda x, w, a, b: x @ w + (x @ a * jnp.tanh(x @ b.T)) @ b,
    "after_the_layer": lambda x, w, a, b: (h := jnp.tanh(x @ w) @ w) + h @ a @ b,
    "factorized": lambda x, w, a, b: x @ a @ b @ w,
    "projected_embedding": lambda x, w, a, b: look_up(x, a) @ b + w[:4],
    "state_space": lambda x, w, a, b: (
        x @ w + lax.scan(lambda h, u: (h / 2 + u,) * 2, jnp.zeros(16), x @ a)[1] @ b
    ),
}


def after_a_merged_layer(form):
    def model(params, x):
        first, second = params
        x = jnp.tanh(x @ first["w"] + update(x, first["a"], first["b"]))
        return form(x, second["w"], second["a"], second["b"])

    return model


def trace(form, **options):
    network = gossamer.quantize(after_a_merged_layer(form), gossamer.q4_0(**options), lora=True)
    jax.eval_shape(lambda params: [network(params, X), network(params, X)], [LAYER, LAYER])


@pytest.mark.filterwarnings("ignore:.*of the weights stay in float")
@pytest.mark.parametrize("name", GUESSED)
def test_what_may_be_an_adapter_is_only_logged(name):
    with logs.logs(r"the adapter of 1/w \(1/a and 1/b\), so .* ignore this message"):
        trace(GUESSED[name])


@pytest.mark.filterwarnings("ignore:.*of the weights stay in float")
@pytest.mark.parametrize("name", UNMERGED)
def test_an_adapter_that_is_not_merged_is_named_once(name):
    with pytest.warns(UserWarning, match=r"the adapter of 1/w \(1/a and 1/b\), so") as caught:
        trace(UNMERGED[name])
    assert sum("Cannot merge" in str(x.message) for x in caught) == 1


@pytest.mark.filterwarnings("ignore:.*of the weights stay in float")
@pytest.mark.parametrize("name", NO_ADAPTERS)
def test_a_layer_that_resembles_an_adapter_gets_no_warning(name):
    with logs.logs_nothing():
        trace(NO_ADAPTERS[name])


def test_a_merged_adapter_is_not_named_for_a_parallel_layer():
    def model(params, x):
        return x @ params["w"] + update(x, params["a"], params["b"]) + x @ params["skip"]

    network = gossamer.quantize(model, gossamer.q4_0(), lora=True)
    jax.eval_shape(network, LAYER | {"skip": LAYER["w"]}, X)


def test_a_kept_layer_gets_no_warning():
    trace(UNMERGED["checkpoint"], keep="1/.*")


class Module(eqx.Module):
    params: list

    def __call__(self, x):
        return after_a_merged_layer(UNMERGED["checkpoint"])(self.params, x)


def test_a_module_names_its_adapter_too():
    module = Module(jax.tree.map(jnp.asarray, [LAYER, LAYER]))
    with pytest.warns(UserWarning, match="the adapter of params/1/w"):
        jax.eval_shape(lambda x: gossamer.quantize(module, gossamer.q4_0(), lora=True)(x), X)


def halve_gradients(function):
    custom = jax.custom_vjp(function)
    custom.defvjp(
        lambda *arrays: (function(*arrays), arrays),
        lambda arrays, cotangent: jax.vjp(function, *arrays)[1](cotangent / 2),
    )
    return custom


def layer(x, w, a, b):
    return jnp.tanh(x @ w + x @ a @ b)


matmul, identity = halve_gradients(lambda x, w: x @ w), halve_gradients(lambda x: x)
# Each layer, and the factors by which it scales the gradients of x, W, A and B.
CUSTOM = {
    "whole_layer": (halve_gradients(layer), (0.5, 0.5, 0.5, 0.5)),
    "each_matmul": (
        lambda x, w, a, b: jnp.tanh(matmul(x, w) + matmul(matmul(x, a), b)),
        (0.5, 0.5, 0.25, 0.5),
    ),
    "adapter": (
        lambda x, w, a, b: jnp.tanh(x @ w + halve_gradients(update)(x, a, b) / 2),
        (1, 1, 0.5, 0.5),
    ),
    "one_factor": (lambda x, w, a, b: layer(x, w, identity(a), b), (1, 1, 0.5, 1)),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", CUSTOM)
def test_a_custom_derivative_sees_the_merged_weight(name):
    form, factors = CUSTOM[name]
    network = gossamer.quantize(
        lambda params, x: form(x, params["w"], params["a"], params["b"]), gossamer.q4_0(), lora=True
    )
    differentiate = jax.value_and_grad(lambda params, x: network(params, x).sum(), (0, 1))
    total, (of_params, of_x) = jax.jit(differentiate)(LAYER, X)

    served = by_gguf(LAYER["w"] + LAYER["a"] @ LAYER["b"])
    y = np.tanh(X @ served)
    of_w = X.T @ (1 - y**2)
    expected = (1 - y**2) @ served.T, of_w, of_w @ LAYER["b"].T, LAYER["a"].T @ of_w
    # Sums of up to 256 float32 terms of order one.
    np.testing.assert_allclose(total, y.sum(), atol=1e-4)
    found = of_x, of_params["w"], of_params["a"], of_params["b"]
    for gradient, factor, plain in zip(found, factors, expected, strict=True):
        np.testing.assert_allclose(gradient, factor * plain, atol=1e-4)
