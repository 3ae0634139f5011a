"""What a weight's values say survives the rotation in `quantize`."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.quantization import CHANNEL, max_abs

from ....arrays import draw

pytestmark = pytest.mark.slow

X, DENSE, WIDE = draw(8, 32, seed=9), draw(32, 32), draw(32, 96)
BANK = np.maximum(0, 1 - np.abs(np.arange(32)[:, None] - np.arange(32)) / 3).astype(np.float32)
# The typical size of each input feature; a trained layer's weights are in inverse proportion.
UNITS = {
    "one large": np.where(np.arange(32) == 5, 1000, 1),
    "one small": np.where(np.arange(32) == 5, 0.001, 1),
    "all different": np.geomspace(0.01, 100, 32),
}


def dense(params, x):
    return x @ params["kernel"]


def listen(params, x):
    energies = x**2 @ jax.lax.stop_gradient(params["bank"])
    return energies, energies @ jax.lax.stop_gradient(params["kernel"])


def test_a_frozen_filter_bank_stays_exact():
    params, network = {"bank": BANK, "kernel": DENSE}, gossamer.quantize(listen)
    network.init(params, X)
    np.testing.assert_allclose(jax.jit(network)(params, X)[0], X**2 @ BANK, rtol=1e-6)
    assert gossamer.pack_model(network, params).report.bits == {"bank": 32, "kernel": 4}

    earlier = gossamer.quantize(listen, release="0.6.0")
    earlier.init(params, X)
    assert gossamer.pack_model(earlier, params).report.bits == {"bank": 4, "kernel": 4}


def find_error(found, expected):
    return np.linalg.norm(found - expected) / np.linalg.norm(expected)


@pytest.mark.release
@pytest.mark.parametrize("name", UNITS)
def test_inputs_in_different_units_have_the_usual_error_and_exact_gradients(name, tmp_path):
    units = np.float32(UNITS[name])
    x, params = X * units, {"kernel": WIDE / units[:, None]}
    network = gossamer.quantize(dense)
    outputs = jax.jit(network)(params, x)
    assert find_error(outputs, X @ WIDE) < 0.12  # Four bits leave about a tenth.
    gradient = jax.jit(jax.grad(lambda params: network(params, x).sum()))(params)["kernel"]
    np.testing.assert_allclose(gradient[:, 0] / units, X.sum(0), atol=1e-5)  # sums of 8 terms

    gossamer.pack_model(network, params).save(path := tmp_path / "packed")
    np.testing.assert_allclose(gossamer.load_pretrained(path, dense)(x), outputs, atol=1e-4)


@pytest.mark.parametrize("outputs", [1, 7])
@pytest.mark.parametrize("size", [1, 1000], ids=["even", "one large"])
def test_a_narrow_layer_has_the_usual_error(outputs, size):
    units = np.float32(np.where(np.arange(1024) == 5, size, 1))
    x, kernel = draw(256, 1024), draw(1024, outputs, seed=1)
    found = jax.jit(gossamer.quantize(dense))({"kernel": kernel / units[:, None]}, x * units)
    assert find_error(found, x @ kernel) < 0.12


IS_USED = np.arange(32) != 5
WITH_UNUSED = {"kernel": WIDE * IS_USED[:, None]}


@pytest.mark.parametrize("size", [1, 1e6])
def test_an_unused_input_changes_nothing_and_can_be_learned(size):
    x, network = X * np.float32(np.where(IS_USED, 1, size)), gossamer.quantize(dense)
    outputs = jax.jit(network)(WITH_UNUSED, x)
    assert find_error(outputs, X @ WITH_UNUSED["kernel"]) < 0.12
    np.testing.assert_allclose(gossamer.pack_model(network, WITH_UNUSED)(x), outputs, atol=1e-4)
    gradients = jax.jit(jax.grad(lambda params: network(params, x).sum()))(WITH_UNUSED)
    np.testing.assert_allclose(gradients["kernel"][5], x[:, 5].sum(), rtol=1e-5)  # sums of 8 terms


def test_an_unused_input_has_its_gradient_behind_dropconnect():
    def loss(params):
        return (X @ jnp.where(np.ones(WIDE.shape, bool), params["kernel"] / 0.5, 0)).sum()

    gradients = jax.jit(jax.grad(gossamer.quantize(loss)))(WITH_UNUSED)
    np.testing.assert_allclose(gradients["kernel"][5], 2 * X[:, 5].sum(), rtol=1e-5)


@pytest.mark.release
def test_fine_tuning_a_packed_weight_survives_its_unused_input():
    network = gossamer.quantize(dense)
    network.init(WITH_UNUSED, X)
    small = gossamer.pack_model(network, WITH_UNUSED)
    apply, params = jax.jit(small.apply), gossamer.trainable(small.params)
    np.testing.assert_allclose(apply(params, X), small(X), atol=1e-4)
    nudged = jax.tree.map(lambda x: x + 1e-3, params)
    assert find_error(apply(nudged, X), small(X)) < 0.01


@pytest.mark.release
@pytest.mark.parametrize("channels", [32, 20], ids=["by pixels", "by patches"])
def test_channels_in_different_units_have_the_usual_error(channels):
    units, layer = np.float32(UNITS["one large"][:channels]), nn.Conv(32, (3,), use_bias=False)
    x = draw(2, 8, channels) * units
    variables = {"params": {"kernel": draw(3, channels, 32, seed=1) / units[:, None]}}
    outputs = jax.jit(gossamer.quantize(layer).apply)(variables, x)
    assert find_error(outputs, layer.apply(variables, x)) < 0.12


def test_the_default_has_activations_of_eight_bits():
    default, eight, four = (
        jax.jit(gossamer.quantize(dense, **options))({"kernel": WIDE}, X)
        for options in ({}, {"activation_bits": 8}, {"activation_bits": 4})
    )
    np.testing.assert_array_equal(default, eight)
    assert find_error(default, X @ WIDE) < 0.8 * find_error(four, X @ WIDE)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("value", [np.nan, np.inf])
@pytest.mark.parametrize(
    "policy",
    [
        gossamer.low_bits(4, 4),
        gossamer.low_bits(8, 8),
        gossamer.q4_0(),
        gossamer.Policy(((".*", max_abs(4, CHANNEL)),), ((".*", max_abs(8)),)),
    ],
    ids=["W4A4", "W8A8", "q4_0", "max_abs"],
)
def test_a_weight_that_is_not_finite_shows_in_its_output(policy, value):
    kernel, x = draw(64, 64).copy(), draw(8, 64)
    kernel[3, 5] = value
    found = jax.jit(gossamer.quantize(dense, policy))({"kernel": kernel}, x)
    np.testing.assert_array_equal(np.isfinite(found), np.isfinite(x @ kernel))


def test_complex_inputs_keep_their_imaginary_part():
    spectra, params = np.fft.fft(X).astype(np.complex64), {"kernel": DENSE}
    network = jax.jit(gossamer.quantize(dense, weight_bits=8))
    found, expected = network(params, spectra), spectra @ DENSE
    # Each factor has an error of a step of 1/127 of its largest value, divided by the root of 12.
    assert 0 < np.linalg.norm(found - expected) < 0.02 * np.linalg.norm(expected)


def test_complex_weights_are_told_of():
    params = {"kernel": DENSE, "modes": jnp.asarray(DENSE + 1j * DENSE.T)}

    def function(params, x):
        return dense(params, x) @ params["modes"]

    with pytest.warns(UserWarning, match=r"50% of the weights stay in float: modes \(complex\)"):
        gossamer.quantize(function).init(params, X)
    with pytest.raises(ValueError, match="but modes is complex"):
        gossamer.quantize(function, gossamer.Policy(((".*", max_abs(8)),))).init(params, X)


@pytest.mark.parametrize(
    "backbone",
    [
        lambda x: x @ WIDE,
        jax.jit(lambda x: x @ jnp.asarray(WIDE.T).T),
        lambda x: jax.lax.scan(lambda x, w: (x @ w, None), x, WIDE.reshape(3, 32, 32))[0],
    ],
    ids=["plain", "jitted", "scanned"],
)
def test_weights_of_a_closure_are_told_of(backbone):
    network = gossamer.quantize(lambda params, x: dense(params, backbone(x)[:, :32]))
    with pytest.warns(UserWarning, match="75% of the weights stay in float, since the function"):
        network.init({"kernel": DENSE}, X)


def test_data_and_masks_of_a_closure_are_no_weights():
    batch, mask = draw(96, 32, seed=2), np.tril(np.ones((96, 96), np.float32))
    gossamer.quantize(lambda params: mask @ dense(params, batch) + batch).init({"kernel": DENSE})


def test_a_head_that_no_call_used_is_told_of():
    params, network = {"kernel": DENSE, "head": DENSE}, gossamer.quantize(dense)
    network.init(params, X)
    with pytest.warns(UserWarning, match="has used head, so the file has floats"):
        gossamer.pack_model(network, params)
