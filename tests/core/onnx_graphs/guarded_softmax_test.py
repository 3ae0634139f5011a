"""Attention that replaces NaN by zeros keeps that guard, in XLA and in the native kernel."""

import jax
import numpy as np
import onnxruntime
import pytest
from onnx import TensorProto

import gossamer
from gossamer.core.jax_tools.guarded_softmax import is_guarded_softmax, softmax_or_zeros
from gossamer.core.kernels.cpp import calls

from ...arrays import draw
from ...onnx_models import Builder

pytestmark = pytest.mark.slow
LOWEST = float(np.finfo(np.float32).min)
MASKINGS = {
    "filled": lambda b, s: b.Where("mask", s, -np.inf),
    "mask first": lambda b, s: b.Add(b.Where("mask", 0.0, -np.inf), s),
    "scores first": lambda b, s: b.Add(s, b.Where("mask", 0.0, -np.inf)),
    "filled, then biased": lambda b, s: b.Add(b.Where("mask", s, -np.inf), b.weight("bias", 5)),
    "two masks that overflow": lambda b, s: b.Add(
        b.Where("mask", s, LOWEST), b.Where("mask", 0.0, LOWEST)
    ),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("masking", MASKINGS)
def test_rows_without_weights_give_what_onnx_runtime_gives(masking, tmp_path):
    b = Builder()
    scores = b.MatMul("query", b.Transpose("key", perm=(0, 2, 1)))
    weights = b.Softmax(MASKINGS[masking](b, scores), axis=-1)
    b.MatMul(b.Where(b.IsNaN(weights), 0.0, weights), "value", name="y")
    inputs = dict(zip(("query", "key", "value"), np.array(draw(3, 3, 5, 32)), strict=True))
    kinds = dict.fromkeys(inputs, (TensorProto.FLOAT, None)) | {"mask": (TensorProto.BOOL, None)}
    path = b.save(tmp_path / "model.onnx", kinds, ["y"])
    inputs["mask"] = np.arange(5) < np.array([3, 0, 5])[:, None, None]
    inputs["query"][0, 1] = np.nan  # as if a vector of zeros had been normalized
    inputs["value"][2, 0, :7] = np.nan  # which the guard does not cover
    (expected,) = onnxruntime.InferenceSession(path).run(None, inputs)
    assert not expected[1].any()

    apply, params = gossamer.from_onnx(path)
    native = jax.jit(gossamer.deployed(apply)).lower(params, inputs)
    assert (calls.ATTENTION in native.as_text()) == calls.register()
    for function in jax.jit(apply), native.compile():  # sums of 32 terms in another order
        np.testing.assert_allclose(function(params, inputs), expected, atol=1e-5)


def test_the_derivative_is_the_softmaxs_and_zero_without_weights():
    scores = np.float32([[0.5, -1, -np.inf], [-np.inf] * 3])
    found = jax.jit(jax.vmap(jax.jacrev(softmax_or_zeros)))(scores)
    np.testing.assert_allclose(found[0], jax.jit(jax.jacrev(jax.nn.softmax))(scores[0]), atol=1e-6)
    np.testing.assert_array_equal(found[1], 0)


@pytest.mark.parametrize("axis", [0, 1])
def test_a_mapped_softmax_is_recognized_only_along_the_last_axis(axis):
    program = jax.make_jaxpr(jax.vmap(softmax_or_zeros, axis))(np.ones((3, 3)))
    assert any(map(is_guarded_softmax, program.eqns)) == (axis == 0)
