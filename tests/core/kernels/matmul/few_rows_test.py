"""Which programs get the kernels of GPUs and TPUs, and that transformations keep their results."""

import dataclasses
import subprocess
import sys
import types

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.kernels.cpp import calls
from gossamer.core.kernels.matmul import few_rows, xla
from gossamer.core.kernels.matmul.layout import PackedCodes
from gossamer.core.quantization import deployed
from gossamer.core.quantization import quantize as quantize_model
from gossamer.core.quantization._tracing.stored import BY_ROW
from gossamer.core.quantization.pretrained import _rounding
from gossamer.core.quantization.pretrained._candidates import find_candidates

from . import few_rows_cases

KERNELS = {"cuda": "mosaic_gpu", "tpu": "tpu_custom_call"}


def product(params, x):
    return x @ params["w"]


def scanned(params, x):
    return jax.lax.scan(lambda _, w: (None, x @ w), None, params["w"])[1]


def stacked(params, x):
    return jnp.einsum("mri,mio->mro", x, params["w"])


def quantize(apply, shape, x):
    weight = np.random.default_rng(0).normal(size=shape).astype(np.float32)
    layout = find_candidates(apply, {"w": weight}, (x,))["w"].layout
    stored = _rounding.round_weight(weight, None, None, layout, 4)
    return {"w": dataclasses.replace(stored, activation=BY_ROW)}


def rows(*shape):
    return np.random.default_rng(1).normal(size=(*shape, 60)).astype(np.float32)


@pytest.fixture(scope="module")
def params():
    return quantize(product, (60, 40), rows(2))


def has_kernel(function, *arguments, platform="tpu"):
    traced = jax.jit(lambda *arguments: function(*arguments)).trace(*arguments)
    return KERNELS[platform] in traced.lower(lowering_platforms=(platform,)).as_text()


@pytest.mark.slow
@pytest.mark.parametrize("platform", KERNELS)
def test_few_rows_get_the_kernel(params, platform):
    assert has_kernel(deployed(product), params, rows(2).astype(jnp.bfloat16), platform=platform)


@pytest.mark.slow
def test_rows_are_counted_after_vmap(params):
    mapped = jax.vmap(deployed(product), (None, 0))
    assert has_kernel(mapped, params, rows(16, 2))
    assert not has_kernel(mapped, params, rows(17, 2))
    assert not has_kernel(deployed(product), params, rows(33))


@pytest.mark.slow
def test_sharded_and_exported_programs_have_no_kernel(params, monkeypatch):
    function, x = jax.jit(deployed(product)), rows(2)
    sharding = jax.NamedSharding(jax.sharding.Mesh(jax.devices()[:2], "rows"), jax.P("rows"))
    assert not has_kernel(function, params, jax.device_put(x, sharding))
    assert not has_kernel(jax.jit(function, out_shardings=sharding), params, x)
    exported = jax.export.export(function, platforms=[*KERNELS])(params, x).mlir_module()
    assert not any(kernel in exported for kernel in KERNELS.values())
    monkeypatch.setenv("GOSSAMER_PALLAS", "0")
    assert not has_kernel(function, params, x)


@pytest.mark.slow
@pytest.mark.parametrize(("number", "expected"), [(32, [32]), (65, [22] * 3), (97, [])])
def test_a_gpu_divides_more_rows_among_calls_of_the_kernel(params, number, expected, monkeypatch):
    seen = []

    def kernel(platform, operands, format):
        seen.append(operands.x.shape[1])
        return xla.multiply_unpacked(operands, format)

    monkeypatch.setattr(few_rows, "_by_kernel", kernel)
    monkeypatch.setattr(few_rows, "_check_of", lambda platform: lambda *_: True)
    has_kernel(deployed(product), params, rows(number), platform="cuda")
    assert seen == expected


def recur(params, x):
    return jax.lax.scan(lambda h, _: (jnp.tanh(h @ params["w"]), None), x, length=3)[0]


@pytest.fixture(scope="module")
def training_loop():
    """The gradient of a quantized recurrence, and its arguments, with 128 rows."""
    draw = np.random.default_rng(0).normal
    params, x = {"w": draw(0, 0.1, (64, 64)).astype("f")}, draw(size=(128, 64)).astype("f")
    model = quantize_model(recur)
    return jax.value_and_grad(lambda params, x: model(params, x).sum()), params, x


def on_two_devices(function):
    mesh = jax.sharding.Mesh(jax.devices()[:2], "rows")

    def of_device(params, x):
        return jax.lax.psum(function(jax.lax.pcast(params, "rows", to="varying"), x), "rows")

    return jax.shard_map(of_device, mesh=mesh, in_specs=(jax.P(), jax.P("rows")), out_specs=jax.P())


@pytest.mark.slow
def test_a_training_loop_gets_the_rounding_kernel_unless_xla_shards_it(training_loop, monkeypatch):
    function, params, x = training_loop
    assert has_kernel(function, params, x, platform="cuda")
    assert has_kernel(on_two_devices(function), params, x, platform="cuda")
    sharding = jax.NamedSharding(jax.sharding.Mesh(jax.devices()[:2], "rows"), jax.P("rows"))
    assert not has_kernel(function, params, jax.device_put(x, sharding), platform="cuda")
    monkeypatch.setenv("GOSSAMER_PALLAS", "0")
    assert not has_kernel(on_two_devices(function), params, x, platform="cuda")


@pytest.mark.slow
def test_an_older_gpu_gets_no_rounding_kernel(training_loop, pretend_device):
    function, *arguments = training_loop
    pretend_device(types.SimpleNamespace(compute_capability="8.9"))
    assert not has_kernel(on_two_devices(function), *arguments, platform="cuda")


