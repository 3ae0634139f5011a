"""Expresses the convolutions of a jaxpr as ``rows @ matrices``; `products` has the terms.

A "method" is how a quantized convolution runs; see `convolution_methods`.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ... import depthwise
from ...kernels.matmul.layout import PackedCodes
from ..convolution import convolve_by
from ..granularity import CHANNEL
from ..quantizer import Quantizer
from ..tensor import Quantized, Tensor
from . import convolution_methods, convolutions
from .layouts import Axes
from .products import Product, Rounding, Use, multiply_rows, places
from .stored import BY_ROW, Stored, is_fused, read
from .views import View


def restate_convolution(options: Any, x: jax.Array, name: str, view: View, dtype: Any) -> Product:
    """Restates a convolution with channels last and a kernel ``[*spatial, in, out]``.

    In that form it is a matmul of patches (im2col): a kernel [3, 3, 8, 16] is a matrix [72, 16].
    `options` are the equation's params, `x` the images, and `view` is that of the kernel.
    """
    options = dict(options)
    image_axes, kernel_axes, result_axes = options["dimension_numbers"]
    batch_axis, channel_axis, *spatial_axes = image_axes
    x = x.transpose(batch_axis, *spatial_axes, channel_axis)
    output_axis, input_axis, *spatial_axes = kernel_axes
    view = view.transpose((*spatial_axes, input_axis, output_axis))
    options["dimension_numbers"] = convolutions.channels_last(x.ndim)
    window = convolutions.Window.of(options, view.shape[:-2])

    def rows() -> jax.Array:
        patch_size = math.prod(view.shape[:-1])
        return convolutions.gather_patches(x, window).reshape(-1, patch_size)

    # Only an ungrouped convolution is one matmul of patches.
    is_ungrouped = options["feature_group_count"] == options["batch_group_count"] == 1
    axes = Axes(stack=(), inputs=tuple(range(x.ndim - 1)), outputs=(x.ndim - 1,))
    use = Use(name, view, axes, x, rows if is_ungrouped else None, is_convolved=True)

    def run(stored: Stored, rounding: Rounding) -> jax.Array:
        y = _convolve(use, stored, rounding, window, options, dtype)
        # The result has its channels last, and goes back to the equation's order of axes.
        batch_axis, channel_axis, *spatial_axes = result_axes
        return y.transpose(np.argsort((batch_axis, *spatial_axes, channel_axis)))

    return Product(use, run)


def _convolve(
    use: Use,
    stored: Stored,
    rounding: Rounding,
    window: convolutions.Window,
    options: dict[str, Any],
    dtype: Any,
) -> jax.Array:
    """Convolves the images `use.x` with a quantized kernel, by its method if that can run here.

    `window` holds the kernel's size, strides and padding, and `options` are the equation's params.
    """
    quantizer, clips = rounding
    method = _find_method(stored, use, quantizer)
    if method and quantizer and (submatrix := places(stored.layout, use)):
        y = convolutions.convolve(
            use.x, stored, method, submatrix, window, (quantizer, clips), use.name, dtype
        )
        if y is not None:
            return y
    # The inputs stay in float if the weight's recorded method says so, or if that method would
    # have quantized them inside the native kernel (`is_fused`) but cannot run here.
    has_float_inputs = stored.convolution == convolution_methods.FLOAT or (
        stored.convolution and is_fused(quantizer)
    )
    if has_float_inputs:
        rounding = None, {}
    return _convolve_without_method(use, stored, rounding, window, options, dtype)


def _convolve_without_method(
    use: Use,
    stored: Stored,
    rounding: Rounding,
    window: convolutions.Window,
    options: dict[str, Any],
    dtype: Any,
) -> jax.Array:
    """Convolves the images `use.x` as a matmul of patches (im2col), or by XLA's convolution.

    Patches overlap, so inputs with one scale per patch must be copied into patches before they are
    quantized. All others are quantized as images, if at all, and go to XLA.
    """
    quantizer, clips = rounding
    # For activations, `CHANNEL` means one scale for each row, which is a patch here.
    if quantizer is not None and quantizer.blocks == CHANNEL:
        if use.rows is None:
            raise ValueError(
                f"{use.name} is the kernel of a grouped convolution, which does not support "
                "`CHANNEL` scales for its input activations. Use an activation quantizer with "
                "one scale per tensor (`TENSOR`)."
            )
        y = multiply_rows(use, stored, rounding, dtype)  # [patches, out]
        patches = jax.eval_shape(functools.partial(convolutions.gather_patches, use.x, window))
        batch_and_positions = patches.shape[:-2]
        return y.reshape(*batch_and_positions, -1)

    def convolve(x: jax.Array, kernel: jax.Array) -> jax.Array:
        in_kernel_dtype = options | {"preferred_element_type": None}
        return depthwise.bind(x.astype(kernel.dtype), kernel, in_kernel_dtype)

    inputs = use.x if quantizer is None else quantizer.codes(clips, use.x)
    kernel, groups = _kernel(stored, use), options["feature_group_count"]
    return convolve_by(convolve, inputs, kernel, groups=groups, name=use.name, dtype=dtype)


def _find_method(stored: Stored, use: Use, quantizer: Quantizer | None) -> str:
    """Returns how a convolution runs: "pixels", "patches", "float", or "" if no method suits it.

    `quantizer` is that of the inputs. A weight that records a method keeps it; for any other, one
    is chosen if the native kernel can read the weight.
    """
    assert stored.layout is not None and use.axes is not None  # noqa: PT018
    is_grouped = use.rows is None
    if is_grouped:
        return ""
    if stored.convolution:
        # A recorded method needs an input quantizer that the native kernel applies itself.
        return stored.convolution if is_fused(quantizer) else ""
    weight = stored.codes
    is_plain = stored.smoothing is None and not _has_scales_by_input_group(weight)
    is_packed = isinstance(weight.codes, PackedCodes)
    if not (is_plain and is_packed and convolution_methods.fits_kernel(weight, quantizer)):
        return ""
    method = convolution_methods.choose_method(stored.layout, use.view, use.axes)
    # `BY_ROW` gives each row of the matmul a scale. A row is a whole patch, not a pixel.
    if quantizer == BY_ROW and method != convolution_methods.FLOAT:
        return convolution_methods.PATCHES
    return method


def _has_scales_by_input_group(weight: Quantized) -> bool:
    """Whether the scales ``[..., groups, out]`` of a weight differ between groups of its inputs."""
    return weight.scale.ndim > 1 and weight.scale.shape[-2] > 1


def _kernel(stored: Stored, use: Use) -> Tensor:
    """Returns the kernel ``[*spatial, in, out]`` of a use, for XLA's convolution.

    It stays quantized, as integers in float32 with one scale per output, if the scales can be
    applied after the convolution. Otherwise it is dequantized.
    """
    weight, submatrix = stored.codes, places(stored.layout, use)
    # Smoothed values are in another basis, and packed ones get gradients only through `numbers`.
    is_plain = stored.smoothing is None and stored.numbers is None
    if not submatrix or not is_plain or _has_scales_by_input_group(weight):
        return read(use.view, stored, use.name)
    matrix, rows, columns = submatrix
    *stack, num_inputs, num_outputs = weight.shape
    values = weight.codes.astype(jnp.float32).reshape(-1, num_inputs, num_outputs)[matrix]

    all_scales = jnp.broadcast_to(weight.scale, (*stack, 1, num_outputs)).reshape(-1, num_outputs)
    leading_ones = [1] * (len(use.view.shape) - 1)
    scale = all_scales[matrix][columns].reshape(*leading_ones, -1)

    has_all_rows = np.array_equal(rows, range(len(values)))
    has_all_columns = np.array_equal(columns, range(num_outputs))
    if not (has_all_rows and has_all_columns):
        values = values[rows][:, columns]
    return weight.replace(values.reshape(use.view.shape), scale)
