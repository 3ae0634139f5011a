"""The idioms are found in the nodes that PyTorch exports, and give ONNX's own results."""

import jax
import numpy as np
import onnx
import pytest
from onnx.reference import ReferenceEvaluator

from gossamer.core.kernels.cpp import calls
from gossamer.core.kernels.layer_norm.cpu import normalize
from gossamer.core.onnx_graphs import from_onnx
from gossamer.core.quantization.fusion import idioms
from gossamer.core.quantization.fusion.cpu_equations import list_equations
from gossamer.core.quantization.fusion.program import fuse

pytestmark = pytest.mark.skipif(
    not calls.register() or jax.default_backend() != "cpu", reason="needs the kernels of a CPU"
)

# A layer normalization and a GELU, as in the ONNX file of all-MiniLM-L6-v2.
OF_OPSET_14 = """
<ir_version: 7, opset_import: ["" : 14]>
layer (float[2, 3, 4] x) => (float[2, 3, 4] y)
<float[4] scale = {1, -2, 3, 0.5}, float[4] bias = {0, 1, -1, 2}, float epsilon = {0.25},
 float half = {0.5}, float one = {1}, float root = {1.4142135381698608}, float two = {2}>
{
    mean = ReduceMean<axes = [-1]>(x)
    centered = Sub(x, mean)
    squares = Pow(centered, two)
    variance = ReduceMean<axes = [-1]>(squares)
    padded = Add(variance, epsilon)
    deviation = Sqrt(padded)
    standard = Div(centered, deviation)
    scaled = Mul(standard, scale)
    normalized = Add(scaled, bias)
    argument = Div(normalized, root)
    error = Erf(argument)
    gate = Add(error, one)
    gated = Mul(normalized, gate)
    y = Mul(gated, half)
}
"""


@pytest.mark.slow
def test_an_export_for_an_older_opset_is_recognized(tmp_path):
    model = onnx.parser.parse_model(OF_OPSET_14)
    onnx.save(model, tmp_path / "layer.onnx")
    apply, params = from_onnx(tmp_path / "layer.onnx")
    x = np.random.default_rng(0).standard_normal((2, 3, 4), np.float32)

    program = idioms.replace_idioms(list_equations(jax.make_jaxpr(apply)(params, x)))
    functions = [step.function for step in program.eqns if isinstance(step, idioms.Step)]
    assert functions == [normalize, idioms._exported_gelu]

    (expected,) = ReferenceEvaluator(model).run(None, {"x": x})
    np.testing.assert_allclose(jax.jit(fuse(apply))(params, x), expected, rtol=1e-6, atol=1e-6)
