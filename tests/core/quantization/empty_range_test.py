"""A range that is taken from data never starts empty, and other ranges stay what they were."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.quantization import CHANNEL, calibrated, lsq, max_abs, pact, pact_plus

from ...arrays import draw

QUANTIZERS = {
    "pact": pact(4),
    "pact_plus": pact_plus(4),
    "symmetric pact_plus": pact_plus(4, symmetric=True),
    "lsq": lsq(4),
    "max": calibrated(4, method="max"),
    "mse": calibrated(4, method="mse"),
}
X, KERNEL = draw(128, 64), draw(64, 64, seed=1) / 8
ZEROS = np.zeros_like(KERNEL)


def quantize_inputs(function, quantizer):
    policy = gossamer.Policy(((".*", max_abs(8, CHANNEL)),), ((".*", quantizer),))
    return gossamer.quantize(function, policy)


def relative_error(found, expected):
    return np.linalg.norm(found - expected) / np.linalg.norm(expected)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", QUANTIZERS)
def test_activations_pass_a_site_that_was_calibrated_on_zeros(name):
    network = quantize_inputs(lambda params, x: x @ params["kernel"], QUANTIZERS[name])
    params, x = {"kernel": KERNEL}, np.tanh(X)
    clips = jax.jit(network.init)(params, np.zeros_like(X))
    assert relative_error(jax.jit(network.apply)(params, clips, x), x @ KERNEL) < 0.1


@pytest.mark.slow
def test_a_first_hidden_state_of_zeros_does_not_widen_a_small_range():
    def recur(params, inputs):
        step = lambda hidden, x: (x + 0 * (hidden @ params["kernel"]), None)  # noqa: E731
        return jax.lax.scan(step, jnp.zeros_like(inputs[0]), inputs)[0]

    inputs = X.reshape(4, 32, 64) / 1000
    clips = jax.jit(quantize_inputs(recur, QUANTIZERS["max"]).init)({"kernel": KERNEL}, inputs)
    np.testing.assert_allclose(jax.tree.leaves(clips), [np.abs(inputs[:-1]).max()], rtol=1e-6)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", QUANTIZERS)
def test_a_weight_that_starts_at_zero_learns_at_once(name):
    quantizer, optimizer = QUANTIZERS[name], optax.adam(1e-3)

    def loss(variables):
        return jnp.mean((X @ quantizer.apply(*variables) - X @ KERNEL / 4) ** 2)

    def step(carry, _):
        value, gradients = jax.value_and_grad(loss)(carry[0])
        updates, state = optimizer.update(gradients, carry[1])
        return (optax.apply_updates(carry[0], updates), state), value

    @jax.jit
    def train(weight):
        variables = quantizer.init(weight), weight
        return jax.lax.scan(step, (variables, optimizer.init(variables)), length=50)[1]

    losses = train(ZEROS)
    assert losses[-1] < losses[0] / 3


@pytest.mark.slow
@pytest.mark.parametrize("name", ["pact", "pact_plus"])
def test_very_sparse_values_get_their_own_range(name):
    quantizer, x = QUANTIZERS[name], ZEROS.copy()
    x[0, 0] = 300.0
    found = jax.jit(lambda x: quantizer.apply(quantizer.init(x), x))(x)
    np.testing.assert_allclose(found, x, rtol=1e-6)


def test_a_range_on_one_side_of_zero_stays_there():
    assert jax.jit(pact_plus(4).init_activations)(np.abs(X))["clip_low"] == 0
