"""The call of the native kernel for depthwise convolutions; see cpp/depthwise.cpp."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..cpp import calls
from .xla import output_spatial_shape

_MAX_SPATIAL_AXES = 2  # a sequence is an image of height 1


def supports(arrays: Sequence[Any], options: Any) -> bool:
    """Whether the kernel is available, and takes a convolution with these operands and result."""
    has_few_axes = len(options["window_strides"]) <= _MAX_SPATIAL_AXES
    return has_few_axes and all(array.size for array in arrays) and calls.register()


def convolve(x: jax.Array, kernel: jax.Array, options: Any) -> jax.Array:
    """Convolves `x` ``[batch, *spatial, in]`` with `kernel` ``[*taps, out]`` in C++.

    The C++ code knows only images with one output per channel. So each input channel is repeated
    ``out / in`` times, and a sequence becomes an image of height 1.
    """
    output_sizes = output_spatial_shape(x, kernel, options).tolist()
    channels = kernel.shape[-1]
    x = jnp.repeat(x, channels // x.shape[-1], axis=-1)
    strides = options["window_strides"]
    front_padding = [front for front, _ in options["padding"]]
    kernel_dilations, input_dilations = options["rhs_dilation"], options["lhs_dilation"]
    axis_options = list(zip(strides, front_padding, kernel_dilations, input_dilations, strict=True))
    is_sequence = len(output_sizes) == 1
    if is_sequence:
        x, kernel = x[:, None], kernel[None]
        output_sizes = [1, *output_sizes]
        axis_options = [(1, 0, 1, 1), *axis_options]  # no stride, padding or dilation in height
    result = jax.ShapeDtypeStruct((len(x), *output_sizes, channels), x.dtype)
    flat_options = np.array(axis_options, np.int32).ravel()
    y = jax.ffi.ffi_call(calls.DEPTHWISE, result)(x, kernel, axes=flat_options)
    return y[:, 0] if is_sequence else y
