"""Chooses one of three methods for a convolution with packed weights.

A kernel ``[..., channels, out]`` is a matrix whose rows are the channels of each tap in turn.

    PIXELS    All taps share their smoothing factors, and rotations stay within a tap. So each pixel
              is rounded once, with a scale of its own, and patches are read in place.
    PATCHES   The native kernel gathers each patch and rounds it as one row of a product. This is
              for channels that fill no whole groups, such as 80 mel filters.
    FLOAT     XLA convolves with the dequantized weight, where integers would be slower.

Weights of a policy name no method. They take the first two if these are faster, see `fits_kernel`.
Codes of 8 bits keep to `convolution.MAX_BYTE_CODE` in the first two.
"""

import math

import numpy as np

from ...kernels.convolution import cpu as convolution
from ...kernels.cpp import library
from ...kernels.matmul.layout import GROUP
from ..granularity import TENSOR
from ..quantizer import Quantizer
from ..tensor import Quantized
from .layouts import Axes, Layout, elements
from .stored import BY_ROW
from .views import View

PIXELS, PATCHES, FLOAT = METHODS = "pixels", "patches", "float"

# What the native kernel spends, in multiplications of XLA's float32 convolution. Fitted on a core
# with AVX2 to the times of `benchmarks/quantization/convolutions.py --layers`.
_PATCH_COST = {PIXELS: 630, PATCHES: 1900}  # for each pixel of the result
_ROUNDING_COST = {PIXELS: 17, PATCHES: 21}  # for each input that is rounded
_PRODUCT_COST = 0.53  # for each multiplication by a code of 8 bits; 4 bits take two thirds of it

_STRIP = 32  # outputs that the native kernel computes together
_MAX_INPUT_CODE = 127  # the native kernel reads inputs as bytes with a sign
MAX_NATIVE_AXES = 2  # spatial ones


def choose_method(layout: Layout, view: View, axes: Axes) -> str:
    """Chooses the fastest method for a kernel ``[..., channels, out]``, a view of a weight."""
    *window, channels, outputs = view.shape
    if not 0 < len(window) <= MAX_NATIVE_AXES or not (located := layout.find(view, axes)):
        return FLOAT
    rows, columns = elements(located[1], axes.inputs), elements(located[2], axes.outputs)
    if order_taps(layout, channels, rows.ravel(), columns) is None:
        return FLOAT
    method = PIXELS if channels % GROUP == 0 and channels == count_channels(layout) else PATCHES
    return method if is_faster(method, math.prod(window), channels, outputs) else FLOAT


def is_faster(method: str, taps: int, channels: int, outputs: int) -> bool:
    """Tells whether a method should take less time than float32, in 8 bits as well as in 4."""
    padded_inputs = math.ceil(taps * channels / GROUP) * GROUP
    padded_outputs = math.ceil(outputs / _STRIP) * _STRIP
    rounded_inputs = channels if method == PIXELS else padded_inputs
    # For one pixel of the result.
    rounding = _PATCH_COST[method] + _ROUNDING_COST[method] * rounded_inputs
    return rounding + _PRODUCT_COST * padded_inputs * padded_outputs < taps * channels * outputs


def fits_kernel(of_weight: Quantizer | Quantized, of_inputs: Quantizer | None) -> bool:
    """Tells whether the native kernel can take the codes of a policy's weight and of its inputs."""
    if of_inputs is None or of_weight.max_abs_code > convolution.MAX_BYTE_CODE:
        return False
    has_byte_codes = of_inputs.blocks == TENSOR and of_inputs.max_abs_code <= _MAX_INPUT_CODE
    return has_byte_codes or of_inputs == BY_ROW


def count_channels(layout: Layout) -> int:
    """Returns the inputs of one tap, in the layout of a kernel whose method is `PIXELS`."""
    return layout.shape[layout.axes.inputs[-1]]


def order_taps(
    layout: Layout, channels: int, rows: np.ndarray, columns: np.ndarray
) -> tuple[int, ...] | None:
    """Places each tap among a weight's; None unless the weight is used whole, at most flipped."""
    inputs, outputs = layout.matrices[-2:]
    if len(rows) != inputs or inputs > library.MAX_INPUTS:
        return None
    order = rows[::channels] // channels
    has_whole_taps = np.array_equal(rows, np.add.outer(order * channels, range(channels)).ravel())
    has_all_outputs = np.array_equal(columns, range(outputs))
    return tuple(order.tolist()) if has_whole_taps and has_all_outputs else None
