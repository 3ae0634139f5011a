"""The gradient of a gradient penalty is the same through scanned and through looped layers."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.quantization import (
    CHANNEL,
    fixed,
    lsq,
    matmul,
    max_abs,
    pact,
    pact_plus,
    sawb,
    sawb_plus,
)
from gossamer.speech.networks.lstm import LSTM

from ... import reference_layers
from ...arrays import draw

pytestmark = pytest.mark.slow

WEIGHTS, X = draw(2, 64, 64) / 8, draw(8, 64, seed=1)
stop = jax.lax.stop_gradient


def dense(weight, x):
    return jnp.tanh(x @ weight)


def looped(weights, x, layer=dense):
    for index in range(len(weights)):
        x = layer(weights[index], x)
    return x


def scanned(weights, x, layer=dense):
    return jax.lax.scan(lambda x, weight: (layer(weight, x), None), x, weights)[0]


def penalize(apply):
    """Returns the squared gradient by the inputs, as a function of variables and inputs."""

    def penalty(variables, x):
        return jnp.sum(jax.grad(lambda x: jnp.sin(apply(variables, x)).sum())(x) ** 2)

    return penalty


def differentiate_twice(apply, variables, x=X):
    return jax.jit(jax.grad(penalize(apply), (0, 1)))(variables, x)


def assert_close(found, expected):
    largest = max(np.abs(x).max() for x in jax.tree.leaves(expected))
    assert largest > 0
    for a, b in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(a, b, atol=1e-4 * largest)  # long sums, in another order


def policy_of(weights, inputs):
    return gossamer.Policy(((".*", weights),), ((".*", inputs),))


POLICIES = {
    "default": None,
    "only weights": gossamer.low_bits(activation_bits=32),
    "4-bit activations": gossamer.low_bits(4, 4),
    "q4_0": gossamer.q4_0(),
    "nvfp4": gossamer.nvfp4(),
    "sawb and fixed": policy_of(sawb(4, CHANNEL), fixed(4)),
    "sawb+ and max_abs": policy_of(sawb_plus(4, CHANNEL), max_abs(8, CHANNEL)),
}


@pytest.mark.release
@pytest.mark.parametrize("name", POLICIES)
def test_a_scan_equals_a_loop(name):
    found, expected = (
        differentiate_twice(gossamer.quantize(function, POLICIES[name]), WEIGHTS)
        for function in (scanned, looped)
    )
    assert_close(found, expected)


def with_custom_jvp(weight, x):
    function = jax.custom_jvp(dense)
    function.defjvp(lambda primals, tangents: jax.jvp(dense, primals, tangents))
    return function(weight, x)


def with_custom_vjp(weight, x):
    function = jax.custom_vjp(dense)
    function.defvjp(lambda *xs: jax.vjp(dense, *xs), lambda pull_back, dy: pull_back(dy))
    return function(weight, x)


def convolution(weight, x):
    images, kernel = x.reshape(2, 4, 64), weight[None]
    y = jax.lax.conv_general_dilated(
        images, kernel, (1,), "SAME", None, None, ("NWC", "WIO", "NWC")
    )
    return jnp.tanh(y).reshape(x.shape)


LAYERS = {
    "checkpoint": jax.checkpoint(dense),
    "custom_jvp": with_custom_jvp,
    "custom_vjp": with_custom_vjp,
    "convolution": convolution,
    "inner scan": lambda weight, x: jax.lax.fori_loop(0, 2, lambda _, x: dense(weight, x), x),
    "lookup": lambda weight, x: dense(weight, x * weight[np.arange(8)]),
}


@pytest.mark.release
@pytest.mark.parametrize("name", LAYERS)
def test_other_layers_are_as_in_a_loop(name):
    def unrolled(weight, x):
        return dense(weight, dense(weight, x))

    plain = {"inner scan": unrolled, "convolution": convolution, "lookup": LAYERS["lookup"]}
    in_scan = gossamer.quantize(lambda weights, x: scanned(weights, x, LAYERS[name]))
    in_loop = gossamer.quantize(lambda weights, x: looped(weights, x, plain.get(name, dense)))
    assert_close(differentiate_twice(in_scan, WEIGHTS), differentiate_twice(in_loop, WEIGHTS))


@pytest.mark.release
@pytest.mark.parametrize("layer", [dense, convolution, with_custom_jvp, with_custom_vjp])
@pytest.mark.parametrize("name", ["default", "sawb and fixed"])
def test_a_product_that_only_the_second_derivative_reaches(name, layer):
    def gated(weight, x):
        return jnp.tanh(x * layer(weight, X[::-1]))

    def differentiate(repeat):
        model = gossamer.quantize(lambda weights, x: repeat(weights, x, gated), POLICIES[name])
        return differentiate_twice(model, WEIGHTS)

    assert_close(differentiate(scanned), differentiate(looped))


@pytest.mark.release
def test_a_packed_model_has_the_second_derivative_of_a_loop():
    def differentiate(function):
        model = gossamer.quantize(function)
        small = gossamer.pack_model(model, WEIGHTS, model.init(WEIGHTS, X))
        return jax.jit(jax.grad(penalize(small.apply), 1))(small.params, X)

    assert_close(differentiate(scanned), differentiate(looped))


@pytest.mark.release
def test_straight_through_takes_the_step_of_a_loop():
    def step(function):
        tx = gossamer.straight_through(optax.sgd(0.01), function, X)
        gradients = jax.jit(jax.grad(penalize(function)))(WEIGHTS, X)
        return jax.jit(tx.update)(gradients, tx.init(WEIGHTS), WEIGHTS)[1].float_params - WEIGHTS

    assert_close(step(scanned), step(looped))


@pytest.mark.release
@pytest.mark.parametrize(
    "quantizer", [fixed(4), pact(4), pact_plus(4), pact_plus(4, symmetric=True)], ids=repr
)
def test_the_papers_quantizers_equal_estimators_by_stop_gradient(quantizer):
    of_weights = sawb_plus(4)

    def ours(variables, x):
        def layer(weight, x):
            return jnp.tanh(matmul(quantizer.codes(variables[1], x), of_weights.codes({}, weight)))

        return scanned(variables[0], x, layer)

    def reference(variables, x):
        def layer(weight, x):
            weight = weight + stop(of_weights.apply({}, weight) - weight)
            return dense(weight, reference_layers.fake_quantize(quantizer, variables[1], x))

        return looped(variables[0], x, layer)

    variables = WEIGHTS, quantizer.init(X / 3)
    assert_close(differentiate_twice(ours, variables), differentiate_twice(reference, variables))


def test_a_learned_step_size_keeps_its_gradient_factor():
    factor = (X.size * 7) ** -0.5

    def reference(step_size, x):
        step_size = factor * step_size + stop((1 - factor) * step_size)
        return step_size * reference_layers.round_through(jnp.clip(x / step_size, -8, 7))

    def ours(step_size, x):
        return lsq(4).apply({"step_size": step_size}, x)

    step_sizes = np.float32([0.21, 0.17])
    found = differentiate_twice(lambda sizes, x: scanned(sizes, x, ours), step_sizes)
    expected = differentiate_twice(lambda sizes, x: looped(sizes, x, reference), step_sizes)
    assert_close(found, expected)


class Block(nn.Module):
    @nn.compact
    def __call__(self, x, _):
        return jnp.tanh(nn.Dense(64, use_bias=False)(x)), None


@pytest.mark.release
def test_linens_scan_equals_a_loop():
    stack = nn.scan(Block, variable_axes={"params": 0}, split_rngs={"params": True}, length=2)
    model, variables = gossamer.quantize(stack()), {"params": {"Dense_0": {"kernel": WEIGHTS}}}
    found = differentiate_twice(lambda variables, x: model.apply(variables, x, None)[0], variables)
    assert_close(found, differentiate_twice(gossamer.quantize(looped), WEIGHTS))


@pytest.mark.release
def test_linens_rnn_equals_a_loop():
    cell, frames = nn.SimpleCell(64), X.reshape(2, 4, 64)

    def in_loop(variables, frames):
        hidden, outputs = jnp.zeros((2, 64)), []
        for time in range(4):
            hidden, _ = cell.apply({"params": variables["params"]["cell"]}, hidden, frames[:, time])
            outputs.append(hidden)
        return jnp.stack(outputs, axis=1)

    variables = jax.jit(nn.RNN(cell).init)(jax.random.key(0), frames)
    found = differentiate_twice(gossamer.quantize(nn.RNN(cell)).apply, variables, frames)
    assert_close(found, differentiate_twice(gossamer.quantize(in_loop), variables, frames))


def make_mesh(kind):
    return jax.make_mesh((2,), ("data",), (kind,), devices=jax.devices()[:2])


def under_vmap(penalty):
    def total(weights):
        return jax.vmap(penalty, (None, 0))(weights, X.reshape(2, 4, 64)).sum()

    return jax.jit(jax.grad(total))(WEIGHTS)


def under_pmap(penalty):
    gradients = jax.pmap(jax.grad(penalty), in_axes=(None, 0))(WEIGHTS, X.reshape(2, 4, 64))
    return np.sum(np.asarray(gradients), axis=0)


def under_shard_map(penalty):
    mesh, specs = make_mesh(jax.sharding.AxisType.Auto), (jax.P(), jax.P("data"))
    mapped = jax.shard_map(jax.grad(penalty), mesh=mesh, in_specs=specs, out_specs=jax.P())
    return jax.jit(mapped)(WEIGHTS, X)


def on_explicit_axes(penalty):
    with jax.set_mesh(make_mesh(jax.sharding.AxisType.Explicit)):
        return jax.jit(jax.grad(penalty))(WEIGHTS, jax.device_put(X, jax.P("data")))


@pytest.mark.release
@pytest.mark.parametrize("name", ["default", "sawb and fixed"])
@pytest.mark.parametrize("run", [under_vmap, under_pmap, under_shard_map, on_explicit_axes])
def test_a_mapped_scan_equals_a_loop(run, name):
    expected, _ = differentiate_twice(gossamer.quantize(looped, POLICIES[name]), WEIGHTS)
    assert_close(run(penalize(gossamer.quantize(scanned, POLICIES[name]))), expected)


@pytest.mark.release
@pytest.mark.parametrize("quantizer", [fixed(4), pact_plus(4, symmetric=True)], ids=repr)
def test_our_lstm_equals_a_reference_or_refuses(quantizer):
    layer = LSTM(8, policy=gossamer.Policy(activations=(("hidden", quantizer),)))
    frames, paddings, of_weights = X.reshape(2, 4, 64), np.zeros((2, 4)), sawb_plus(4)

    def ours(variables, frames, deterministic=True):
        params, clips = variables
        params = params | {"recurrent": of_weights.codes({}, params["recurrent"])}
        variables = {"params": params, "clips": {"hidden": clips}}
        return layer.apply(variables, frames, paddings, deterministic=deterministic)[0]

    def reference(variables, frames):
        params, clips = variables
        error = of_weights.apply({}, params["recurrent"]) - params["recurrent"]
        params = params | {"recurrent": params["recurrent"] + stop(error)}
        rounded = functools.partial(reference_layers.fake_quantize, quantizer, clips)
        return reference_layers.lstm(params, frames, paddings, rounded)[0]

    params = {"kernel": draw(1, 64, 32) / 4, "recurrent": draw(1, 8, 32), "bias": draw(1, 32)}
    variables = params, quantizer.init(X / 8)
    expected = differentiate_twice(reference, variables, frames)
    assert_close(differentiate_twice(ours, variables, frames), expected)
    with pytest.raises(NotImplementedError, match=r"no second derivative.*deterministic=True"):
        differentiate_twice(lambda *xs: ours(*xs, deterministic=False), variables, frames)


@pytest.mark.release
def test_scanned_bidirectional_lstms_equal_a_loop():
    lstm, frames = LSTM(4, bidirectional=True), draw(2, 3, 8)
    paddings = np.float32([[0, 0, 0], [0, 0, 1]])
    shapes = {"kernel": (2, 2, 8, 16), "recurrent": (2, 2, 4, 16), "bias": (2, 2, 16)}
    stack = {name: draw(*shape) / 2 for name, shape in shapes.items()}

    def layer(params, x):
        params = params | {"recurrent": sawb_plus(4).codes({}, params["recurrent"])}
        return lstm.apply({"params": params}, x, paddings)[0]

    def in_loop(stack, x):
        for index in range(2):
            x = layer({name: array[index] for name, array in stack.items()}, x)
        return x

    found = differentiate_twice(lambda stack, x: scanned(stack, x, layer), stack, frames)
    assert_close(found, differentiate_twice(in_loop, stack, frames))
