"""The native kernel of an ONNX graph's LSTM against its scan."""

import jax
import numpy as np
import pytest

import gossamer
from gossamer.core.kernels.cpp import calls
from gossamer.core.quantization import deployed

from ... import onnx_models


@pytest.mark.slow
def test_long_calls_take_the_kernel_and_give_the_same(tmp_path):
    if not calls.register():
        pytest.skip("the native kernels are missing")
    apply, params = gossamer.from_onnx(onnx_models.write_detector(tmp_path / "model.onnx"))

    def wide(params, x, state):
        return apply(params, x, state, 16000)

    x, state, _ = onnx_models.draw_call(200).values()
    native = jax.jit(deployed(wide))
    assert calls.LSTM_FORWARD in native.lower(params, x, state).as_text()
    assert calls.LSTM_FORWARD not in native.lower(params, x[:1], state).as_text()
    # The two approximate the hyperbolic tangent differently, to about 1e-7 a frame.
    np.testing.assert_allclose(native(params, x, state), jax.jit(wide)(params, x, state), atol=1e-5)

    def gradient(function):
        return jax.jit(jax.grad(lambda x: function(params, x, state).sum()))(x)

    np.testing.assert_allclose(gradient(deployed(wide)), gradient(wide), atol=1e-5)
