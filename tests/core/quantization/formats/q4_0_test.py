"""The converters of llama.cpp and ONNX Runtime find the codes that `q4_0` has trained."""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import onnx
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.quantization import fake_quantize, max_abs
from gossamer.core.quantization.formats._q4_0 import Q4Zero

from ....arrays import draw
from .q4_0_cases import by_gguf


def by_onnx_runtime(matrix):
    """Returns the codes ``[in, out]`` and the scales ``[groups, out]`` of its quantizer."""
    from onnxruntime.quantization.matmul_nbits_quantizer import MatMulNBitsQuantizer

    inputs, outputs = matrix.shape
    x, y = (onnx.helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, None) for name in "xy")
    weight = onnx.numpy_helper.from_array(np.asarray(matrix), "w")
    product = onnx.helper.make_node("MatMul", ["x", "w"], ["y"])
    model = onnx.helper.make_model(onnx.helper.make_graph([product], "dense", [x], [y], [weight]))
    quantizer = MatMulNBitsQuantizer(model, block_size=32, is_symmetric=True)
    quantizer.process()
    graph = quantizer.model.model.graph
    arrays = {array.name: onnx.numpy_helper.to_array(array) for array in graph.initializer}
    packed, scales = (arrays[name] for name in graph.node[0].input[1:])
    codes = np.stack([packed & 15, packed >> 4], axis=-1).reshape(outputs, -1).astype(int) - 8
    return codes.T[:inputs], scales.reshape(outputs, -1).T


def draw_hard_matrix(inputs):
    """Its scales run from below the least of float16 to hundreds; some groups have one sign."""
    matrix = draw(inputs, 48) * np.logspace(-9, 3, 48, dtype=np.float32)[None]
    matrix[:, ::5], matrix[:, 1::5] = np.abs(matrix[:, ::5]), -np.abs(matrix[:, 1::5])
    matrix[:32, -1] = 0
    return matrix


def dense(params, x):
    return x @ params["kernel"]


def round_kernel(kernel):
    """Returns the rounded floats, and the codes of the packed model."""
    network, params = gossamer.quantize(dense, gossamer.q4_0()), {"kernel": kernel}
    network.init(params, np.ones((1, len(kernel)), kernel.dtype))
    packed = gossamer.pack_model(network, params).params["kernel"].codes
    return gossamer.round_weights(network, params)["kernel"], packed


def test_weights_are_rounded_as_by_gguf_which_then_leaves_them():
    kernel = draw_hard_matrix(64)
    rounded = jax.jit(Q4Zero().apply)({}, kernel)
    np.testing.assert_array_equal(rounded, by_gguf(kernel))
    np.testing.assert_array_equal(rounded, by_gguf(rounded))


@pytest.mark.release
def test_onnx_runtime_finds_the_packed_codes_also_in_a_short_last_group():
    rounded, packed = round_kernel(draw_hard_matrix(70))
    codes, scales = by_onnx_runtime(rounded)
    np.testing.assert_array_equal(codes, packed.codes.astype(jnp.int8)[:70])
    np.testing.assert_array_equal(scales, np.where(scales == 0, 0, packed.scale))
    np.testing.assert_array_equal(codes * np.repeat(scales, 32, axis=0)[:70], rounded)


@pytest.mark.release
def test_weights_in_bfloat16_keep_their_dtype_and_their_codes():
    rounded, packed = round_kernel(draw(64, 32).astype(jnp.bfloat16))
    assert rounded.dtype == jnp.bfloat16
    codes, _ = by_onnx_runtime(rounded.astype(jnp.float32))
    np.testing.assert_array_equal(codes, packed.codes.astype(jnp.int8))


@pytest.mark.slow
def test_gradients_pass_straight_through_also_to_a_group_of_zeros():
    kernel, gradient = draw_hard_matrix(64), draw(64, 48, seed=1)
    found = jax.jit(jax.grad(lambda w: (Q4Zero().apply({}, w) * gradient).sum()))(kernel)
    np.testing.assert_allclose(found, gradient, rtol=1e-6)


class Decoder(nn.Module):
    @nn.compact
    def __call__(self, tokens):
        table = nn.Embed(128, 64, name="table")
        heads = nn.DenseGeneral((2, 32), name="heads")(table(tokens))
        return table.attend(nn.DenseGeneral(64, (-2, -1), name="out")(jnp.tanh(heads)))


