"""Machine code against sums of whole numbers in NumPy, on this processor and on emulated ones."""

import ctypes
import functools
import itertools
import shutil
import struct
import subprocess
from pathlib import Path

import numpy as np
import pytest
from ml_dtypes import bfloat16
from scipy.linalg import hadamard
from scipy.special import expit, ndtr, softmax

from gossamer.core.kernels.cpp import library, numpy_calls
from gossamer.core.kernels.cpp.lines import LINE
from gossamer.speech.runtime.numpy_matmul import Site, State, Weight

from .emulation import prepare_emulation

SOURCES = [
    Path(library.__file__).with_name(f"{name}.cpp")
    for name in ("products", "numbers", "epilogue", "convolution", "depthwise", "attention")
]

needs_library = pytest.mark.skipif(library.load() is None, reason="no C++ compiler was there")


def draw(seed, low, high, *shape):
    return np.random.default_rng(seed).integers(low, high, shape, endpoint=True)


def check_attention(kernels):
    """One head, by both paths and in both types; tolerances as in the tests of `attend`."""
    random = np.random.default_rng(0)
    for queries, (dtype, error) in itertools.product(
        (3, 70), ((np.float32, 1e-5), (bfloat16, 5e-3))
    ):
        query, found = random.normal(size=(2, queries, 64)).astype(np.float32)
        key, value = random.normal(size=(2, 150, 64)).astype(dtype)
        visible = random.random((queries, 150)) < 0.7
        arrays = (x.ctypes.data for x in (query, key, value, visible, found))
        sizes = 1, queries, 150, 1, 64, queries
        kernels.attend(struct.pack("5P6i2?P", *arrays, *sizes, False, dtype == bfloat16, 0), None)
        weights = np.exp(query @ key.astype(float).T / 8) * visible
        np.testing.assert_allclose(
            found, weights @ value.astype(float) / weights.sum(1)[:, None], atol=error
        )


def check_general_attention(kernels):
    """Sizes that fill no tile, distances, hidden keys at the end, and a query that sees none."""
    random = np.random.default_rng(0)
    for queries in 3, 20:
        shapes = (queries, 36), (75, 36), (75, 44), (queries, 75), (queries, 44)
        query, key, value, bias, found = (random.normal(size=x).astype(np.float32) for x in shapes)
        visible = (random.random((queries, 75)) < 0.7) & (np.arange(75) < 30)
        visible[1] = False
        scale, fill = np.array([[[0.2]], [[-1e9]]], np.float32)
        fields = b""
        by_distance, distances = (
            random.normal(size=(n, 36)).astype("f") for n in (queries, queries + 74)
        )
        for x in query, key, value, visible, scale, bias, fill, by_distance, distances, found:
            strides = (x.shape[1], 1) if x.size > 1 else (0, 0)
            fields += struct.pack("P64x2N", x.ctypes.data, *strides)
        fields += struct.pack("36x4i?3x", queries, 75, 36, 44, True)
        general = ctypes.create_string_buffer(fields)
        kernels.attend(struct.pack("72xP", ctypes.addressof(general)), None)
        distance = np.arange(75)[None] - np.arange(queries)[:, None] + queries - 1
        products = np.einsum("qd,qkd->qk", by_distance, distances[distance].astype(float))
        scores = np.where(visible, 0.2 * (query @ key.astype(float).T + products) + bias, -1e9)
        np.testing.assert_allclose(found, softmax(scores, axis=1) @ value, atol=1e-5)


