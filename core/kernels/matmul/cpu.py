"""The call of the native kernel for matmuls with packed codes; see cpp/products.cpp."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..cpp import calls
from ..cpp.library import MAX_INPUTS
from .layout import PackedCodes
from .smoothing import Smoothing, switch_kernel


def supports(x: jax.Array, scale: jax.Array | None) -> bool:
    """Whether the kernel is available, and takes these inputs and scales."""
    inputs, groups = x.shape[-1], _count_groups(scale)
    # The kernel reads four inputs at a time, so each group that shares a scale needs a multiple of
    # four. It has no float64, and beyond `MAX_INPUTS` its int32 sums could overflow.
    groups_fit = groups == 1 or inputs % (4 * groups) == 0
    has_float64 = x.dtype == jnp.float64 or (scale is not None and scale.dtype == jnp.float64)
    fits = groups_fit and not has_float64 and bool(x.size) and inputs <= MAX_INPUTS
    return calls.register() and fits


def multiply(
    codes: PackedCodes,
    scale: jax.Array | None,
    smoothing: Smoothing | None,
    x: jax.Array,
    *,
    kind: int,
    rotation: int,
    stepped_bits: int,
) -> jax.Array:
    """Returns ``x @ codes * scale`` in float32, ``[..., out]``.

    Args:
        codes: one matrix ``[in, out]``.
        scale: the weight's scales, broadcastable to ``[groups, out]``; None for unscaled sums.
        smoothing: factors ``[in]`` by which the kernel multiplies the inputs.
        x: ``[..., in]``.
        kind: `library.FLOAT_INPUTS` uses `x` as it is, `ROUNDED_INPUTS` quantizes it first, and
            `CODE_INPUTS` means that it holds quantized values already. See calls.h.
        rotation: the block size of the Hadamard transform that follows the smoothing.
        stepped_bits: 2 to 4 quantizes the inputs to that width, with a step for each group.
    """
    inputs, outputs = codes.shape
    absent = np.zeros(0, np.float32)  # the kernel takes an empty array for none
    weight = (
        codes.lines,
        absent.astype(np.int8) if codes.steps is None else codes.steps,
        absent if scale is None else jnp.broadcast_to(scale, (_count_groups(scale), outputs)),
        absent if smoothing is None else smoothing,
    )
    rows = x.reshape(-1, inputs).astype(jnp.float32)
    y = _call(outputs, codes.bits, kind, rotation, stepped_bits)(rows, weight)
    return y.reshape(*x.shape[:-1], outputs)


def _count_groups(scale: jax.Array | None) -> int:
    """Counts the groups of inputs that have scales of their own."""
    return 1 if scale is None or scale.ndim < 2 else len(scale)


@functools.cache
def _call(
    outputs: int, bits: int, kind: int, rotation: int, stepped_bits: int
) -> Callable[..., jax.Array]:
    """Returns the FFI matmul ``(x [rows, in], weight) -> [rows, outputs]``, with a `vmap` rule.

    `weight` is the tuple of lines, steps, scales and smoothing factors. The other arguments are
    static options of the kernel; see `multiply`.
    """
    options = {"bits": bits, "kind": kind, "stepped_bits": stepped_bits}

    @jax.custom_batching.custom_vmap
    def call_kernel(x: jax.Array, weight: tuple[Any, ...]) -> jax.Array:
        result = jax.ShapeDtypeStruct((x.shape[0], outputs), x.dtype)
        call = jax.ffi.ffi_call(calls.MULTIPLY, result)
        *arrays, smoothing = weight

        def kernel(factors: jax.Array, rotation: int) -> jax.Array:
            attributes = jax.tree.map(np.int32, options | {"rotation": rotation})
            return call(x, *arrays, factors, **attributes)

        return switch_kernel(kernel, smoothing, rotation)

    @call_kernel.def_vmap
    def _(size: int, batched: list[Any], x: jax.Array, weight: tuple[Any, ...]):
        """The `vmap` rule: returns the result, and True since its first axis is mapped."""
        _, is_weight_batched = batched  # a flag for each array of `weight`
        if not any(jax.tree.leaves(is_weight_batched)):  # The mapped axis is just more rows.
            rows = x.reshape(math.prod(x.shape[:2]), x.shape[2])
            return call_kernel(rows, weight).reshape(*x.shape[:2], outputs), True

        # Each example has its own weight, so the kernel runs once for each.
        def multiply_one(index: jax.Array) -> jax.Array:
            def take(array: jax.Array, is_batched: bool) -> jax.Array:
                return array[index] if is_batched else array

            return call_kernel(*jax.tree.map(take, [x, weight], list(batched)))

        return jax.lax.map(multiply_one, jnp.arange(size)), True

    return call_kernel