@pytest.mark.release
def test_groups_follow_the_inputs_and_the_float_model_gives_the_trained_outputs(tmp_path):
    model, tokens = gossamer.quantize(Decoder(), gossamer.q4_0()), np.arange(5)
    variables = jax.jit(model.init)(jax.random.key(0), tokens)
    rounded = gossamer.round_weights(model, variables)

    def list_matrices(variables):
        layers = variables["params"]
        kernels = (layers[name]["kernel"].reshape(64, 64) for name in ("heads", "out"))
        return layers["table"]["embedding"].T, *kernels

    for found, matrix in zip(list_matrices(rounded), list_matrices(variables), strict=True):
        np.testing.assert_array_equal(found, by_gguf(matrix))
    gossamer.pack_model(model, variables).save(tmp_path / "small")
    small = gossamer.load_pretrained(tmp_path / "small", Decoder())
    jax.tree.map(np.testing.assert_array_equal, gossamer.round_weights(small), rounded)
    expected = jax.jit(Decoder().apply)(rounded, tokens)
    # Sums of 64 terms near 1, in another order.
    np.testing.assert_allclose(jax.jit(model.apply)(variables, tokens), expected, atol=1e-5)
    np.testing.assert_allclose(jax.jit(small.apply)(small.params, tokens), expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("library", ["nnx", "equinox"])
def test_a_module_that_holds_its_weights_comes_back_as_a_float_one(library):
    if library == "nnx":
        module, take = nnx.Linear(64, 32, rngs=nnx.Rngs(0)), lambda module: module.kernel[...]
    else:
        module, take = eqx.nn.Linear(64, 32, key=jax.random.key(0)), lambda module: module.weight.T
    model = gossamer.quantize(module, gossamer.q4_0())
    jax.eval_shape(lambda x: model(x), np.ones(64, np.float32))
    rounded = gossamer.round_weights(model)
    assert type(rounded) is type(module)
    np.testing.assert_array_equal(take(rounded), by_gguf(take(module)))


@pytest.mark.slow
def test_convolutions_stay_in_float_and_are_told():
    model = gossamer.quantize(nn.Sequential([nn.Conv(64, (3,)), nn.Dense(32)]), gossamer.q4_0())
    with pytest.warns(UserWarning, match=r"layers_0/kernel \(convolved"):
        variables = jax.jit(model.init)(jax.random.key(0), draw(1, 3, 32))
    floats, rounded = variables["params"], gossamer.round_weights(model, variables)["params"]
    np.testing.assert_array_equal(rounded["layers_0"]["kernel"], floats["layers_0"]["kernel"])
    expected = by_gguf(floats["layers_1"]["kernel"])
    np.testing.assert_array_equal(rounded["layers_1"]["kernel"], expected)


@pytest.mark.parametrize("release", ["0.7.0", "0.8.0"])
def test_groups_follow_the_axes_of_the_weight_and_in_0_7_the_letters(release):
    def project(params, x):
        return jnp.einsum("TNH,NHD->TD", x, params["output"])

    params, x = {"output": draw(4, 32, 16)}, draw(2, 4, 32)
    order = (1, 0, 2) if release == "0.7.0" else (0, 1, 2)
    ordered = params["output"].transpose(order)
    expected = by_gguf(ordered.reshape(-1, 16)).reshape(ordered.shape).transpose(order)
    network = gossamer.quantize(project, gossamer.q4_0(), release=release)
    outputs = jax.jit(network)(params, x)
    np.testing.assert_allclose(outputs, np.tensordot(x, expected), atol=1e-4)  # sums up to 30
    np.testing.assert_array_equal(gossamer.round_weights(network, params)["output"], expected)
    tx = gossamer.straight_through(
        optax.sgd(1.0), project, x, policy=gossamer.q4_0(), release=release
    )
    np.testing.assert_array_equal(gossamer.round_weights(tx, params)["output"], expected)


@pytest.mark.parametrize(
    "policy", [gossamer.q4_0(), gossamer.Policy((("kernel", max_abs(4)),))], ids=["q4_0", "max_abs"]
)
def test_float16_weights_of_zero_get_their_gradients(policy):
    params, x = {"kernel": np.zeros((32, 32), np.float16)}, draw(1, 32, dtype=np.float16) / 8
    network, transform = gossamer.quantize(dense, policy), fake_quantize(policy)
    for function in network, lambda params, x: dense(transform.apply(params, {}), x):
        gradient = jax.jit(jax.grad(lambda params, f=function: f(params, x).sum()))(params)
        np.testing.assert_array_equal(gradient["kernel"], np.repeat(x.T, 32, axis=1))
