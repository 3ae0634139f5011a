"""A function with a custom derivative runs forward once, and gives the gradients of its body."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.jax_tools.jaxprs import walk
from gossamer.core.kernels.cpp import calls
from gossamer.speech.networks.lstm import LSTM

from ....arrays import draw

pytestmark = pytest.mark.slow

WEIGHT, INPUTS = draw(32, 32, seed=1) / 4, draw(4, 32)
ATOL = 2e-5  # of gradients near 1, which pass some sums of 32 to 128 float32 terms


def recur(weight, x):
    return jax.lax.scan(lambda x, _: (jnp.tanh(x @ weight), None), x, length=3)[0]


def with_vjp(function, forward=None):
    custom = jax.custom_vjp(function)
    custom.defvjp(
        lambda *operands: jax.vjp(forward or function, *operands),
        lambda pull_back, gradient: pull_back(gradient),
    )
    return custom


def with_jvp(function):
    custom = jax.custom_jvp(function)
    custom.defjvp(functools.partial(jax.jvp, function))
    return custom


def differentiate(function):
    return jax.value_and_grad(lambda *operands: jnp.sin(function(*operands)).sum(), (0, 1))


def compile_gradient(function, *operands):
    return jax.jit(differentiate(function)).lower(*operands).compile()


def count_loops(compiled):
    return compiled.as_text().count(" while(")


@pytest.mark.release
@pytest.mark.parametrize("activation_bits", [4, 32])
@pytest.mark.parametrize("wrap", [with_vjp, with_jvp])
def test_a_rule_costs_no_second_loop_and_sees_the_quantized_activations(wrap, activation_bits):
    custom, plain = (
        compile_gradient(gossamer.quantize(x, activation_bits=activation_bits), WEIGHT, INPUTS)
        for x in (wrap(recur), recur)
    )
    assert count_loops(custom) == count_loops(plain) == 2
    chex.assert_trees_all_close(custom(WEIGHT, INPUTS), plain(WEIGHT, INPUTS), atol=ATOL)


def test_a_forward_rule_that_hides_the_matmul_leaves_the_results_quantized():
    def hidden(weight, x):
        return (x[:, :, None] * weight[None]).sum(1)

    custom, plain = (
        compile_gradient(gossamer.quantize(x, activation_bits=2), WEIGHT, INPUTS)
        for x in (with_vjp(lambda weight, x: x @ weight, hidden), lambda weight, x: x @ weight)
    )
    chex.assert_trees_all_close(custom(WEIGHT, INPUTS), plain(WEIGHT, INPUTS), atol=ATOL)


def layer(weight, x):
    return jnp.tanh(x @ weight)


def scan_layers(layer, weights, x):
    return jax.lax.scan(lambda x, weight: (layer(weight, x), None), x, weights)[0]


def on_devices(network):
    mesh = jax.make_mesh((2,), ("data",), (jax.sharding.AxisType.Auto,))

    @jax.shard_map(mesh=mesh, in_specs=(jax.P(), jax.P("data")), out_specs=jax.P("data"))
    def run(weights, x):
        return network(jax.lax.pcast(weights, "data", to="varying"), x)

    return run


TRANSFORMS = {
    "jit": jax.jit,
    "checkpoint": jax.checkpoint,
    "vmap": lambda network: lambda w, x: jax.vmap(network, (None, 0))(w, x.reshape(2, 2, -1)),
    "shard_map": on_devices,
}


@pytest.mark.release
@pytest.mark.parametrize("wrap", [with_vjp, with_jvp])
@pytest.mark.parametrize("transform", TRANSFORMS)
def test_scanned_layers_with_a_rule_compose_with_transforms(transform, wrap):
    weights = draw(2, 32, 32, seed=1) / 6
    custom, plain = (
        jax.jit(differentiate(TRANSFORMS[transform](gossamer.quantize(network))))(weights, INPUTS)
        for network in (functools.partial(scan_layers, x) for x in (wrap(layer), layer))
    )
    chex.assert_trees_all_close(custom, plain, atol=ATOL)


@pytest.mark.release
@pytest.mark.parametrize("wrap", [with_vjp, with_jvp])
def test_the_gradient_of_a_rule_has_gradients_itself(wrap):
    def differentiate_twice(function):
        network = gossamer.quantize(function)
        of_inputs = jax.grad(lambda weight, x: network(weight, x).sum(), 1)
        return jax.jit(differentiate(of_inputs))(WEIGHT, INPUTS)

    actual = differentiate_twice(wrap(layer))
    chex.assert_trees_all_close(actual, differentiate_twice(layer), atol=ATOL)
    assert all(map(np.any, actual[1]))


def textbook_lstm(params, x):
    """A bidirectional layer on ``[batch, time, features]``, for automatic differentiation."""

    def step(state, z):
        hidden, cell = state
        i, f, g, o = jnp.split(z + hidden @ params["recurrent"], 4, axis=-1)
        cell = jax.nn.sigmoid(f) * cell + jax.nn.sigmoid(i) * jnp.tanh(g)
        hidden = jax.nn.sigmoid(o) * jnp.tanh(cell)
        return (hidden, cell), hidden

    z = jnp.einsum("bti,diz->tdbz", x, params["kernel"]) + params["bias"][None, :, None]
    zeros = jnp.zeros((2, len(x), 32))
    _, hidden = jax.lax.scan(step, (zeros, zeros), jnp.stack([z[:, 0], z[::-1, 1]], axis=1))
    return jnp.concatenate([hidden[:, 0], hidden[::-1, 1]], axis=-1).swapaxes(0, 1)


def our_lstm(params, x):
    return LSTM(32, bidirectional=True).apply({"params": params}, x, deterministic=False)[0]


LSTM_PARAMS = {
    "kernel": draw(2, 32, 128, seed=1) / 6,
    "recurrent": draw(2, 32, 128, seed=2) / 6,
    "bias": draw(2, 128, seed=3) / 4,
}


@pytest.mark.release
@pytest.mark.parametrize("activation_bits", [4, 8, 32])
def test_the_lstm_keeps_its_own_backward_pass(activation_bits):
    x = draw(2, 5, 32)
    ours, textbook = (
        compile_gradient(gossamer.quantize(f, activation_bits=activation_bits), LSTM_PARAMS, x)
        for f in (our_lstm, textbook_lstm)
    )
    chex.assert_trees_all_close(
        ours(LSTM_PARAMS, x), textbook(LSTM_PARAMS, x), atol=ATOL, rtol=1e-5
    )
    assert (calls.LSTM_BACKWARD in ours.as_text()) == calls.register()
    assert "scatter(" not in ours.as_text()  # the gradient of reading a weight by a gather


@pytest.mark.release
@pytest.mark.skipif(not calls.register(), reason="the native kernels are not built")
def test_an_lstm_with_dropconnect_runs_forward_once():
    def run(params, x):
        layer, rngs = LSTM(32, bidirectional=True, dropconnect=0.25), {"dropout": jax.random.key(0)}
        return layer.apply({"params": params}, x, deterministic=False, rngs=rngs)[0]

    network, x = gossamer.quantize(run), draw(2, 5, 32)
    compiled = compile_gradient(network, LSTM_PARAMS, x)
    assert calls.LSTM_BACKWARD in compiled.as_text()
    assert calls.LSTM_FORWARD not in compiled.as_text()  # which cannot round the hidden state
    rounded = gossamer.round_weights(network, LSTM_PARAMS)
    expected = jax.jit(differentiate(run))(rounded, x)[1][0]["recurrent"]
    actual = compiled(LSTM_PARAMS, x)[1][0]["recurrent"]
    np.testing.assert_array_equal(actual == 0, expected == 0)
    # Only the 8 bits of the activations differ.
    assert np.linalg.norm(actual - expected) < 0.02 * np.linalg.norm(expected)


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize("rows", [4, 128])  # `few_rows` takes the first
@pytest.mark.parametrize("activation_bits", [4, 8, 32])
def test_training_unpacks_no_weight(activation_bits, rows):
    network = gossamer.quantize(recur, activation_bits=activation_bits)
    export = jax.export.export(jax.jit(differentiate(network)), platforms=["cuda"])
    x = np.zeros((rows, 32), np.float32)
    text = export(WEIGHT, x).mlir_module()
    assert "stablehlo.shift_right_logical" not in text  # as each unpacking has
    assert not [
        inner
        for loop in walk(jax.make_jaxpr(network)(WEIGHT, x))
        if loop.primitive.name == "scan"
        for inner in walk(loop.params["jaxpr"])
        if inner.primitive.name == "shift_right_logical"
    ]
