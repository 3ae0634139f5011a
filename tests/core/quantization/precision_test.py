"""On an accelerator, a quantized model in bfloat16 multiplies in integers and in bfloat16."""

import collections
import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.quantization import CHANNEL, Policy, low_bits, max_abs, pact_plus, quantize

from ...arrays import draw, draw_on_device

pytestmark = pytest.mark.slow

WITH_CLIPS = Policy(weights=((".*", max_abs(4, CHANNEL)),), activations=((".*", pact_plus(4)),))
UNPACKED = Policy(weights=((".*", pact_plus(8)),), activations=((".*", max_abs(8)),))


def multiply(params, x):
    return x @ params["kernel"].astype(x.dtype)


def convolve(params, x):
    kernel, axes = params["kernel"].astype(x.dtype), ("NWC", "WIO", "NWC")
    return jax.lax.conv_general_dilated(x, kernel, (1,), "SAME", dimension_numbers=axes)


CASES = {  # a function, the leading axes of its kernel, and a policy
    "product": (multiply, (), low_bits(4, 4)),
    "stack": (multiply, (2,), low_bits(4, 8)),
    "float inputs": (multiply, (), low_bits(4, 32)),
    "clips": (multiply, (), WITH_CLIPS),
    "unpacked": (multiply, (), UNPACKED),
    "convolution": (convolve, (3,), low_bits(4, 4)),
    "convolution of floats": (convolve, (3,), low_bits(4, 32)),
    "convolution with clips": (convolve, (3,), WITH_CLIPS),
    "unpacked convolution": (convolve, (3,), UNPACKED),
}


def with_gradients(network):
    def run(params, clips, x):
        y, backward = jax.vjp(lambda params, x: network.apply(params, clips, x), params, x)
        return y, backward(x)

    return jax.jit(run)


def count_products(case, dtype, platform="cuda"):
    """The work of a step for each dtype, in units of the forward product."""
    function, leading, policy = CASES[case]
    params = {"kernel": jax.ShapeDtypeStruct((*leading, 2048, 2048), jnp.float32)}
    x = jax.ShapeDtypeStruct((2, 16384, 2048), dtype)
    network = quantize(function, policy)
    traced = with_gradients(network).trace(params, jax.eval_shape(network.init, params, x), x)
    text = traced.lower(lowering_platforms=(platform,)).as_text()
    work = collections.Counter(re.findall(r"stablehlo.convolution.*: \(tensor<[\dx]+(\w+)>", text))
    dot = r"contracting_dims = \[(\d)\](.*): \(tensor<([\dx]+)x(\w+)>.*-> tensor<([\dx]+)x"
    for axis, options, left, kind, result in re.findall(dot, text):
        terms, outputs = int(left.split("x")[int(axis)]), math.prod(map(int, result.split("x")))
        work["highest" if "HIGHEST" in options else kind] += terms * outputs / (x.size * 2048)
    return work


@pytest.mark.sampled(0, 6)
@pytest.mark.parametrize("case", CASES)
def test_both_gradients_are_multiplied_in_bfloat16(case):
    work = count_products(case, jnp.bfloat16)
    assert work["bf16"] >= 2
    if case == "unpacked":  # whose codes are exact in bfloat16 too
        assert work["bf16"] > 2
        assert not work["highest"]
    elif CASES[case][2] in (WITH_CLIPS, UNPACKED):  # exact sums may need float32
        assert work["bf16"] == 2
    else:  # Rotating the inputs is 128 / 2048 of a product, and must use tensor cores.
        assert work["f32"] < 0.2
        assert work["highest"] < 128 / 2048


@pytest.mark.parametrize(("dtype", "platform"), [(jnp.float32, "cuda"), (jnp.bfloat16, "cpu")])
def test_float32_models_and_cpus_keep_float32(dtype, platform):
    work = count_products("product", dtype, platform)
    assert work["f32"] >= 2
    assert not work["bf16"]


@pytest.mark.release
@pytest.mark.parametrize("case", ["stack", "float inputs", "convolution"])
def test_an_accelerator_computes_what_a_cpu_does(case, monkeypatch):
    function, leading, policy = CASES[case]
    params = {"kernel": draw(*leading, 96, 96)}
    x = draw_on_device(2, 40, 96, seed=1, dtype=jnp.bfloat16)
    on_cpu = with_gradients(quantize(function, policy))(params, {}, x)

    taken = set()

    def take_default(*operands, default, **_):
        taken.add(getattr(default, "__name__", ""))
        return default(*operands)

    monkeypatch.setattr(jax.lax, "platform_dependent", take_default)
    with jax.default_matmul_precision("float32"):  # a key of JAX's caches, so all is traced anew
        elsewhere = with_gradients(quantize(function, policy))(params, {}, x)

    for found, expected in zip(*map(jax.tree.leaves, (elsewhere, on_cpu)), strict=True):
        assert found.dtype == expected.dtype
        error = np.linalg.norm(np.float32(found) - np.float32(expected))
        # bfloat16 rounds operands and results by 2^-9 each; four bits would show as 0.1.
        assert error < 0.01 * np.linalg.norm(np.float32(expected))
    assert taken >= {"multiply_in_dtype", "on_tensor_cores"}


@pytest.mark.parametrize("activation_bits", [4, 8])
def test_an_accelerators_scales_alone_show_an_overflow(activation_bits, monkeypatch):
    network = quantize(multiply, activation_bits=activation_bits)
    weight, x = np.array(draw(64, 64)), np.array(draw(128, 64, seed=1))
    exported = jax.export.export(jax.jit(network), platforms=["cuda"])({"kernel": weight}, x)
    row_sum = r"stablehlo.add across .*128x64xf32>"
    assert not re.search(row_sum, exported.mlir_module())

    # Infinity, since the CPU that stands in here may skip NaN in a maximum.
    weight[3, 5] = x[7, 2] = np.inf
    monkeypatch.setattr(jax.lax, "platform_dependent", lambda *xs, default, **_: default(*xs))
    with jax.default_matmul_precision("float32"):  # keeps these traces apart from the cached ones
        y = jax.jit(lambda *arguments: network(*arguments))({"kernel": weight}, x)
    rows, columns = np.indices(y.shape)
    np.testing.assert_array_equal(np.isnan(y), (rows == 7) | (columns == 5))
