"""GPTQ against its definition, one least-squares problem for each row."""

import jax
import numpy as np
import pytest

from gossamer.core.quantization import gptq
from gossamer.core.quantization.granularity import CHANNEL
from gossamer.core.quantization.learned_clipping import pact_plus
from gossamer.core.quantization.quantizers import max_abs
from gossamer.core.quantization.tensor import dequantize

QUANTIZER = max_abs(4, CHANNEL)


@pytest.fixture
def layer():
    """A matrix, and inputs that are correlated."""
    random = np.random.default_rng(0)
    inputs = random.normal(size=(500, 6)) @ random.normal(size=(6, 24))
    inputs += 0.2 * random.normal(size=inputs.shape)
    return random.normal(size=(24, 5)).astype(np.float32), inputs.astype(np.float32)


def test_the_rows_that_are_left_are_fitted_anew_after_each_one(layer):
    weight, inputs = layer
    energies = np.sum(inputs**2, axis=0)
    damped = np.vstack([inputs, np.sqrt(gptq.DAMPING * energies.mean()) * np.eye(24)])
    scale, codes, order = np.abs(weight).max(0) / 7, np.zeros((24, 5)), np.argsort(-energies)
    for number, row in enumerate(order):
        left = np.linalg.lstsq(damped[:, order[number:]], damped @ (weight - scale * codes))[0]
        codes[row] = np.clip(np.round(left[0] / scale), -7, 7)
    np.testing.assert_array_equal(gptq.round_matrix(QUANTIZER, weight, inputs).codes, codes)


@pytest.mark.release
def test_outputs_are_closer_than_those_of_the_nearest_codes(layer):
    weight, inputs = layer
    found = dequantize(gptq.round_matrix(QUANTIZER, weight, inputs))
    nearest = QUANTIZER.apply({}, weight)
    assert np.var(inputs @ (found - weight)) < 0.5 * np.var(inputs @ (nearest - weight))


@pytest.mark.slow
@pytest.mark.parametrize("inputs", [np.eye(24), np.zeros((24, 24))])
def test_inputs_without_correlation_give_the_nearest_codes(layer, inputs):
    found = gptq.round_matrix(QUANTIZER, layer[0], inputs.astype(np.float32))
    np.testing.assert_array_equal(found.codes, QUANTIZER.codes({}, layer[0]).codes)


@pytest.mark.slow
def test_a_layer_undoes_what_happened_to_its_inputs(layer):
    weight, inputs = layer
    outputs, changed = inputs @ weight + 3, 0.7 * inputs + 1
    codes, bias = gptq.round_layer(max_abs(8, CHANNEL), weight, changed, outputs)
    found = changed @ dequantize(codes) + bias[None]
    assert np.mean((found - outputs) ** 2) < 1e-3 * np.var(outputs)


def test_asymmetric_codes_are_refused(layer):
    with pytest.raises(ValueError, match="must be symmetric"):
        gptq.round_matrix(pact_plus(4), *layer)


@pytest.mark.slow
def test_a_sample_that_is_not_finite_is_refused():
    inputs = np.ones((20, 4), np.float32)
    inputs[5, 2] = np.nan
    arguments = QUANTIZER, np.eye(4, dtype=np.float32), inputs
    with pytest.raises(ValueError, match="`inputs` must be finite"):
        gptq.round_matrix(*arguments)
    assert np.isnan(jax.jit(gptq.round_matrix, static_argnums=0)(*arguments).scale).all()


@pytest.mark.slow
def test_float16_inputs_give_the_codes_of_float32():
    generator = np.random.default_rng(0)
    weight = np.float32(generator.normal(size=(8, 4)))
    inputs = np.float16(100 * generator.normal(size=(64, 8)))  # Their squares sum to 640,000.
    found, expected = (
        dequantize(gptq.round_matrix(max_abs(4, CHANNEL), weight, x))
        for x in (inputs, np.float32(inputs))
    )
    np.testing.assert_array_equal(found, expected)