@pytest.mark.slow
def test_the_branch_of_a_gpu_keeps_a_training_loops_results(training_loop, monkeypatch):
    function, *arguments = training_loop
    expected = jax.jit(function)(*arguments)
    choose = jax.lax.platform_dependent

    def as_gpu(*arguments, **branches):
        if "cuda" in branches:
            return branches["cuda"](*arguments)
        return choose(*arguments, **branches)

    monkeypatch.setattr(jax.lax, "platform_dependent", as_gpu)
    monkeypatch.setattr(calls, "register", lambda: False)
    with jax.default_matmul_precision("float32"):  # keeps these traces apart from the cached ones
        traced = jax.jit(on_two_devices(function)).trace(*arguments)
        assert "few_rows_product" in str(traced.jaxpr)
        actual = traced.lower().compile()(*arguments)
    # An input near a tie may get the next code, which moves its row's outputs by a thousandth.
    chex.assert_trees_all_close(actual, expected, rtol=1e-3, atol=1e-2)


def in_passes(operands, format):
    return few_rows.multiply_in_passes(xla.multiply_unpacked, operands, format)


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "rotation"), [(4, 32), (8, 1)])
@pytest.mark.parametrize(("way", "number"), [(xla.multiply_by_sums, 2), (in_passes, 35)])
def test_each_way_gives_the_product_of_numpy(way, number, bits, rotation):
    operands, format, expected = few_rows_cases.draw(2, number, 64, 40, bits, rotation)
    operands.x[0, 1, 5] = expected[0, 1] = np.nan
    actual = jax.jit(way, static_argnums=1)(operands, format)
    np.testing.assert_allclose(actual, expected, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("inputs", "bits", "has_steps"), [(64, 4, True), (30, 4, False), (30, 8, False)]
)
def test_a_gpu_unpacks_the_same_codes(inputs, bits, has_steps, monkeypatch):
    draw = np.random.default_rng(0).integers
    codes = draw(-(2 ** (bits - 1)), 2 ** (bits - 1), (3, inputs, 40))
    steps = draw(-15, 16, (3, inputs // 32, 40)) if has_steps else None
    monkeypatch.setattr(jax.lax, "platform_dependent", lambda cuda, default: cuda())
    unpack = jax.jit(lambda packed: packed.unpack_for_product(np.ones((2, inputs))))
    expected = codes * np.repeat(steps, 32, axis=1) if has_steps else codes
    np.testing.assert_array_equal(unpack(PackedCodes.of(codes, bits, steps)), expected)


@pytest.fixture
def pretend_device(monkeypatch):
    """Makes the choice of a kernel find this device."""

    def pretend(device):
        monkeypatch.setattr(jax, "local_devices", lambda backend: [device])

    few_rows._check_of.cache_clear()
    yield pretend
    few_rows._check_of.cache_clear()


@pytest.mark.slow
def test_a_kernel_that_fails_on_the_device_is_left_out(params, pretend_device):
    pretend_device(jax.devices()[0])  # a CPU compiles no kernel
    with pytest.warns(UserWarning, match="does not compile"):
        assert not has_kernel(deployed(product), params, rows(2))


@pytest.mark.slow
def test_an_older_gpu_is_not_tried(params, pretend_device):
    pretend_device(types.SimpleNamespace(compute_capability="8.9"))
    assert not has_kernel(deployed(product), params, rows(2), platform="cuda")


def gradient(function):
    return jax.value_and_grad(lambda params, x: jnp.square(function(params, x)).sum(), 1)


def over_weights(function):
    def mapped(params, x):
        both = jax.tree.map(lambda array: jnp.stack([array, array[::-1]], 1), params)
        return jax.vmap(function, (1, None))(both, x)

    return mapped


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("apply", "transform", "shape"),
    [
        (scanned, gradient, (3,)),
        (scanned, lambda function: jax.vmap(function, (None, 1)), (3, 4)),
        (stacked, lambda function: jax.vmap(function, (None, 1)), (2, 4, 3)),
        (scanned, over_weights, (3,)),
        (stacked, over_weights, (2, 3)),
    ],
)
def test_transformations_keep_kernel_and_results(apply, transform, shape, monkeypatch):
    params, x = quantize(apply, (2, 60, 40), rows(2, 3)), rows(*shape)
    assert has_kernel(transform(deployed(apply)), params, x)
    expected = jax.jit(transform(deployed(apply)))(params, x)

    # Take the branch of a TPU on the CPU, where XLA evaluates the primitive.
    choose = jax.lax.platform_dependent

    def as_tpu(*arguments, **branches):
        return branches["tpu"]() if "tpu" in branches else choose(*arguments, **branches)

    monkeypatch.setattr(jax.lax, "platform_dependent", as_tpu)
    monkeypatch.setattr(calls, "register", lambda: False)
    with jax.default_matmul_precision("float32"):  # keeps these traces apart from the cached ones
        traced = jax.jit(transform(deployed(apply))).trace(params, x)
        assert "ffi_call" not in str(traced.jaxpr)
        actual = traced.lower().compile()(params, x)
    chex.assert_trees_all_close(actual, expected, rtol=1e-4, atol=1e-3)


@pytest.mark.release
def test_a_cpu_does_not_import_pallas():
    script = """
import sys, jax, numpy as np
from gossamer.core.quantization._tracing import stored
from gossamer.core.kernels.matmul.layout import PackedCodes
weight = stored.Quantized(PackedCodes.of(np.ones((32, 8)), 4), np.ones((1, 8), "f"))
matrix = stored._Matrix(weight, None, None)
stored._multiply(matrix, np.ones((1, 32), "f"), {}, stored.BY_ROW, 1, None)
assert not [name for name in sys.modules if "experimental.pallas" in name]
"""
    subprocess.run([sys.executable, "-c", script], check=True)
