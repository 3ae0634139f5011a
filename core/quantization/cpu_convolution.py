"""A convolution whose backward pass on a CPU is about as fast as its forward pass.

XLA's CPU backend has a fast kernel for one axis order. JAX's gradients have other orders: they are
transposed first or, inside a loop or branch, run 30 times slower. This JVP is written so that its
transpose, the gradient, is a convolution in the fast order plus one matmul per kernel tap. That
kernel is slow with strides and on tiny images: if their windows fit the cache, they are unfolded
instead (im2col), and each of the three passes is one matmul.
"""

import functools
import math

import jax
import jax.numpy as jnp
from jax.lax import optimization_barrier

FEW_CHANNELS = 4  # as in an input image; the fast kernel is slow for so few
_TINY = 4  # pixels in a row
_CACHED = 2**20  # elements of all windows of a batch


@functools.partial(jax.custom_jvp, nondiff_argnums=(2, 3))
def cpu_convolution(x: jax.Array, kernel: jax.Array, stride: int, padding: int) -> jax.Array:
    """Convolves ``[batch, height, width, in]`` with ``[height, width, in, out]``."""
    return _convolve(x, kernel, stride, padding, "HWIO")


@cpu_convolution.defjvp
def _derivative(
    stride: int, padding: int, primals: tuple[jax.Array, ...], tangents: tuple[jax.Array, ...]
) -> tuple[jax.Array, jax.Array]:
    (x, kernel), (dx, dkernel) = primals, tangents
    fits = x.size * math.prod(kernel.shape[:2]) <= _CACHED * stride**2
    if fits and (stride > 1 or x.shape[2] <= _TINY):
        unfolded = functools.partial(_unfolded, stride=stride, padding=padding)
        return jax.jvp(unfolded, primals, tangents)
    # Barriers keep XLA from folding the transposes back into the products.
    dy = _convolve(dx, optimization_barrier(kernel.mT), stride, padding, "HWOI")
    if x.shape[-1] > FEW_CHANNELS:
        y = cpu_convolution(x, kernel, stride, padding)
        by_kernel = _tap_by_tap(x, dkernel, stride, padding)
    else:  # all taps at once (im2col)
        pixels = taps(x, kernel.shape[:2], stride, padding)
        weights, dweights = (array.reshape(-1, kernel.shape[-1]) for array in (kernel, dkernel))
        windows = jnp.concatenate(list(pixels.values()), axis=-1).reshape(-1, len(weights))
        y = (windows @ weights).reshape(dy.shape)
        by_kernel = optimization_barrier(dweights.T) @ windows.T
    return y, dy + optimization_barrier(by_kernel).T.reshape(dy.shape)


def _unfolded(x: jax.Array, kernel: jax.Array, stride: int, padding: int) -> jax.Array:
    windows = jnp.concatenate(list(taps(x, kernel.shape[:2], stride, padding).values()), axis=-1)
    y = windows.reshape(-1, windows.shape[-1]) @ kernel.reshape(-1, kernel.shape[-1])
    return y.reshape(*windows.shape[:-1], kernel.shape[-1])


def _tap_by_tap(x: jax.Array, kernel: jax.Array, stride: int, padding: int) -> jax.Array:
    """The convolution as ``[out, pixels]``; without the loop XLA keeps all taps of all layers."""
    height, width, channels, outputs = kernel.shape
    x = _pad(x, padding)
    size = (len(x), x.shape[1] - height + 1, x.shape[2] - width + 1, channels)

    @jax.checkpoint
    def product(index: jax.Array, weights: jax.Array) -> jax.Array:
        pixels = jax.lax.dynamic_slice(x, (0, index // width, index % width, 0), size)
        return weights @ pixels[:, ::stride, ::stride].reshape(-1, channels).T

    indices, weights = jnp.arange(height * width), kernel.reshape(-1, channels, outputs).mT
    zero = jnp.zeros_like(product(indices[0], weights[0]))
    return jax.lax.scan(lambda y, tap: (y + product(*tap), None), zero, (indices, weights))[0]


def taps(
    x: jax.Array, window: tuple[int, ...], stride: int, padding: int
) -> dict[tuple[int, int], jax.Array]:
    """The input pixels ``[batch, height', width', in]`` that each kernel tap multiplies."""
    height, width = window
    x = _pad(x, padding)
    rows, columns = x.shape[1] - height + 1, x.shape[2] - width + 1
    return {
        (i, j): x[:, i : i + rows : stride, j : j + columns : stride]
        for i in range(height)
        for j in range(width)
    }


def _pad(x: jax.Array, padding: int) -> jax.Array:
    return jnp.pad(x, ((0, 0), (padding, padding), (padding, padding), (0, 0)))


def _convolve(x: jax.Array, kernel: jax.Array, stride: int, padding: int, axes: str) -> jax.Array:
    edges = [(padding, padding)] * 2
    return jax.lax.conv_general_dilated(
        x, kernel, (stride, stride), edges, dimension_numbers=("NHWC", axes, "NHWC")
    )
