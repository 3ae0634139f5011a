"""Depthwise convolutions, in which each output sees a single channel of the input.

XLA's CPU convolves them group by group, which takes 20 to 100 times as long as their arithmetic.
Written as a sum of shifted copies of the input, they become one loop over vectors of channels.
"""

import functools
import math
import operator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

_MAX_TAPS = 81  # each is a term of the sum, which makes a larger kernel slow to compile


def convolve(x: jax.Array, kernel: jax.Array, **options: Any) -> jax.Array:
    """`jax.lax.conv_general_dilated` with named options; fast on a CPU if it is depthwise."""
    traced = jax.make_jaxpr(functools.partial(jax.lax.conv_general_dilated, **options))(x, kernel)
    return bind(x, kernel, traced.eqns[-1].params)


def bind(x: jax.Array, kernel: jax.Array, options: Any) -> jax.Array:
    """As `convolve`, with the parameters of the primitive, as a jaxpr holds them."""
    in_xla = functools.partial(jax.lax.conv_general_dilated_p.bind, **options)
    if not _suits(x, kernel, options):
        return in_xla(x, kernel)
    as_sum = functools.partial(_add_shifted, options=options)
    return jax.lax.platform_dependent(x, kernel, cpu=as_sum, default=in_xla)


def _suits(x: jax.Array, kernel: jax.Array, options: Any) -> bool:
    _, inputs_axis, *tap_axes = options["dimension_numbers"].rhs_spec
    return (
        kernel.shape[inputs_axis] == 1 == options["batch_group_count"]
        and options["feature_group_count"] > 1
        and all(isinstance(size, int) for size in x.shape[1:])  # else it may be a symbol
        and 0 < math.prod(kernel.shape[axis] for axis in tap_axes) <= _MAX_TAPS
        and x.dtype == kernel.dtype == jnp.float32
        and options["preferred_element_type"] in (None, jnp.float32)
        and not jax.typeof(x).sharding.mesh.explicit_axes
    )


def _add_shifted(x: jax.Array, kernel: jax.Array, options: Any) -> jax.Array:
    """The convolution as a sum over its taps."""
    image_axes, (outputs_axis, inputs_axis, *tap_axes), result_axes = options["dimension_numbers"]
    x = x.transpose(image_axes[0], *image_axes[2:], image_axes[1])  # channels last
    kernel = kernel.transpose(*tap_axes, inputs_axis, outputs_axis)
    edges = zip(options["padding"], options["lhs_dilation"], strict=True)
    padding = [(0, 0, 0), *((*ends, spacing - 1) for ends, spacing in edges), (0, 0, 0)]
    # Fused with the padding, whatever computes `x` would run element by element.
    x = jax.lax.optimization_barrier(x)
    padded = jax.lax.pad(x, jnp.zeros((), x.dtype), padding)

    strides, dilations = np.array(options["window_strides"]), np.array(options["rhs_dilation"])
    taps, channels = kernel.shape[:-2], x.shape[-1]
    reach = (np.array(taps) - 1) * dilations
    sizes = np.maximum((np.array(padded.shape[1:-1]) - reach - 1) // strides + 1, 0)

    def multiply(tap: tuple[int, ...]) -> jax.Array:
        starts = np.array(tap) * dilations
        window = map(slice, starts.tolist(), (starts + sizes * strides).tolist(), strides.tolist())
        shifted = padded[:, *window, :, None]
        return shifted * kernel[tap].reshape(*[1] * (x.ndim - 1), channels, -1)

    y = functools.reduce(operator.add, map(multiply, np.ndindex(taps)))
    y = jnp.moveaxis(y.reshape(*y.shape[:-2], kernel.shape[-1]), -1, 1)
    return y.transpose(np.argsort(result_axes))
