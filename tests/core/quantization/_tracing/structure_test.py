"""What a weight's values say survives `quantize`, or a warning names the weight."""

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
IN_GRAMS = DENSE / np.where(np.arange(32) == 5, 1000, 1).astype(np.float32)[:, None]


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
    with pytest.warns(UserWarning, match="zeros of bank"):
        earlier.init(params, X)
    assert gossamer.pack_model(earlier, params).report.bits == {"bank": 4, "kernel": 4}


@pytest.mark.parametrize(
    ("kernel", "message"),
    [(np.tril(DENSE), "zeros of kernel"), (IN_GRAMS, "inputs of kernel have weights 30 times")],
    ids=["triangular", "uneven"],
)
def test_a_spoiled_weight_is_named_once_its_values_are_seen(kernel, message):
    params, network = {"kernel": kernel}, gossamer.quantize(dense)
    with pytest.warns(UserWarning, match=message):
        network.init(params, X)
    gossamer.pack_model(network, params)  # not again

    module = gossamer.quantize(nn.Dense(32, use_bias=False))
    jax.eval_shape(module.apply, {"params": params}, X)
    with pytest.warns(UserWarning, match=message.replace("kernel", "params/kernel")):
        gossamer.pack_model(module, {"params": params})


def test_usual_first_values_and_policies_without_rotation_are_not_told_of():
    padded = np.where(np.arange(32) < 16, DENSE, 0)  # half of its outputs are zero
    for kernel in 0 * DENSE, np.eye(32, dtype=np.float32), padded:
        gossamer.quantize(dense).init({"kernel": kernel}, X)
    gossamer.quantize(dense, gossamer.q4_0()).init({"kernel": np.tril(DENSE)}, X)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("value", [np.nan, np.inf])
@pytest.mark.parametrize(
    "policy",
    [
        gossamer.low_bits(),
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
