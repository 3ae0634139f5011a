"""Values are checked on the host, only where they matter, and never in a user's program."""

import jax
import numpy as np
import onnxruntime
import pytest
from jax.experimental import serialize_executable
from onnx import TensorProto, helper

import gossamer
from gossamer.core.quantization.packed.network import describe
from gossamer.standalone.model import StandaloneModel

from ... import onnx_models
from ...onnx_models import Builder

pytestmark = pytest.mark.slow
FLOAT, INT64 = TensorProto.FLOAT, TensorProto.INT64


def write(build, folder):
    """Returns the file of a graph from "x" to "y", and the input that `build` gives."""
    x = build(b := Builder())
    inputs = {"x": (helper.np_dtype_to_tensor_dtype(x.dtype), x.shape)}
    return b.save(folder / "model.onnx", inputs, ["y"]), x


def as_standalone(apply, params):
    return StandaloneModel(apply, params, describe(len, {"any": np.ones(1)}).report)


def test_the_program_of_a_model_of_texts_is_pure(tmp_path):
    apply, params = gossamer.from_onnx(onnx_models.write_encoder(tmp_path / "model.onnx"))
    tokens = np.ones((2, 4), np.int32)
    traced = jax.jit(apply).trace(params, tokens, tokens)
    for platform in "tpu", "cuda":
        assert "callback" not in traced.lower(lowering_platforms=(platform,)).as_text()
    mesh = jax.sharding.Mesh(jax.devices()[:2], ("rows",))
    rows = jax.device_put(tokens, jax.NamedSharding(mesh, jax.P("rows")))
    program = jax.jit(apply).lower(params, rows, rows).compile()
    assert "all-reduce" not in program.as_text()
    serialize_executable.serialize(program)


def doubles_cast_at_once(b):
    b.MatMul(b.Cast("x", to=FLOAT), b.weight("matrix", 3, 2), name="y")
    return np.full((4, 3), 1e9 / 7)


def logarithm_of_zero_not_chosen(b):
    far = b.Sub(b.Cast(b.Log(b.Cast("x", to=FLOAT)), to=INT64), 1)
    b.Gather(b.weight("table", 9, 2), b.Where(b.Less("x", 4), "x", far), name="y")
    return np.array([0, 1, 30, 5000])


def large_numbers_clipped(b):
    b.Gather(b.weight("table", 9, 2), b.Clip(b.Cast("x", to=INT64), 0, 8), name="y")
    return np.float32([-np.inf, 1, 3, 1e12])


def low_bits_of_a_hash(b):
    b.Gather(b.weight("table", 9, 2), b.Mod(b.Mul("x", 1_000_003), 8), name="y")
    return np.array([0, 1, 30_001, 5003])


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    "build",
    [doubles_cast_at_once, logarithm_of_zero_not_chosen, large_numbers_clipped],
)
def test_bits_that_a_graph_discards_are_not_missed(build, tmp_path):
    path, x = write(build, tmp_path)
    (expected,) = onnxruntime.InferenceSession(path).run(None, {"x": x})
    apply, params = gossamer.from_onnx(path)
    apply.check_inputs(params, x)
    for found in apply(params, x), jax.jit(apply)(params, x), as_standalone(apply, params)(x):
        np.testing.assert_allclose(found, expected, rtol=1e-6)


def square_of_doubles(b):
    b.Cast(b.Mul("x", "x"), to=FLOAT, name="y")
    return np.array([0.1, 1e9])


def large_modulus(b):
    b.Cast(b.Mod("x", 2**61 - 1), to=FLOAT, name="y")
    return np.array([0, 7])


@pytest.mark.parametrize("build", [square_of_doubles, large_modulus, low_bits_of_a_hash])
def test_a_graph_that_may_need_all_bits_runs_with_a_warning(build, tmp_path):
    path, x = write(build, tmp_path)
    (expected,) = onnxruntime.InferenceSession(path).run(None, {"x": x})
    apply, params = gossamer.from_onnx(path)
    with pytest.warns(UserWarning, match="JAX_ENABLE_X64=1"):
        found = [apply(params, x), jax.jit(apply)(params, x)]
    np.testing.assert_allclose(found, [expected, expected], rtol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("operator", ["Gather", "GatherElements", "GatherND"])
def test_a_computed_index_is_checked_in_the_branch_that_is_taken(operator, tmp_path):
    def build(b):
        branches = {}
        for name, offset in ("then_branch", 2), ("else_branch", 100):
            inner = Builder()
            rows = getattr(inner, operator)(inner.weight("table", 5, 1), inner.Add("x", offset))
            branches[name] = onnx_models.make_branch(inner, rows)
        b.If(b.Cast(b.ReduceMax("x", name="most"), to=9, name="any"), name="y", **branches)
        return np.array([[1], [2]])

    path, x = write(build, tmp_path)
    apply, params = gossamer.from_onnx(path)
    model = as_standalone(apply, params)
    np.testing.assert_array_equal(model(x).ravel(), next(iter(params.values()))[3:, 0])
    for function in apply, apply.check_inputs, lambda _, x: model(x):
        with pytest.raises(ValueError, match=f"at {operator}, .* beyond an axis of 5 elements"):
            function(params, x + 1)
    assert np.isnan(jax.jit(apply)(params, x + 1)).ravel().tolist() == [False, True]
