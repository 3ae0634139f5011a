"""Convolutions with pretrained weights, against rounding in NumPy and XLA's float convolution."""

import dataclasses
import functools
import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.linalg import hadamard

from gossamer.core.kernels.cpp import calls
from gossamer.core.quantization import (
    CHANNEL,
    Policy,
    deployed,
    load_pretrained,
    pact_plus,
    quantize,
    quantize_pretrained,
    sawb_plus,
)
from gossamer.core.quantization._tracing import convolutions
from gossamer.core.quantization._tracing.stored import BY_ROW, dequantize_all
from gossamer.core.quantization.files import packed_file, weight_file
from gossamer.core.quantization.pretrained import _rounding
from gossamer.core.quantization.pretrained._candidates import find_candidates

from ....arrays import draw

IMAGES = "NHWC", "HWIO", "NHWC"


def convolve(kernel, x, strides=(1, 1), padding="SAME", spacings=None, dilations=None, axes=IMAGES):
    return jax.lax.conv_general_dilated(x, kernel, strides, padding, spacings, dilations, axes)


def store(function, kernel, x, bits=4, method=None):
    """A kernel as `quantize_pretrained` stores it, without calibration, or for a given method."""
    (found,) = find_candidates(lambda p, x: function(p[0], x), [kernel], (x,)).values()
    stored = _rounding.round_weight(
        kernel, None, None, found.layout, bits, method or found.convolution
    )
    return dataclasses.replace(stored, activation=BY_ROW)


def dequantized(stored):
    return stored.layout.restore(dequantize_all(stored)).reshape(stored.shape)


def error(found, expected):
    assert found.shape == expected.shape
    return np.linalg.norm(found - expected) / np.linalg.norm(expected)


def round_pixels(x, stored):
    """What is left of the channels on the last axis after smoothing, rotation and rounding."""
    factors, signs = np.asarray(stored.smoothing)[: x.shape[-1]], hadamard(stored.rotation)
    even = ((x * factors).reshape(-1, len(signs)) @ signs).reshape(x.shape)
    scale = np.abs(even).max(-1, keepdims=True) / 127
    rounded = np.rint(even / scale) * scale
    return np.float32(
        (rounded.reshape(-1, len(signs)) @ signs).reshape(x.shape) / factors / len(signs)
    )


CASES = {
    "strided": (
        functools.partial(convolve, strides=(2, 3), padding=((2, 0), (-1, 3)), dilations=(1, 2)),
        lambda channels: [(3, 2, channels, 40), (2, 9, 11, channels)],
    ),
    "transposed and flipped": (
        lambda kernel, x: jax.lax.conv_transpose(x, kernel, (2, 2), "SAME", transpose_kernel=True),
        lambda channels: [(3, 3, 33, channels), (1, 4, 5, channels)],
    ),
    "sequence with channels first": (
        lambda kernel, x: convolve(kernel, x.mT, (2,), ((4, 0),), None, (2,), None),
        lambda channels: [(48, channels, 3), (3, 21, channels)],
    ),
}


@pytest.mark.release
@pytest.mark.parametrize(("channels", "method"), [(64, "pixels"), (13, "patches")])
@pytest.mark.parametrize(("case", "bits"), [*zip(CASES, (4, 8, 8), strict=True)])
def test_any_geometry_with_and_without_kernels(case, bits, channels, method, monkeypatch):
    function, shapes = CASES[case]
    kernel, x = (draw(*shape) for shape in shapes(channels))
    x *= np.exp(draw(*x.shape[:-1], 1, seed=1))  # loud and quiet pixels
    stored = store(function, kernel, x, bits, method)
    found = jax.jit(deployed(function))(stored, x)
    # Inputs of 8 bits are off by 0.6%; a few of them may be rounded the other way.
    assert 2e-3 < error(found, function(dequantized(stored), x)) < 1e-2
    if method == "pixels":
        assert error(found, function(dequantized(stored), round_pixels(x, stored))) < 5e-4

    monkeypatch.setattr(calls, "register", lambda: False)
    with jax.disable_jit():  # since the traces of layers are cached
        assert error(deployed(function)(stored, x), found) < 5e-4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "method"),
    [
        ((3, 3, 64, 64), "pixels"),
        ((3, 80, 384), "patches"),
        ((3, 3, 128, 8), "float"),
        ((3, 3, 3, 64), "float"),
        ((2, 2, 2, 64, 64), "float"),
    ],
)
def test_the_method_follows_from_the_shape(shape, method):
    ones, axes = (1,) * (len(shape) - 2), convolutions.channels_last(len(shape))
    x = draw(1, *shape[:-1])
    found = find_candidates(lambda p, x: convolve(p[0], x, ones, axes=axes), [draw(*shape)], (x,))
    assert [candidate.convolution for candidate in found.values()] == [method]


