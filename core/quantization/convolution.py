"""Convolutions of float or quantized images, efficient for one learner or many.

    y[n, i, j, o] = sum_{a, b, c} x[n, s i + a - p, s j + b - p, c] w[a, b, c, o]

As in `tensor`, codes are multiplied and summed exactly in integers, then scaled once. Zero padding
is exact too: zero is a level of every quantizer.

A depthwise convolution is that of `core.depthwise`, and a few groups are computed in turn. On
a CPU both are several times faster than XLA's grouped convolution, also when several learners are
simulated on one device. There a 1x1 convolution is a matmul: two to ten times faster, with
gradients.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from .. import depthwise
from ..jax_tools.lasting_derivatives import lasting_vjp
from ..kernels.integers import max_contraction
from .cpu_convolution import cpu_convolution
from .precision import in_model_dtype
from .tensor import Quantized, Tensor, dequantize, mark

FEW_GROUPS = 4  # groups that are computed one by one


def convolve(
    x: Tensor,
    kernel: Tensor,
    *,
    stride: int = 1,
    padding: int = 0,
    groups: int = 1,
    name: str = "",
    dtype: Any = None,
) -> jax.Array:
    """The convolution of images with a kernel, in integers where both are quantized.

    Args:
        x: ``[batch, height, width, in]``; codes must have one scale.
        kernel: ``[height, width, in / groups, out]``; codes must have one scale, or one per output
            (`granularity.FILTER`).
        stride: s, along both axes.
        padding: p, zeros on each side of the image.
        groups: number of channel groups; must divide `in` and `out`.
        name: path of the kernel, for the audit.
        dtype: in which the float model convolves. If it is bfloat16, accelerators use it for
            dequantized operands and for gradients.

    Returns:
        ``[batch, height', width', out]`` in float32, or the dtype of two plain arrays.

    Example:
        >>> from gossamer.core.quantization.convolution import convolve
        >>> images, kernel = jnp.ones((1, 4, 4, 2)), jnp.ones((3, 3, 2, 5))
        >>> convolve(images, kernel, padding=1).shape
        (1, 4, 4, 5)
    """
    channels, outputs = x.shape[-1], kernel.shape[-1]
    if channels % groups or outputs % groups or kernel.shape[2] * groups != channels:
        raise ValueError(
            "`kernel` must be of shape [height, width, in / groups, out], and `groups` must divide "
            f"both channel counts, got shape {kernel.shape} in {groups} groups for images of "
            f"{channels} channels."
        )
    run = functools.partial(_convolve, stride=stride, padding=padding, groups=groups)
    return convolve_by(run, x, kernel, groups=groups, name=name, dtype=dtype)


def convolve_by(
    run: Callable[..., jax.Array],
    x: Tensor,
    kernel: Tensor,
    *,
    groups: int = 1,
    name: str = "",
    dtype: Any = None,
) -> jax.Array:
    """As `convolve`, with the convolution itself computed by `run`.

    `run` is bilinear: ``[batch, ..., in]``, ``[..., in / groups, out]`` -> ``[batch, ..., out]``.
    `dtype` is the one in which the float model convolves, see `precision`.
    """
    with mark(name, kernel, x):
        if not (isinstance(x, Quantized) and isinstance(kernel, Quantized)):
            return in_model_dtype(run, dtype)(dequantize(x), dequantize(kernel))
        _check_scales(x, kernel, groups)
        return _exact(x, kernel, run, dtype)


@functools.partial(lasting_vjp, nondiff_argnums=(2, 3))
def _exact(x: Quantized, kernel: Quantized, run: Callable[..., jax.Array], dtype: Any) -> jax.Array:
    del dtype  # of the gradients; a convolution in bfloat16 would round the sums
    # As in `tensor.matmul`, the residuals for the gradient are the operands, not the sums.
    codes_x, codes_w = x.codes.astype(jnp.float32), kernel.codes.astype(jnp.float32)
    *window, channels, _ = kernel.shape
    longest = max_contraction(x.max_abs_code, kernel.max_abs_code, jnp.float32)
    step = max(longest // math.prod(window), 1)
    # Sums too long to be exact in float32 are split, and the exact parts added in this order.
    slices = [slice(start, start + step) for start in range(0, channels, step)]
    if len(slices) == 1:
        sums = run(codes_x, codes_w)
    else:
        parts = (run(codes_x[..., part], codes_w[..., part, :]) for part in slices)
        sums = functools.reduce(jnp.add, parts)
    scale = x.scale.reshape(()) * kernel.scale.reshape(-1)
    return sums * scale.reshape((1,) * (sums.ndim - 1) + (-1,))


def _exact_backward(run: Callable[..., jax.Array], dtype: Any, operands: Any, gradient: jax.Array):
    def of_numbers(x: Quantized, kernel: Quantized) -> jax.Array:
        return in_model_dtype(run, dtype)(dequantize(x), dequantize(kernel))

    return jax.vjp(of_numbers, *operands)[1](gradient)


_exact.defvjp(
    lambda x, kernel, run, dtype: (_exact(x, kernel, run, dtype), (x, kernel)), _exact_backward
)


def _convolve(x: jax.Array, kernel: jax.Array, *, stride: int, padding: int, groups: int):
    if groups == x.shape[-1] == kernel.shape[-1] > 1:  # depthwise, and fast in float32 alone
        wide = jnp.promote_types(x.dtype, jnp.float32)
        return _dense(x.astype(wide), kernel.astype(wide), stride, padding, groups).astype(x.dtype)
    if 1 < groups <= FEW_GROUPS:
        pairs = zip(jnp.split(x, groups, axis=-1), jnp.split(kernel, groups, axis=-1), strict=True)
        parts = [_dense(*pair, stride, padding, 1) for pair in pairs]
        return jnp.concatenate(parts, axis=-1)
    return _dense(x, kernel, stride, padding, groups)


def _dense(x: jax.Array, kernel: jax.Array, stride: int, padding: int, groups: int) -> jax.Array:
    plain = functools.partial(
        depthwise.convolve,
        window_strides=(stride, stride),
        padding=[(padding, padding)] * 2,
        dimension_numbers=("NHWC", "HWIO", "NHWC"),
        feature_group_count=groups,
    )
    if groups > 1:
        return plain(x, kernel)
    if kernel.shape[:2] == (1, 1) and padding == 0:  # as a product it aborts XLA's GPU compiler
        cpu = functools.partial(_pointwise, stride=stride)
    else:
        cpu = functools.partial(cpu_convolution, stride=stride, padding=padding)
    return jax.lax.platform_dependent(x, kernel, cpu=cpu, default=plain)


def _pointwise(x: jax.Array, kernel: jax.Array, stride: int) -> jax.Array:
    x = x[:, ::stride, ::stride]
    return (x.reshape(-1, x.shape[-1]) @ kernel[0, 0]).reshape(*x.shape[:-1], -1)


def _check_scales(x: Quantized, kernel: Quantized, groups: int) -> None:
    if x.scale.size != 1:
        raise ValueError(
            f"`x` must have one scale for the entire tensor, got scales of shape {x.scale.shape}. "
            "Quantize the input activations of a convolution with `blocks=TENSOR`."
        )
    shape = kernel.scale.shape
    if kernel.scale.size != 1 and shape != (*[1] * (kernel.ndim - 1), kernel.shape[-1]):
        raise ValueError(
            "`kernel` must have either a single scale or one for each output, got scales of shape "
            f"{shape}. Quantize convolution kernels with `blocks=TENSOR` or `blocks=FILTER`."
        )
    terms = math.prod(kernel.shape[:-2]) * (1 if groups == 1 else kernel.shape[-2])
    longest = max_contraction(x.max_abs_code, kernel.max_abs_code, jnp.float32)
    if terms > longest:
        raise ValueError(
            f"`kernel` must have at most {longest} weights in the sum for each output channel, got "
            f"{terms}. With {kernel.bits}-bit weights and {x.bits}-bit activations, longer sums "
            "are not exact in float32. Use fewer bits, or leave this layer in float."
        )
