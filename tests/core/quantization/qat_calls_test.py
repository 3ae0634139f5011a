"""A quantized function is called as the float one is, and its first call decides the rounding."""

import pickle

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.quantization import CHANNEL, max_abs, pact_plus

from ...arrays import draw_on_device as draw

X = draw(8, 32, seed=9)


def dense(params, x):
    return x @ params["kernel"]


def autoencoder(params, x, only_encode=False):
    code = jnp.tanh(x @ params["tied"])
    return code if only_encode else code @ params["tied"].T @ params["head"]


def draw_autoencoder():
    return {"tied": draw(32, 32) / 6, "head": draw(32, 160, seed=1) / 6}


@pytest.mark.slow
def test_a_network_is_called_as_its_function_is():
    params, network = draw_autoencoder(), gossamer.quantize(autoencoder)
    found = jax.jit(network, static_argnames="only_encode")(params, X, True)
    expected = jax.jit(lambda: network.apply(params, {}, X, only_encode=True))()
    np.testing.assert_allclose(found, expected, atol=1e-6)
    assert not np.allclose(found, autoencoder(params, X, True), atol=1e-2)


def test_a_network_can_be_pickled_but_not_quantized_again():
    network = pickle.loads(pickle.dumps(gossamer.quantize(np.dot)))
    assert repr(network).startswith(f"quantize({np.dot!r}")
    with pytest.raises(TypeError, match="quantized already"):
        gossamer.quantize(network)


@pytest.mark.slow
def test_a_plain_call_asks_for_the_clips_of_its_policy():
    policy = gossamer.Policy(((".*", max_abs(4, CHANNEL)),), ((".*", pact_plus(4)),))
    with pytest.raises(ValueError, match=r"learns clipping thresholds for kernel.*network\.apply"):
        gossamer.quantize(dense, policy)({"kernel": draw(32, 32)}, X)


@pytest.mark.slow
def test_outside_of_jit_a_function_may_branch_on_values():
    def choose(params, x):
        y = dense(params, x)
        return y if y.sum() > -1e9 else -y

    params, network = {"kernel": draw(32, 32)}, gossamer.quantize(choose)
    found = network(params, X)
    packed = gossamer.pack_model(network, params).params
    np.testing.assert_allclose(found, jax.jit(gossamer.deployed(dense))(packed, X), atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("encodes_first", [False, True])
def test_the_first_call_decides(encodes_first):
    params, network = draw_autoencoder(), gossamer.quantize(autoencoder, activation_bits=8)
    for only_encode in encodes_first, not encodes_first, True:
        jax.eval_shape(lambda flag=only_encode: network(params, X, flag))
    small = gossamer.pack_model(network, params)
    assert small.report.bits == {"tied": 4 if encodes_first else 32, "head": 4}
    packed = jax.jit(small.apply)(small.params, X)
    np.testing.assert_allclose(packed, jax.jit(network)(params, X), atol=1e-5)


@pytest.mark.slow
def test_replicas_are_not_packed():
    params, network = {"kernel": draw(32, 32)}, gossamer.quantize(dense)
    network.init(params, X)
    with pytest.raises(ValueError, match=r"kernel has the shape .* Pack one replica"):
        gossamer.pack_model(network, gossamer.replicate(params, 2))


@pytest.mark.release
def test_a_weight_behind_a_custom_derivative_meets_rounded_inputs():
    reverse_gradient = jax.custom_gradient(lambda w: (w, lambda g: -g))

    def differentiate(change):
        def layers(params, x):
            return jax.lax.scan(lambda x, w: (x @ w.T, None), x, change(params["layers"]))[0].sum()

        network = gossamer.quantize(layers)
        return jax.jit(jax.value_and_grad(network, (0, 1)))({"layers": draw(2, 32, 32) / 6}, X)

    value, (of_weights, of_inputs) = differentiate(lambda w: w)
    expected = value, ({"layers": -of_weights["layers"]}, of_inputs)
    # Sums of 256 terms near 1.
    chex.assert_trees_all_close(differentiate(reverse_gradient), expected, atol=1e-4)


@pytest.mark.slow
def test_packed_weights_are_not_rounded_again_untold():
    network = gossamer.quantize(dense)
    packed = jax.eval_shape(network.deploy, {"kernel": draw(32, 32)}, {}, X)
    for function in network, gossamer.deployed(network):
        jax.eval_shape(function, packed, X)
    with pytest.warns(UserWarning, match="kernel is quantized already"):
        jax.eval_shape(gossamer.deployed(lambda params, x: network(params, x)), packed, X)