@pytest.mark.release
@pytest.mark.parametrize(("channels", "method"), [(32, "pixels"), (5, "patches")])
def test_images_do_not_depend_on_their_batch(channels, method):
    kernel, x = draw(3, 3, channels, 32), draw(3, 20, 20, channels)
    x[1, 0, 0, 0], x[2] = np.nan, 0
    stored, run = store(convolve, kernel, x, 8, method), jax.jit(deployed(convolve))
    together = run(stored, x)
    np.testing.assert_array_equal(together[:1], run(stored, x[:1]))
    np.testing.assert_array_equal(together, jax.vmap(run, (None, 0))(stored, x[:, None])[:, 0])
    assert np.isnan(together).sum() == np.isnan(together[1, :2, :2]).sum() == 4 * 32
    assert not together[2].any()
    twice = jax.tree.map(lambda array: jnp.stack([array, array]), stored)
    np.testing.assert_array_equal(together, jax.vmap(run, (0, None))(twice, x)[1])


@pytest.mark.release
@pytest.mark.parametrize("channels", [64, 45])
def test_codes_of_a_policy_give_the_sums_of_numpy(channels):
    params, x = {"kernel": draw(3, 3, channels, 200)}, np.abs(draw(2, 5, 4, channels)) - 0.3
    of_weights, of_inputs = sawb_plus(4, CHANNEL), pact_plus(4)
    policy = Policy((("kernel", of_weights),), ((".*", of_inputs),))
    network = quantize(lambda params, x: convolve(params["kernel"], x), policy)
    clips = jax.jit(network.init)(params, x)
    program = jax.jit(network.apply).lower(params, clips, x)
    assert (calls.CONVOLUTION in program.as_text()) == calls.register()

    (of_site,) = clips.values()
    padded = np.pad(of_inputs.apply(of_site, x), ((0, 0), (1, 1), (1, 1), (0, 0)))
    patches = np.lib.stride_tricks.sliding_window_view(padded, (3, 3), (1, 2))
    kernel = of_weights.apply({}, params["kernel"].reshape(-1, 200)).reshape(3, 3, -1, 200)
    expected = np.einsum("nhwcij,ijco->nhwo", patches, kernel)
    assert error(program.compile()(params, clips, x), expected) < 1e-5


@pytest.mark.release
def test_gradients_pass_the_rounding_and_keep_taps_alike():
    kernel, x = draw(3, 3, 32, 32), draw(1, 5, 5, 32)
    stored = store(convolve, kernel, x, 8)

    def gradients(function):
        def loss(x, scale, smoothing):
            codes = stored.codes.replace(stored.codes.codes, scale)
            changed = dataclasses.replace(stored, codes=codes, smoothing=smoothing)
            return jnp.vdot(function(changed, x), draw(1, 5, 5, 32, seed=1))

        return jax.jit(jax.grad(loss, (0, 1, 2)))(x, stored.codes.scale, stored.smoothing)

    found = gradients(deployed(convolve))
    *expected, by_tap = gradients(lambda stored, x: convolve(dequantized(stored), x))
    expected.append(np.tile(by_tap.reshape(9, 32).mean(0), 9))
    assert max(map(error, found, expected)) < 1e-5


