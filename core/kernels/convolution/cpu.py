"""The call of the native kernel for convolutions with packed codes; see cpp/convolution.cpp."""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ..cpp import calls
from ..matmul.layout import GROUP, PackedCodes
from ..matmul.smoothing import Smoothing, switch_kernel

MAX_BYTE_CODE = 63  # the largest magnitude of an 8-bit code that the kernel multiplies exactly


class Geometry(NamedTuple):
    """Where the patches of a convolution lie; all but `taps` have an entry for each spatial axis.

    Positions count the pixels of an image after it is spread by `spacings` and padded.
    """

    taps: tuple[tuple[int, ...], ...]  # positions in a patch, in the order of the weight's rows
    strides: tuple[int, ...]
    padding: tuple[int, ...]  # before the first pixel
    spacings: tuple[int, ...]  # between pixels; above 1 in a transposed convolution
    results: tuple[int, ...]  # the number of patches

    def with_height(self) -> "Geometry":
        """Turns the geometry of a sequence into an image's of height 1."""
        return Geometry(
            tuple((0, *tap) for tap in self.taps),
            (1, *self.strides),
            (0, *self.padding),
            (1, *self.spacings),
            (1, *self.results),
        )


class Rounding(NamedTuple):
    """What the kernel does to its inputs after it has smoothed them."""

    rotation: int  # the size of the Hadamard transforms; 1 for none
    by_pixel: bool  # whether each pixel is rotated and rounded by itself, or each patch as a whole
    stepped_bits: int = 0  # 2 to 4 for codes with steps, see `Stepped`; 0 for bytes
    has_codes: bool = False  # the inputs are whole numbers from -128 to 127, and stay as they are


def supports(x: jax.Array, scale: jax.Array) -> bool:
    """Whether the kernel is available, and takes the dtypes of these inputs and scales."""
    return calls.register() and x.dtype == scale.dtype == jnp.float32


def convolve(
    x: jax.Array,
    codes: PackedCodes,
    scale: jax.Array,
    smoothing: Smoothing,
    *,
    geometry: Geometry,
    rounding: Rounding,
) -> jax.Array:
    """Rounds images or sequences and convolves them, on a CPU with registered kernels.

    Args:
        x: ``[batch, height, width, channels]`` or ``[batch, time, channels]``, float32.
        codes: ``[taps x channels, out]``; in 8 bits at most `MAX_BYTE_CODE` in magnitude.
        scale: ``[1, out]``.
        smoothing: factors for the channels of a pixel, or for all inputs of a patch.
        geometry: of the patches.
        rounding: of the inputs.
    """
    is_sequence = x.ndim == 3
    if is_sequence:
        x, geometry = x[:, None], geometry.with_height()
    # The kernel takes whole groups of inputs, each with a step in 4 bits.
    blocks, num_lines, _ = codes.lines.shape
    groups = -(-codes.shape[0] // GROUP)
    lines = jnp.pad(codes.lines, ((0, 0), (0, groups * GROUP // 4 - num_lines), (0, 0)))
    steps = codes.steps
    if steps is None:
        steps = jnp.ones((blocks, groups, GROUP) if codes.bits == 4 else 0, jnp.int8)
    y = _call(geometry, codes.shape[-1], codes.bits, rounding)(x, lines, steps, scale, smoothing)
    return y[:, 0] if is_sequence else y


@functools.lru_cache(maxsize=1024)
def _call(geometry: Geometry, outputs: int, bits: int, rounding: Rounding) -> Any:
    """Builds ``(images, *arrays of a weight) -> results``; all of them may be mapped over."""
    options = {
        "taps": np.array(geometry.taps, np.int32).ravel(),
        "axes": np.array(
            [geometry.strides, geometry.padding, geometry.spacings], np.int32
        ).T.ravel(),
        "bits": np.int32(bits),
        "by_pixel": rounding.by_pixel,
        "stepped_bits": np.int32(rounding.stepped_bits),
        "has_codes": rounding.has_codes,
    }

    def run(x: jax.Array, *weight: Any) -> jax.Array:
        result = jax.ShapeDtypeStruct((x.shape[0], *geometry.results, outputs), x.dtype)
        call = jax.ffi.ffi_call(calls.CONVOLUTION, result)
        *arrays, smoothing = weight

        def kernel(factors: jax.Array, rotation: int) -> jax.Array:
            return call(x, *arrays, factors, rotation=np.int32(rotation), **options)

        return switch_kernel(kernel, smoothing, rounding.rotation)

    mappable = jax.custom_batching.custom_vmap(run)

    @mappable.def_vmap
    def _(size: int, batched: list[Any], x: jax.Array, *weight: Any):
        if any(jax.tree.leaves(batched[1:])):  # The kernel runs once for each weight.
            axes = jax.tree.map(lambda has: 0 if has else None, tuple(batched))
            return jax.vmap(jax.custom_batching.sequential_vmap(run), axes)(x, *weight), True
        # One weight for all: the mapped axis is just more images.
        y = mappable(x.reshape(math.prod(x.shape[:2]), *x.shape[2:]), *weight)
        return y.reshape(size, x.shape[1], *y.shape[1:]), True

    return mappable
