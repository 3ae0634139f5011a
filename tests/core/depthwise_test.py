"""Each form of a depthwise convolution against XLA's own."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import onnx
import pytest
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import gossamer
from gossamer.core import depthwise
from gossamer.core.kernels.cpp import calls
from gossamer.core.quantization import deployed
from gossamer.core.quantization.pretrained._blocks import CutFunction
from gossamer.core.quantization.pretrained._candidates import find_candidates

CASES = [  # image, kernel, options
    ((2, 9, 4), (4, 1, 3), {"dimension_numbers": ("NWC", "OIW", "NCW"), "padding": "SAME"}),
    ((2, 4, 7, 6), (8, 1, 3, 2), {"window_strides": (2, 3), "padding": [(1, 2), (-1, 0)]}),
    ((1, 4, 5, 5), (4, 1, 2, 3), {"lhs_dilation": (2, 1), "rhs_dilation": (1, 2)}),
    ((1, 4, 2), (4, 1, 3), {}),  # the kernel is wider than the image
    ((2, 4, 7, 8), (4, 1, 3, 3), {"window_strides": (2, 1), "padding": [(1, 1), (2, 0)]}),
    ((1, 4, 3, 3, 3), (4, 1, 2, 2, 2), {}),  # a volume, which the native kernel does not take
]

needs_kernel = pytest.mark.skipif(not calls.register(), reason="no C++ compiler was there")


def arrange(image, kernel, options):
    random, axes = np.random.default_rng(0), len(image) - 2
    defaults = {"window_strides": (1,) * axes, "padding": [(0, 0)] * axes, "feature_group_count": 4}
    return [random.normal(size=x).astype(np.float32) for x in (image, kernel)], defaults | options


def assert_like_xla(transform, options):
    """`transform` makes arrays of a convolution; sums of up to 200 terms differ by their order."""
    found, expected = (
        jax.tree.leaves(jax.jit(functools.partial(transform, functools.partial(f, **options)))())
        for f in (depthwise.convolve, jax.lax.conv_general_dilated)
    )
    for ours, theirs in zip(found, expected, strict=True):
        assert ours.shape == theirs.shape
        np.testing.assert_allclose(ours, theirs, rtol=1e-5, atol=1e-4)


def differentiate(convolve, x, kernel):
    outputs, backward = jax.vjp(convolve, x, kernel)
    return outputs, *(backward(outputs) if outputs.size else ())


@pytest.mark.release
@pytest.mark.parametrize("has_kernel", [True, False])
@pytest.mark.parametrize("case", CASES)
def test_outputs_and_gradients_are_those_of_xla(case, has_kernel, monkeypatch):
    if not has_kernel:
        monkeypatch.setattr(calls, "register", lambda: False)
    arrays, options = arrange(*case)
    assert_like_xla(lambda convolve: differentiate(convolve, *arrays), options)


@pytest.mark.slow
@pytest.mark.parametrize("axes", [(0, None), (None, 0), (0, 0)])
def test_learners_have_images_or_kernels_of_their_own(axes):
    arrays, options = arrange(*CASES[4])
    arrays = [
        x if axis is None else np.stack([x, 1 - x]) for x, axis in zip(arrays, axes, strict=True)
    ]
    assert_like_xla(lambda f: jax.vmap(functools.partial(differentiate, f), axes)(*arrays), options)


@pytest.mark.slow
def test_devices_share_a_kernel():
    (x, kernel), options = arrange(*CASES[4])
    mesh = Mesh(jax.devices()[:2], "data")

    def by_hand(convolve):
        convolve = jax.shard_map(
            convolve, mesh=mesh, in_specs=(P("data"), P()), out_specs=P("data")
        )
        return differentiate(convolve, x, kernel)

    assert_like_xla(by_hand, options)
    images = jax.device_put(x, NamedSharding(mesh, P("data")))
    results = jax.jit(functools.partial(depthwise.convolve, **options))(images, kernel)
    assert results.sharding.spec == P("data")


@pytest.mark.slow
def test_it_runs_without_jit_and_has_second_derivatives():
    (x, kernel), options = arrange(*CASES[0])
    with jax.disable_jit():
        found = depthwise.convolve(x, kernel, **options)
    np.testing.assert_allclose(found, jax.lax.conv_general_dilated(x, kernel, **options), atol=1e-5)
    assert_like_xla(lambda f: jax.hessian(lambda w: jnp.sin(f(x, w)).sum())(kernel), options)


@pytest.mark.slow
@needs_kernel
def test_a_deployed_function_takes_the_native_kernel_on_a_cpu_alone():
    (x, kernel), options = arrange(*CASES[1])
    function = jax.jit(
        deployed(lambda kernel, x: jax.lax.conv_general_dilated(x, kernel, **options))
    )
    for platform, is_native in ("cpu", True), ("tpu", False):
        text = function.trace(kernel, x).lower(lowering_platforms=(platform,)).as_text()
        assert (calls.DEPTHWISE in text) == is_native
        assert ("stablehlo.convolution" in text) != is_native
    exported = jax.export.export(function)(kernel, x).mlir_module()
    assert calls.DEPTHWISE not in exported
    assert "stablehlo.convolution" not in exported


def count_depthwise(function, *arguments):
    return str(jax.make_jaxpr(function)(*arguments)).count("depthwise_convolution")


@pytest.mark.parametrize("operator", ["Conv", "ConvTranspose"])
def test_an_onnx_file_takes_the_primitive(operator, tmp_path):
    (x, kernel), _ = arrange(*CASES[4])
    node = onnx.helper.make_node(operator, ["x", "kernel"], ["y"], group=4)
    ends = (
        [onnx.helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, None)] for name in "xy"
    )
    graph = onnx.helper.make_graph(
        [node], "", *ends, [onnx.numpy_helper.from_array(kernel, "kernel")]
    )
    opsets = [onnx.helper.make_opsetid("", 17)]
    onnx.save(onnx.helper.make_model(graph, opset_imports=opsets), tmp_path / "model.onnx")
    assert count_depthwise(*gossamer.from_onnx(tmp_path / "model.onnx"), x) == 1


def test_the_calibration_takes_the_primitive():
    (x, kernel), options = arrange(*CASES[4])
    params = {"kernel": kernel, "head": np.ones((128, 32), np.float32)}

    def network(params, x):
        filtered = jax.lax.conv_general_dilated(x, params["kernel"], **options)
        return [filtered.reshape(len(x), -1) @ params["head"]]

    cut = CutFunction(network, params, [(x,)], find_candidates(network, params, (x,)))
    (block,) = cut.start((x,)).blocks
    assert count_depthwise(block, [params[part.name] for part in block.parts], [x]) == 1