def check(products, monkeypatch):
    """Sizes that fill no block, and the largest codes."""
    monkeypatch.setattr(library, "load", lambda: products)
    for bits in (4, 8):
        most = 2 ** (bits - 1) - 1
        for rows, inputs, outputs, low, high in (
            (1, 5, 3, -7, 7),
            (9, 130, 100, -8, 7),
            (3, 1281, 33, -128, 127),
            (17, 66, 32, 0, 255),
            (16, 3, 17, -200, 55),
            (49, 128, 70, 0, 255),
            (25, 64, 40, -128, 127),  # a band of rows, and one more
            (26, 1281, 33, -128, 127),
            (2, 700, 1, -200, 55),
        ):
            x, w = draw(0, low, high, rows, inputs), draw(1, -most - 1, most, inputs, outputs)
            x[0], x[-1], w[:, 0], w[:, -1] = high, low, most, -most - 1
            expected = (x @ w).astype(np.float32)  # rounded once
            np.testing.assert_array_equal(
                numpy_calls.multiply(x, numpy_calls.pack(w, bits)), expected
            )
        for rows, inputs, outputs, groups in (
            (1, 36, 3, 1),
            (2, 7, 40, 1),
            (23, 192, 49, 3),
            (5, 200, 17, 5),
            (600, 448, 165, 1),  # in parts, and by threads
        ):
            check_numbers(bits, rows, inputs, outputs, groups)
    check_steps(products)
    check_rotations(products)
    check_convolution(products)
    check_convolution_of_codes(products)
    check_depthwise(products)
    check_epilogues(products)
    check_layer_norm(products)


def check_epilogues(kernels):
    """Few rows and many, with padding, and outputs that fill no vector; against SciPy."""
    activations = {
        library.NO_ACTIVATION: lambda x: x,
        library.RELU: lambda x: np.maximum(x, 0),
        library.GELU: lambda x: x * ndtr(x),
        library.SILU: lambda x: x * expit(x),
    }
    codes, bias = draw(0, -7, 7, 32, 71), np.float32(draw(1, -9, 9, 71))
    ones, kinds = np.ones((3, 1, 32), np.int8), (library.CODE_INPUTS, library.FLOAT_INPUTS)
    weights = (4, None), (4, ones.ctypes.data), (8, None)
    for case in itertools.product(activations, weights, (3, 37), kinds):
        activation, (bits, steps), rows, kind = case
        x, residual = np.float32(draw(2, -7, 7, rows, 32)), np.float32(draw(3, -5, 5, rows, 71))
        x[-1], residual[0, :6] = 0, [np.nan, np.inf, 1e30, -1e30, 200, -200]
        y, lines = np.empty_like(residual), numpy_calls.pack(codes, bits).lines
        arrays = (array.ctypes.data for array in (y, bias, residual))
        epilogue = ctypes.create_string_buffer(struct.pack("3Pifi", *arrays, 71, 2**-6, activation))
        sizes = bits, 32, 71, 32, ctypes.addressof(epilogue)
        weight = numpy_calls._Weight(lines.ctypes.data, steps, None, None, *sizes)
        inputs = numpy_calls._Inputs(x.ctypes.data, None, rows, kind, 1)
        kernels.project_alone(ctypes.byref(weight), ctypes.byref(inputs), numpy_calls._at(y), 1)
        expected = activations[activation]((x @ codes + bias) / 64 + residual)
        np.testing.assert_allclose(y, expected, rtol=3e-7, atol=1e-6, err_msg=str(case))


def check_layer_norm(kernels):
    """A mean that is far from zero, and a row without variance."""
    for rows, width in (2, 1), (3, 75), (100, 384):
        x, (scale, bias) = draw(0, 90, 110, rows, width), np.float32(draw(1, -3, 3, 2, width))
        x[0] = 7
        numbers, y = np.float32(x), np.empty(x.shape, np.float32)
        layer = struct.pack("2Pif", scale.ctypes.data, bias.ctypes.data, width, 0.25)
        kernels.normalize(layer, numpy_calls._at(numbers), rows, numpy_calls._at(y), None)
        standard = (x - x.mean(1)[:, None]) / np.sqrt(x.var(1)[:, None] + 0.25)
        np.testing.assert_allclose(y, standard * scale + bias, atol=1e-5)


def by_row(x):
    """Codes of 8 bits and their scales."""
    scale = np.abs(x).max(1, keepdims=True) * np.float32(1 / 127)
    return np.rint(x * (1 / scale)).astype(int), scale