@pytest.mark.slow
def test_layers_of_a_scan_and_other_platforms():
    def function(kernels, x):
        return jax.lax.scan(lambda x, kernel: (convolve(kernel, x), None), x, kernels)[0]

    kernels, x = draw(2, 3, 3, 32, 32), draw(1, 5, 5, 32)
    stored, run = store(function, kernels, x, 8), jax.jit(deployed(function))
    assert stored.convolution == "pixels"
    assert error(run(stored, x), function(kernels, x)) < 0.03
    for platform in "cuda", "tpu":
        text = run.trace(stored, x).lower(lowering_platforms=(platform,)).as_text()
        assert calls.CONVOLUTION not in text
    assert (calls.CONVOLUTION in run.lower(stored, x).as_text()) == calls.register()


@pytest.mark.release
def test_a_part_of_a_kernel_is_convolved_in_float():
    def part(kernel, x):
        return convolve(kernel[:2, :, :, 3:], x)

    kernel, x = draw(3, 3, 32, 32), draw(1, 5, 5, 32)
    stored = store(convolve, kernel, x, 8)
    assert error(jax.jit(deployed(part))(stored, x), part(dequantized(stored), x)) < 1e-5
    assert store(part, kernel, x, 8).convolution == "float"


@pytest.mark.release
def test_reports_and_files_tell_what_runs_in_float(tmp_path):
    def function(params, x):
        return convolve(params["narrow"], convolve(params["wide"], x))

    params = {"wide": draw(2, 2, 32, 32), "narrow": draw(3, 3, 32, 4)}
    x, path = draw(2, 8, 8, 32), tmp_path / "small"
    small = quantize_pretrained(
        function, params, [x, x], weight_bits=8, logits=False, show_progress=False
    )
    assert small.report.float_convolutions == ("narrow",)
    assert str(small.report).endswith("convolutions that run in float: 1")
    small.save(path)
    loaded, expected = load_pretrained(path, function), jax.jit(small.apply)(small.params, x)
    assert loaded.report == small.report
    np.testing.assert_array_equal(jax.jit(loaded.apply)(loaded.params, x), expected)

    # Without the methods, as earlier releases read the file, the weights mean the same.
    header, tensors = packed_file.read_tensors(path, (weight_file.FORMAT,), "", "")
    contents = json.loads(header["contents"])
    assert "float_convolutions" not in contents["notes"]["report"]
    for fields in contents["weights"].values():
        del fields["convolution"]
    header = {"format": header["format"], "contents": json.dumps(contents)}
    path.write_bytes(packed_file.serialize(tensors, header))
    loaded = load_pretrained(path, function)
    assert loaded.report.float_convolutions == ()
    assert 0 < error(jax.jit(loaded.apply)(loaded.params, x), expected) < 0.02


@pytest.mark.slow
@pytest.mark.skipif(not calls.register(), reason="no C++ compiler was there")
@pytest.mark.parametrize(
    "change",
    [
        {"taps": np.int32([0, -1])},
        {"taps": np.int32([0, 0, 0, 1])},
        {"axes": np.int32([0, 0, 1, 1, 0, 1])},
        {"axes": np.int32([2**29, 0, 1, 2**29, 0, 1])},
        {"rotation": np.int32(64)},
        {"bits": np.int32(4)},
        {"stepped_bits": np.int32(5)},
    ],
)
def test_the_handler_refuses_what_does_not_fit(change):
    options = {"taps": np.int32([0, 0]), "axes": np.int32([1, 0, 1] * 2), "by_pixel": True}
    options |= {"bits": np.int32(8), "rotation": np.int32(32)}
    options |= {"stepped_bits": np.int32(0), "has_codes": False}
    arrays = draw(1, 2, 2, 32), np.full(512, 128, np.uint8), np.int8([]), draw(16), draw(32)
    call = jax.ffi.ffi_call(calls.CONVOLUTION, jax.ShapeDtypeStruct((1, 2, 2, 16), np.float32))
    assert not call(*arrays, **options).any()
    with pytest.raises(Exception, match=r"wrong sizes|do not fit"):
        call(*arrays, **options | change).block_until_ready()
