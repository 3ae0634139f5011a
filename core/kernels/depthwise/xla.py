"""A depthwise convolution in elementwise operations, for XLA on a CPU."""

import functools
import operator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np


def output_spatial_shape(x: jax.Array, kernel: jax.Array, options: Any) -> np.ndarray:
    """Returns the spatial shape of the result, for operands with channels last."""
    # In XLA's options, "lhs" is the input and "rhs" the kernel.
    dilated_input = np.maximum((np.array(x.shape[1:-1]) - 1) * options["lhs_dilation"] + 1, 0)
    padded = dilated_input + np.sum(options["padding"], axis=1)
    dilated_kernel = (np.array(kernel.shape[:-1]) - 1) * options["rhs_dilation"] + 1
    return np.maximum((padded - dilated_kernel) // options["window_strides"] + 1, 0)


def convolve(x: jax.Array, kernel: jax.Array, options: Any) -> jax.Array:
    """Computes the convolution as a sum of shifted inputs, one per kernel position (tap).

    `x` is ``[batch, *spatial, in]`` and `kernel` ``[*taps, out]``. For a sequence and three taps,
    without stride or padding, ``y[t] = x[t] kernel[0] + x[t + 1] kernel[1] + x[t + 2] kernel[2]``.
    """
    output_sizes = output_spatial_shape(x, kernel, options)
    strides, dilations = np.array(options["window_strides"]), np.array(options["rhs_dilation"])
    # `pad` takes the zeros (before, after, between) the elements; those between dilate the input.
    spatial_padding = [
        (*edges, dilation - 1)
        for edges, dilation in zip(options["padding"], options["lhs_dilation"], strict=True)
    ]
    no_padding = 0, 0, 0
    padded = jax.lax.pad(x, jnp.zeros((), x.dtype), [no_padding, *spatial_padding, no_padding])

    def multiply(tap: tuple[int, ...]) -> jax.Array:
        """Returns one tap's term of the sum, ``[batch, *spatial, in, out / in]``."""
        starts = np.array(tap) * dilations
        stops = starts + output_sizes * strides
        window = map(slice, starts.tolist(), stops.tolist(), strides.tolist())
        shifted = padded[:, *window, :, None]  # [batch, *spatial, in, 1]
        # Each input channel has its own outputs: [out] -> [1, ..., 1, in, out / in].
        unit_axes = [1] * (x.ndim - 1)
        tap_weights = kernel[tap].reshape(*unit_axes, x.shape[-1], -1)
        return shifted * tap_weights

    taps = np.ndindex(kernel.shape[:-1])
    y = functools.reduce(operator.add, map(multiply, taps))
    return y.reshape(*y.shape[:-2], kernel.shape[-1])