def check_numbers(bits, rows, inputs, outputs, groups):
    random = np.random.default_rng(0)
    x = random.normal(size=(rows, inputs)).astype(np.float32)
    w = draw(1, -(2 ** (bits - 1)), 2 ** (bits - 1) - 1, inputs, outputs)
    scale = random.uniform(1, 2, (groups, outputs)).astype(np.float32) / 2**bits
    bias, numbers = random.normal(size=outputs), w * np.repeat(scale, inputs // groups, axis=0)
    for rounds, seen in ((True, np.multiply(*by_row(x))), (False, x)):
        found = numpy_calls.project(x, numpy_calls.pack(w, bits), scale, bias, rounds=rounds)
        # Sums of up to 448 terms near one, each rounded to 2^-24 of some 30.
        np.testing.assert_allclose(found, seen @ numbers + bias, atol=5e-5)


def check_steps(products):
    """Smoothed and rotated rows, and rows of codes, times codes with steps: exactly."""
    codes, steps = draw(0, -8, 7, 96, 64), draw(1, -15, 15, 3, 64)
    codes[:, :2], steps[:, 0], steps[:, 1] = -8, 15, -15
    whole, lines = codes * np.repeat(steps, 32, axis=0), numpy_calls.pack(codes, 4).lines
    steps = np.ascontiguousarray(steps.reshape(3, 2, 32).swapaxes(0, 1), np.int8)
    weight = numpy_calls._Weight(lines.ctypes.data, steps.ctypes.data, None, None, 4, 96, 64, 96)
    smoothing = np.float32(2.0 ** draw(2, -1, 1, 96))
    for rows in (1, *range(16, 30), 32, 33, 49):  # every number of rows in the last tile
        x, y = np.float32(draw(3, -128, 127, rows, 96)), np.empty((rows, 64), np.float32)
        x[0], x[1:2] = -128, 127
        rounded, scale = by_row(
            np.float32((x * smoothing).reshape(-1, 32) @ hadamard(32)).reshape(x.shape)
        )
        for kind, expected in (
            (library.ROUNDED_INPUTS, np.float32(rounded @ whole) * scale),
            (library.CODE_INPUTS, x @ whole),
            (library.FLOAT_INPUTS, x @ whole),
        ):
            inputs = numpy_calls._Inputs(x.ctypes.data, smoothing.ctypes.data, rows, kind, 32)
            products.project_alone(
                ctypes.byref(weight), ctypes.byref(inputs), numpy_calls._at(y), 1
            )
            np.testing.assert_array_equal(y, expected)
    check_padding()


def check_rotations(products):
    """Hadamard transforms of the sizes that run in registers, and of a larger one."""
    x, codes = np.float32(draw(0, -99, 99, 3, 1024)), draw(1, -8, 7, 1024, 5)
    smoothing, lines = np.float32(2.0 ** draw(2, -1, 1, 1024)), numpy_calls.pack(codes, 4).lines
    weight = numpy_calls._Weight(lines.ctypes.data, None, None, None, 4, 1024, 5, 1024)
    for size in 64, 128, 512:
        rotated = np.float32((x * smoothing).reshape(-1, size) @ hadamard(size))
        rounded, scale = by_row(rotated.reshape(x.shape))
        arrays, y = (x.ctypes.data, smoothing.ctypes.data), np.empty((3, 5), np.float32)
        inputs = numpy_calls._Inputs(*arrays, 3, library.ROUNDED_INPUTS, size)
        products.project_alone(ctypes.byref(weight), ctypes.byref(inputs), numpy_calls._at(y), 1)
        np.testing.assert_array_equal(y, np.float32(rounded @ codes) * scale)


def check_padding():
    """Rows of zeros give the bias, at the end, where they are skipped, as in the middle."""
    x, w, bias = draw(0, -8, 7, 6, 40), draw(1, -8, 7, 40, 35), np.float32(draw(2, -9, 9, 35))
    x[[1, 4, 5]], x[3, :-1] = 0, 0
    for rows in x, 0 * x:
        found = numpy_calls.project(
            rows, numpy_calls.pack(w, 4), np.ones((1, 35)), bias, rounds=False
        )
        np.testing.assert_array_equal(found, rows @ w + bias[None])


def check_convolution(kernels):
    """A sequence of 15 pixels with two taps, by pixel and by patch; with the largest sums."""
    x, taps = np.float32(draw(0, -99, 99, 15, 32)), np.int32([[0, 0], [0, 1]])
    x[:2] = np.eye(32)[0]  # which is rotated to a constant
    patches, smoothing = np.hstack([x[:-1], x[1:]]), np.ones(64, np.float32)
    rotated = np.float32(patches.reshape(-1, 32) @ hadamard(32))
    for (bits, most), by_pixel in itertools.product(((4, 7), (8, 63)), (True, False)):
        codes, steps = draw(1, -most - 1, most, 64, 40), draw(2, -15, 15, 2, 64)
        codes[:, 0], codes[:, 1], steps[:, :2] = most, -most - 1, 15
        whole = codes * np.repeat(steps[:, :40], 32, axis=0) if bits == 4 else codes
        lines, scales = numpy_calls.pack(codes, bits).lines, np.float32(draw(3, 1, 4, 40))
        steps = np.ascontiguousarray(steps.reshape(2, 2, 32).swapaxes(0, 1), np.int8)
        arrays = lines.ctypes.data, steps.ctypes.data, scales.ctypes.data, None
        weight = numpy_calls._Weight(*arrays, bits, 64, 40, 64)
        arrays, axes = (x, smoothing, taps), (1, 1, 1, 0, 1, 15, 14, 1, 0, 1)
        pointers = (array.ctypes.data for array in arrays)
        images = struct.pack("3P14i?15x", *pointers, 1, 32, 2, 32, *axes, by_pixel)
        y = np.empty((14, 40), np.float32)
        kernels.convolve(ctypes.byref(weight), images, numpy_calls._at(y), None)
        seen = np.multiply(*by_row(rotated.reshape(-1, 32 if by_pixel else 64))).reshape(14, 64)
        expected = seen @ whole * scales
        assert np.all(np.abs(y - expected) <= 1e-6 * np.abs(expected).max(1, keepdims=True))


def convolve_sequence(kernels, x, taps, bits, *, by_pixel, has_codes):
    """Convolves `x` [pixels, channels] with random codes; returns the result, and the weight."""
    (pixels, channels), most = x.shape, 7 if bits == 4 else 63
    inputs, patches = taps * channels, pixels - taps + 1
    codes, steps = draw(1, -most - 1, most, inputs, 40), draw(2, -15, 15, inputs // 32, 64)
    codes[:, 0], codes[:, 1], steps[:, :2] = most, -most - 1, 15
    whole = codes * np.repeat(steps[:, :40], 32, axis=0) if bits == 4 else codes
    lines = numpy_calls.pack(codes, bits).lines
    steps = np.ascontiguousarray(steps.reshape(-1, 2, 32).swapaxes(0, 1), np.int8)
    arrays = lines.ctypes.data, steps.ctypes.data, None, None
    weight = numpy_calls._Weight(*arrays, bits, inputs, 40, inputs)
    arrays = np.float32(x), np.ones(inputs, np.float32), np.int32([[0, i] for i in range(taps)])
    sizes, axes = (1, channels, taps, 1), (1, 1, 1, 0, 1, pixels, patches, 1, 0, 1)
    pointers = (array.ctypes.data for array in arrays)
    images = struct.pack("3P14i?i?7x", *pointers, *sizes, *axes, by_pixel, 0, has_codes)
    y = np.empty((patches, 40), np.float32)
    kernels.convolve(ctypes.byref(weight), images, numpy_calls._at(y), None)
    return y, whole


def check_convolution_of_codes(kernels):
    """Odd and even numbers of groups, with patches that fill no tile or chunk: exactly."""
    sizes = (5, 32, 2), (16, 32, 1), (35, 32, 3), (51, 64, 3), (215, 32, 9)
    for (pixels, channels, taps), bits, by_pixel in itertools.product(sizes, (4, 8), (True, False)):
        x = draw(0, -128, 127, pixels, channels)
        x[0], x[-1] = -128, 127  # times codes of -8, the first sum is one beyond 16 bits
        y, whole = convolve_sequence(kernels, x, taps, bits, by_pixel=by_pixel, has_codes=True)
        patches = np.hstack([x[tap : tap + len(y)] for tap in range(taps)])
        np.testing.assert_array_equal(y, patches @ whole)


def check_depthwise(kernels):
    """Channels that fill no vector, one, and several with a rest; whole numbers, so exactly."""
    for channels in 3, 5, 9, 17, 70:
        x, kernel = (
            np.float32(draw(0, -9, 9, 2, 5, 6, channels)),
            np.float32(draw(1, -9, 9, 2, 3, channels)),
        )
        y = np.empty((2, 2, 6, channels), np.float32)
        height, width = (5, 2, 2, 2, 0, 1, 1), (6, 6, 3, 1, 1, 1, 1)  # see `DepthwiseAxis`
        pointers = (array.ctypes.data for array in (x, kernel, y))
        kernels.convolve_depthwise(
            struct.pack("3P16i", *pointers, 2, channels, *height, *width), None
        )
        padded = np.pad(x, ((0, 0), (0, 0), (1, 1), (0, 0)))
        terms = (padded[:, i : i + 3 : 2, j : j + 6] * kernel[i, j] for i, j in np.ndindex(2, 3))
        np.testing.assert_array_equal(y, sum(terms))


@pytest.mark.slow
@needs_library
@pytest.mark.parametrize("name", library.SETS)
def test_products_are_exact(name, monkeypatch):
    plain, products = library.load("plain"), library.load(name)
    if products is None or not plain.runs(name.encode()):
        pytest.skip("for another processor")
    check(products, monkeypatch)


@pytest.fixture(scope="module")
def emulate(tmp_path_factory):
    """Gives the path of a library that emulates a set of instructions."""

    @functools.cache
    def build(name):
        folder = tmp_path_factory.mktemp(name)
        # Optimizing the emulation would take longer than it saves in running it.
        options = ["-std=c++17", "-O0", "-w", "-shared", "-fPIC", *prepare_emulation(name, folder)]
        subprocess.run(["c++", *options, *SOURCES, "-o", folder / "kernels.so"], check=True)
        return folder / "kernels.so"

    return build


@pytest.mark.release
@pytest.mark.parametrize("name", library.SETS[:-1])
def test_products_are_exact_on_other_processors(name, emulate, monkeypatch):
    kernels = ctypes.CDLL(str(emulate(name)))
    check(kernels, monkeypatch)
    check_attention(kernels)
    check_general_attention(kernels)


@pytest.mark.release
def test_amx_gives_the_bits_of_vnni_which_serves_if_linux_refuses(emulate, tmp_path, monkeypatch):
    x = np.random.default_rng(0).normal(size=(40, 96))
    x[20, 0] = np.nan
    # Enough for two threads, each of which must configure its registers, and for two chunks.
    rows, codes = draw(0, -128, 127, 200, 4100), draw(1, -128, 127, 4100, 50)
    monkeypatch.setattr(numpy_calls, "_cores", lambda: 2)
    convolved = {True: [], False: []}
    for is_refused, results in convolved.items():
        # A library asks once, so each answer needs a copy.
        kernels = ctypes.CDLL(str(shutil.copy(emulate("amx"), tmp_path / f"{is_refused}.so")))
        ctypes.c_bool.in_dll(kernels, "amx_is_refused").value = is_refused
        products = ctypes.c_int.in_dll(kernels, "amx_products")
        monkeypatch.setattr(library, "load", lambda kernels=kernels: kernels)
        found = numpy_calls.multiply(rows, numpy_calls.pack(codes, 8))
        np.testing.assert_array_equal(found, np.float32(rows @ codes))
        assert (products.value == 0) == is_refused
        check_steps(kernels)
        for bits, by_pixel in itertools.product((4, 8), (True, False)):
            products.value = 0
            y, _ = convolve_sequence(kernels, x, 3, bits, by_pixel=by_pixel, has_codes=False)
            results.append(y)
            assert (products.value == 0) == is_refused
        assert ctypes.c_int.in_dll(kernels, "amx_holders").value == 0
    np.testing.assert_array_equal(convolved[False], convolved[True])


@needs_library
def test_a_recursion_is_that_of_numpy(monkeypatch):
    codes = draw(0, -7, 7, 24, 96)
    scale = np.random.default_rng(1).uniform(0.02, 0.05, 96).astype(np.float32)
    z = np.random.default_rng(2).normal(size=(30, 3, 96)).astype(np.float32)
    state = State(*np.random.default_rng(3).uniform(-1, 1, (2, 3, 24)).astype(np.float32))
    site = Site(np.float32(1 / 7), -7, 7)
    expected, last = Weight(codes * scale).recur(z, site, state)
    packed, options = numpy_calls.pack(codes, 4), {"site": (7.0, -7.0, 7.0)}
    found, *ours = numpy_calls.run_lstm(z, packed, *state, scale=scale * site.scale, **options)
    np.testing.assert_allclose(found, expected, atol=2e-6)
    np.testing.assert_allclose(ours, last, atol=2e-6)

    found, *ours = numpy_calls.run_lstm(z, codes * scale, *state)
    monkeypatch.setattr(library, "load", lambda: None)
    expected, last = Weight(codes * scale).recur(z, None, state)
    np.testing.assert_allclose(found, expected, atol=2e-6)
    np.testing.assert_allclose(ours, last, atol=2e-6)


@pytest.mark.parametrize(("inputs", "boundary"), [(5, LINE), (2048, numpy_calls.HUGE_PAGE)])
def test_packed_weights_are_aligned(inputs, boundary):
    lines = numpy_calls.pack(np.ones((inputs, 2048), np.int8), 8).lines
    assert lines.ctypes.data % boundary == 0


def test_layout_of_four_bits():
    """Two outputs in a byte, 16 apart; four inputs of an output side by side; codes plus eight."""
    codes = np.zeros((5, 17), int)
    codes[1, 0], codes[1, 16], codes[4, 2] = 3, -8, 7
    (block,) = numpy_calls.pack(codes, 4).lines
    assert block.shape == (2, 64)
    assert (block[0, 1], block[1, 8]) == (11 | 0 << 4, 15 | 8 << 4)
    assert np.sum(block != 0x88) == 2


@needs_library
def test_no_pointer_is_passed_of_what_does_not_fit():
    weight, x, scale = numpy_calls.pack(draw(0, -7, 7, 24, 5), 4), np.ones((2, 24)), np.ones((2, 5))
    for arguments, name in (
        ((x[:, 1:], weight, scale), "x"),
        ((x, weight, scale[:, 1:]), "scale"),
        ((x, weight, np.ones((4, 5))), "scale"),
        ((x, weight, scale, np.ones(4)), "bias"),
        ((x, weight._replace(shape=(24, 50)), scale), "weight.lines"),
        ((x, weight._replace(lines=np.int32(weight.lines)), scale), "weight"),
    ):
        with pytest.raises(ValueError, match=f"`{name}` must"):
            numpy_calls.project(*arguments)
    with pytest.raises(ValueError, match="`hidden` must have the shape"):
        numpy_calls.run_lstm(
            np.ones((3, 2, 16)), np.ones((4, 16)), np.ones((1, 4)), np.ones((2, 4))
        )


@pytest.mark.skipif(not Path("/proc/cpuinfo").exists(), reason="needs the flags that Linux lists")
def test_the_best_kernels_that_the_processor_has_are_chosen():
    flags = set(Path("/proc/cpuinfo").read_text().split())
    needs = {
        "amx": {"avx512f", "avx512bw", "avx512_vnni", "amx_tile", "amx_int8"},
        "vnni": {"avx512f", "avx512bw", "avx512_vnni"},
        "avx512": {"avx512f", "avx512bw"},
        "avxvnni": {"avx2", "fma", "avx_vnni"},
        "avx2": {"avx2", "fma"},
        "dotprod": {"asimddp", "asimdrdm", "atomics", "crc32"},
        "plain": set(),
    }
    if (plain := library.load("plain")) is None:
        pytest.skip("the kernels were not built")
    expected = [name for name in library.SETS if needs[name] <= flags]
    assert [name for name in library.SETS if plain.runs(name.encode())] == expected
    assert library.load()._name == next(filter(None, map(library.load, expected)))._name
