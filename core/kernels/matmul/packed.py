"""The matmuls with a packed weight that a program calls; each platform gets its kernel for them.

`x` is ``[..., in]``, `codes` is one matrix ``[in, out]``, and its `scale` broadcasts to ``[groups,
out]``. Where no kernel can run, ``in_xla(x)`` computes the same: the caller knows the quantizers
that this takes. Results have no derivative.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.tree_util import Partial

from .. import integers
from ..choice import choose
from ..cpp.library import CODE_INPUTS, FLOAT_INPUTS, ROUNDED_INPUTS
from . import cpu, few_rows, xla
from .layout import PackedCodes
from .operands import Rounding, Source
from .smoothing import Smoothing


def multiply_floats(
    x: jax.Array, codes: PackedCodes, scale: jax.Array, in_xla: Partial
) -> jax.Array:
    """Multiplies floats by the dequantized weight."""
    return _multiply(FLOAT_INPUTS, x, codes, scale, in_xla)


def multiply_codes(
    x: jax.Array, codes: PackedCodes, scale: jax.Array | None, in_xla: Partial
) -> jax.Array:
    """Multiplies integers that span at most 255 by the codes, and the sums by `scale`, if any."""
    return _multiply(CODE_INPUTS, x, codes, scale, in_xla)


def exact_sums(x: jax.Array, codes: PackedCodes, *, max_abs_x: int, max_abs_w: int) -> jax.Array:
    """Computes `integers.exact_sums` with packed codes; a stack multiplies ``x[i]`` by matrix i.

    `max_abs_x` and `max_abs_w` bound the magnitudes of both operands, so that XLA can keep its sums
    from overflowing.
    """
    bounds = {"max_abs_x": max_abs_x, "max_abs_w": max_abs_w}
    if codes.ndim > 2:
        return jnp.stack([exact_sums(x[i], codes[i], **bounds) for i in range(codes.shape[0])])

    def in_xla(codes: PackedCodes, x: jax.Array) -> jax.Array:
        return integers.exact_sums(x, codes.unpack_for_product(x), **bounds)

    return multiply_codes(x, codes, None, Partial(in_xla, codes))


def round_and_multiply(
    x: jax.Array,
    codes: PackedCodes,
    scale: jax.Array,
    in_xla: Partial,
    *,
    smoothing: Smoothing | None,
    rotation: int,
    stepped_bits: int,
    rounding: Rounding | None,
    source: Source | None,
) -> jax.Array:
    """Smooths, rotates and quantizes the inputs, and multiplies them by the weight.

    Args:
        x: ``[rows, in]``.
        codes: of the weight.
        scale: of the weight.
        in_xla: computes the same from `x`.
        smoothing: factors ``[in]`` of the inputs.
        rotation: the block size of the Hadamard transform that follows the smoothing.
        stepped_bits: 2 to 4 quantizes the inputs to that width, with a step for each group; 0 to
            8 bits.
        rounding: for 8 bits with a scale for each row, which the kernels of GPUs and TPUs take;
            None for other quantizers.
        source: the stack from which `codes` were taken, if any.
    """
    accelerated = {}
    if rounding is not None:
        accelerated = few_rows.branches(x, codes, scale, smoothing, rotation, rounding, source)
    return _multiply(
        ROUNDED_INPUTS, x, codes, scale, in_xla, smoothing, rotation, stepped_bits, **accelerated
    )


def round_and_multiply_floats(
    x: jax.Array,
    floats: jax.Array,
    codes: PackedCodes | jax.Array,
    scale: jax.Array,
    *,
    smoothing: Smoothing | None,
    rotation: int,
    rounding: Rounding,
) -> jax.Array:
    """Computes `round_and_multiply` with `floats` in place of the weight, as after DropConnect."""

    def in_xla(x: jax.Array) -> jax.Array:
        return xla.multiply_codes_by_floats(*rounding(x, smoothing, rotation), floats)

    accelerated = {}
    if isinstance(codes, PackedCodes) and floats.shape == codes.shape:
        copied = codes.with_copy(floats)
        accelerated = few_rows.branches(x, copied, scale, smoothing, rotation, rounding)
    return choose(x, xla=in_xla, cuda=accelerated.get("cuda"), tpu=accelerated.get("tpu"))


def _multiply(
    kind: int,
    x: jax.Array,
    codes: PackedCodes,
    scale: jax.Array | None,
    in_xla: Partial,
    smoothing: Smoothing | None = None,
    rotation: int = 1,
    stepped_bits: int = 0,
    cuda: Callable[[jax.Array], jax.Array] | None = None,
    tpu: Callable[[jax.Array], jax.Array] | None = None,
) -> jax.Array:
    """Computes `cpu.multiply` in the form that suits the platform."""
    inputs, _ = codes.shape
    if x.shape[-1] != inputs:
        raise ValueError(f"`x` must have {inputs} features on its last axis, got shape {x.shape}.")
    in_kernel = None
    if cpu.supports(x, scale):
        options = {"kind": kind, "rotation": rotation, "stepped_bits": stepped_bits}
        in_kernel = Partial(functools.partial(cpu.multiply, **options), codes, scale, smoothing)
    return choose(x, xla=in_xla, cpu=in_kernel, cuda=cuda, tpu=tpu, batch_rank=x.ndim - 1)
