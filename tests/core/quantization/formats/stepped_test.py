"""Codes with steps, in XLA and in the native kernels, against a definition in NumPy."""

import jax
import numpy as np
import pytest
from scipy.linalg import hadamard

from gossamer.core.quantization import deployed, low_bits, quantize
from gossamer.core.quantization._tracing.stored import dequantize_all
from gossamer.core.quantization.policy import quantize_rows

from ....arrays import draw


def round_rows(rows, bits):
    """Each row has a scale, and each 32 numbers a step whose lowest code takes their extreme."""
    half, groups = 2 ** (bits - 1), rows.reshape(*rows.shape[:-1], -1, 32)
    scale = np.abs(groups).max((-2, -1), keepdims=True) / (15 * half)
    extreme = np.take_along_axis(groups, np.abs(groups).argmax(-1)[..., None], -1)
    step = -np.sign(extreme) * np.clip(np.rint(np.abs(extreme) / scale / half), 1, 15) * scale
    return (np.clip(np.rint(groups / step), -half, half - 1) * step).reshape(rows.shape)


def convolve(params, x):
    return jax.lax.conv_general_dilated(
        x, params["kernel"], (1,), "SAME", dimension_numbers=("NWC", "WIO", "NWC")
    )


@pytest.mark.parametrize("bits", [2, 3, 4])
def test_the_quantizer_follows_the_definition(bits):
    rows = draw(5, 96) * np.exp(draw(1, 96, seed=1))
    found = jax.jit(quantize_rows(bits).apply)({}, rows.T).T
    np.testing.assert_allclose(found, round_rows(rows, bits), atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("bits", [2, 3, 4])
@pytest.mark.parametrize(
    ("function", "shape"),
    [(lambda params, x: x @ params["kernel"], (64, 40)), (convolve, (3, 64, 64))],
    ids=["product", "convolution"],
)
def test_the_kernels_follow_the_definition(function, shape, bits):
    params, x = {"kernel": draw(*shape)}, draw(2, 9, 64) * np.exp(draw(2, 9, 1, seed=1))
    stored = quantize(function, low_bits(bits, bits)).deploy(params, {}, x)["kernel"]
    found = jax.jit(deployed(function))({"kernel": stored}, x)

    turn = np.asarray(stored.smoothing)[:64, None] * hadamard(64)  # which is orthogonal
    kernel = np.asarray(dequantize_all(stored)).reshape(shape)
    columns = (turn.T @ params["kernel"]).reshape(-1, shape[-1]).T
    np.testing.assert_allclose(
        turn.T @ kernel, round_rows(columns, bits).T.reshape(shape), atol=1e-4
    )
    rounded = np.float32(round_rows(x @ turn, bits) @ turn.T)
    np.testing.assert_allclose(found, function({"kernel": kernel}, rounded), atol=1e-3)
