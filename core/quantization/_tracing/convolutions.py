"""Convolves with packed weights in integers, by the methods of `convolution_methods`.

Without the native kernels, and on other platforms, XLA rounds the inputs in the same way.
"""

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.lax import ConvDimensionNumbers
from jax.tree_util import Partial

from ...jax_tools.lasting_derivatives import lasting_jvp
from ...kernels.choice import choose
from ...kernels.convolution import cpu as convolution
from ...kernels.matmul.layout import GROUP, PackedCodes
from ...kernels.matmul.smoothing import Smoothing, factors_of, split, with_factors
from ..precision import in_model_dtype
from ..quantizer import Params, Quantizer
from ..tensor import Quantized, dequantize, mark, unmarked_matmul
from .convolution_methods import FLOAT, MAX_NATIVE_AXES, PIXELS, count_channels, order_taps
from .stored import (
    Stored,
    count_stepped_bits,
    is_fused,
    quantize_activations,
    rotate,
    smooth_and_rotate,
)

Places = tuple[Any, np.ndarray, np.ndarray]  # the matrix, rows and columns that a product uses


class Window(NamedTuple):
    """How an ungrouped convolution moves over its input, along each spatial axis."""

    shape: tuple[int, ...]  # taps
    strides: tuple[int, ...]
    padding: tuple[tuple[int, int], ...]
    spacings: tuple[int, ...]  # between the input's pixels, XLA's `lhs_dilation`
    dilations: tuple[int, ...]  # between taps, XLA's `rhs_dilation`

    @classmethod
    def of(cls, options: Any, shape: Sequence[int]) -> "Window":
        """Reads the parameters of a `conv_general_dilated` with `shape` taps on each axis."""
        names = "window_strides", "padding", "lhs_dilation", "rhs_dilation"
        return cls(tuple(shape), *(tuple(options[name]) for name in names))

    def count_patches(self, sizes: Sequence[int]) -> tuple[int, ...]:
        """Returns the spatial shape of the result, for an input of the spatial shape `sizes`."""
        return tuple(
            max(0, ((size - 1) * spacing + sum(ends) - (taps - 1) * dilation) // stride + 1)
            for size, taps, stride, ends, spacing, dilation in zip(sizes, *self, strict=True)
        )


class _Plan(NamedTuple):
    """All that is static about a convolution in integers."""

    window: Window
    tap_order: tuple[int, ...]  # for each tap of the window, its place among the weight's taps
    rotation: int
    by_pixel: bool
    quantizer: Quantizer | None  # a fused one; None if the inputs are codes already
    dtype: Any  # in which the float model convolves


def convolve(
    x: jax.Array,
    stored: Stored,
    method: str,
    places: Places,
    window: Window,
    rounding: tuple[Quantizer, Params],
    name: str,
    dtype: Any,
) -> jax.Array | None:
    """Convolves ``[batch, ..., channels]`` in integers; None if the method does not fit.

    `rounding` is a fused quantizer, or one with a single scale and its clips. `name` labels the
    product for the audit. `dtype` is the one in which the float model convolves.
    """
    assert stored.layout is not None
    channels, by_pixel, (quantizer, clips) = x.shape[-1], method == PIXELS, rounding
    tap_order = order_taps(stored.layout, channels, *places[1:])
    if (
        method == FLOAT
        or tap_order is None
        or not 0 < len(window.shape) <= MAX_NATIVE_AXES
        or not all(window.count_patches(x.shape[1:-1]))
        or (by_pixel and channels != count_channels(stored.layout))
    ):
        return None
    codes, smoothing, numbers = _select_matrix(stored, places[0])
    if smoothing is None:
        smoothing = jnp.ones(math.ceil(codes.shape[0] / GROUP) * GROUP, codes.scale.dtype)
    if by_pixel:  # The mean gives all taps the same gradient, so they stay equal in training.
        smoothing = with_factors(smoothing, factors_of(smoothing).reshape(-1, channels).mean(0))
    fused = quantizer if is_fused(quantizer) else None
    plan = _Plan(window, tap_order, stored.rotation, by_pixel, fused, dtype)
    x = x.astype(factors_of(smoothing).dtype)
    inputs = Quantized(x, jnp.ones((), x.dtype)) if fused else quantizer.codes(clips, x)
    with mark(name, stored.codes, Quantized(x, x, quantizer.bits)):
        return _convolve_once_traced(plan, inputs, codes, smoothing, numbers)


def gather_patches(x: jax.Array, window: Window) -> jax.Array:
    """Returns the input patch of each output pixel (im2col), ``[batch, ..., taps, in]``."""
    edges = zip(window.padding, window.spacings, strict=True)
    padding = [(0, 0, 0), *((*ends, spacing - 1) for ends, spacing in edges), (0, 0, 0)]
    x = jax.lax.pad(x, jnp.zeros((), x.dtype), padding)
    # Flat indices of each window's first pixel, and of the window's pixels relative to that.
    corners, taps = np.zeros((), int), np.zeros((), int)
    for size, width, stride, spacing in zip(
        x.shape[1:-1], window.shape, window.strides, window.dilations, strict=True
    ):
        corners = np.add.outer(corners * size, np.arange(0, size - (width - 1) * spacing, stride))
        taps = np.add.outer(taps * size, np.arange(width) * spacing)
    pixels = x.reshape(x.shape[0], -1, x.shape[-1])
    return pixels[:, jnp.asarray(corners)[..., None] + taps.reshape(*[1] * corners.ndim, -1)]


def channels_last(rank: int) -> ConvDimensionNumbers:
    """Returns the axes of images ``[batch, ..., channels]`` and of a kernel ``[..., in, out]``."""
    images = (0, rank - 1, *range(1, rank - 1))
    return ConvDimensionNumbers(images, (rank - 1, rank - 2, *range(rank - 2)), images)


def _select_matrix(stored: Stored, index: Any) -> tuple[Quantized, Any, Any]:
    """Selects the codes, smoothing and `numbers` of one matrix of a stack, by its flat index."""
    stack, packed = stored.codes.shape[:-2], cast(PackedCodes, stored.codes.codes)
    one = cast(jax.Array, dataclasses.replace(packed, shape=packed.shape[-2:]))
    scale = jnp.broadcast_to(stored.codes.scale, (*stack, 1, packed.shape[-1]))

    def select(array: jax.Array) -> jax.Array:
        return jnp.asarray(array).reshape(-1, *array.shape[len(stack) :])[index] if stack else array

    return jax.tree.map(
        select, (stored.codes.replace(one, scale), stored.smoothing, stored.numbers)
    )


@functools.partial(lasting_jvp, nondiff_argnums=(0,))
def _convolve(
    plan: _Plan, inputs: Quantized, codes: Quantized, smoothing: Smoothing, numbers: Any
) -> jax.Array:
    """Convolves in integers; the platform is chosen when the program is compiled.

    With a quantizer in the plan, `inputs` are floats of the scale 1, which are rounded here.
    `numbers` serve only the derivative.
    """
    del numbers
    # The inputs have a single scale, so it folds into the scales of the outputs.
    x, codes = inputs.codes, codes.replace(codes.codes, inputs.scale * codes.scale)
    in_xla = Partial(functools.partial(_convolve_in_xla, plan), codes, smoothing)
    in_kernel = Partial(functools.partial(_convolve_in_kernel, plan), codes, smoothing)
    has_kernel = convolution.supports(x, codes.scale)
    return choose(x, xla=in_xla, cpu=in_kernel if has_kernel else None, batch_rank=1)


@_convolve.defjvp
def _convolve_jvp(plan: _Plan, primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    # Straight-through estimator for the rounding of the inputs.
    def in_floats(
        inputs: Quantized, codes: Quantized, smoothing: Smoothing, numbers: Any
    ) -> jax.Array:
        if numbers is None:
            factors, is_rotated = split(smoothing)
            unrotated = rotate(dequantize(codes).T, plan.rotation, is_rotated).T
            numbers = unrotated * jnp.resize(factors, (len(unrotated),))[:, None]
        return _convolve_floats(plan, dequantize(inputs), numbers)

    return _convolve(plan, *primals), jax.jvp(in_floats, primals, tangents)[1]


_convolve_once_traced = jax.jit(_convolve, static_argnums=0)  # for all layers of one shape


def _convolve_in_kernel(
    plan: _Plan, codes: Quantized, smoothing: Smoothing, x: jax.Array
) -> jax.Array:
    """Convolves `x`, ``[batch, ..., channels]``, with the native C++ routine for CPUs.

    `codes` is the quantized weight: packed integers, and their scales. The routine multiplies `x`
    by the per-input factors `smoothing`, applies Hadamard transforms of size `plan.rotation`, and
    quantizes each pixel or each patch as `plan.quantizer` does. If that is None, `x` holds
    quantized integers already, which are used unchanged.
    """
    # `stepped_bits` is 0 for 8-bit inputs. For a `Stepped` quantizer, which gives each group of
    # inputs an integer multiple of one scale, it is the bit width, 2 to 4.
    stepped_bits, is_x_quantized = count_stepped_bits(plan.quantizer), plan.quantizer is None
    return convolution.convolve(
        x,
        cast(PackedCodes, codes.codes),
        codes.scale,
        smoothing,
        geometry=_find_geometry(plan, x.shape[1:-1]),
        rounding=convolution.Rounding(plan.rotation, plan.by_pixel, stepped_bits, is_x_quantized),
    )


def _convolve_in_xla(
    plan: _Plan, codes: Quantized, smoothing: Smoothing, x: jax.Array
) -> jax.Array:
    if plan.quantizer is None:
        return _convolve_codes_in_xla(plan, x, codes)
    by_method = _round_pixels_in_xla if plan.by_pixel else _round_patches_in_xla
    return by_method(plan, x, codes, smoothing)


def _find_geometry(plan: _Plan, sizes: Sequence[int]) -> convolution.Geometry:
    """Describes the patches of an input of the spatial shape `sizes` for the native kernel."""
    window = plan.window
    positions = np.array([*np.ndindex(window.shape)]) * window.dilations
    return convolution.Geometry(
        taps=tuple(map(tuple, positions[np.argsort(plan.tap_order)].tolist())),
        strides=window.strides,
        padding=tuple(before for before, _ in window.padding),
        spacings=window.spacings,
        results=window.count_patches(sizes),
    )


def _convolve_floats(plan: _Plan, x: jax.Array, matrix: jax.Array) -> jax.Array:
    """Convolves in XLA with a float matrix whose rows are in the order of the codes' rows."""
    window, taps, channels = plan.window, len(plan.tap_order), x.shape[-1]
    by_tap = matrix[: taps * channels].reshape(taps, channels, -1)[np.array(plan.tap_order)]
    kernel = by_tap.reshape(*window.shape, channels, -1).astype(x.dtype)
    options = window.strides, window.padding, window.spacings, window.dilations

    def run(x: jax.Array, kernel: jax.Array) -> jax.Array:
        return jax.lax.conv_general_dilated(x, kernel, *options, channels_last(x.ndim))

    return in_model_dtype(run, plan.dtype)(x, kernel)


def _round_rows(plan: _Plan, rows: jax.Array, smoothing: Smoothing) -> Quantized:
    """Smooths and rotates ``[rows, in]``, and rounds each row with a scale of its own."""
    assert plan.quantizer is not None
    return quantize_activations(
        plan.quantizer, {}, smooth_and_rotate(rows, smoothing, plan.rotation, plan.dtype)
    )


def _convolve_codes_in_xla(plan: _Plan, x: jax.Array, codes: Quantized) -> jax.Array:
    """Convolves inputs that are codes already, for which both methods are the same."""
    exact = plan._replace(dtype=x.dtype)  # a convolution in bfloat16 would round the sums
    sums = _convolve_floats(exact, x, codes.codes.astype(x.dtype))
    return sums * jnp.broadcast_to(codes.scale[0], sums.shape)


def _round_pixels_in_xla(
    plan: _Plan, x: jax.Array, codes: Quantized, smoothing: Smoothing
) -> jax.Array:
    """Convolves by `PIXELS`. Scales differ within a patch, so the sums are in float."""
    pixels = _round_rows(plan, x.reshape(-1, x.shape[-1]), smoothing)
    return _convolve_floats(plan, dequantize(pixels).reshape(x.shape), dequantize(codes))


def _round_patches_in_xla(
    plan: _Plan, x: jax.Array, codes: Quantized, smoothing: Smoothing
) -> jax.Array:
    """Convolves by `PATCHES`, as a product of integers."""
    patches = gather_patches(x, plan.window)[..., np.argsort(plan.tap_order), :]
    rows = patches.reshape(-1, math.prod(patches.shape[-2:]))  # [patches, taps x channels]
    rows = jnp.pad(rows, ((0, 0), (0, codes.shape[0] - rows.shape[1])))
    unpacked = codes.replace(codes.codes.astype(jnp.int8))
    smoothing = with_factors(smoothing, factors_of(smoothing)[: codes.shape[0]])
    y = unmarked_matmul(_round_rows(plan, rows, smoothing), unpacked)
    return y.reshape(*patches.shape[:-2], -1)
