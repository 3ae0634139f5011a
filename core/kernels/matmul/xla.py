"""Matmuls of rows that are rounded to 8 bits with packed codes, which XLA unpacks."""

import functools

import jax
import jax.numpy as jnp

from ..integers import exact_sums, skip_nan_search
from .layout import PackedCodes
from .operands import Format, Operands


def multiply_unpacked(operands: Operands, format: Format) -> jax.Array:
    """Computes in XLA what the kernels do: the products ``[matrices, rows, out]``."""
    codes, row_scales = format.rounding(operands.x, operands.smoothing, format.rotation)
    if (floats := find_floats(operands)) is not None:
        return multiply_codes_by_floats(codes, row_scales, floats)
    weights = take_matrices(operands, format).unpack_for_product(codes)
    multiply = functools.partial(exact_sums, w=weights, max_abs_x=127, max_abs_w=128)
    return skip_nan_search(multiply, codes) * (row_scales * operands.scale)


def multiply_codes_by_floats(
    codes: jax.Array, row_scales: jax.Array, floats: jax.Array
) -> jax.Array:
    """Multiplies quantized rows by a float matrix; their 8 bits are exact in bfloat16 too."""
    sums = jnp.matmul(codes.astype(floats.dtype), floats, preferred_element_type=row_scales.dtype)
    return sums * row_scales


def find_floats(operands: Operands) -> jax.Array | None:
    """Returns the unpacked matrices if they are floats, which differ from the packed ones."""
    unpacked = operands.unpacked
    is_float = unpacked is not None and jnp.issubdtype(unpacked.dtype, jnp.floating)
    return unpacked if is_float else None


def multiply_by_sums(operands: Operands, format: Format) -> jax.Array:
    """Computes the same products as sums, into which a GPU's compiler fuses the unpacking."""
    codes, row_scales = format.rounding(operands.x, operands.smoothing, format.rotation)
    weights = take_matrices(operands, format).unpack_in_order().astype(jnp.int32)
    matrices, _, groups, lines, *_ = weights.shape

    def multiply_row(row: jax.Array) -> jax.Array:
        terms = row.astype(jnp.int32).reshape(matrices, 1, groups, lines, 1, 1, 4) * weights
        return terms.sum((2, 3, 6)).reshape(matrices, -1)[:, : operands.scale.shape[-1]]

    sums = jnp.stack([multiply_row(row) for row in jnp.unstack(codes, axis=1)], axis=1)
    flaws = 0 * codes.sum(-1, keepdims=True)  # integers have no NaN
    return (sums + flaws) * (row_scales * operands.scale)


def take_matrices(operands: Operands, format: Format) -> PackedCodes:
    """Returns the matrix of each product, ``[matrices, in, out]``."""
    operands = operands.picked()
    (matrices, _, inputs), outputs = operands.x.shape, operands.scale.shape[-1]
    codes = PackedCodes(operands.lines, (matrices, inputs, outputs), format.bits, operands.steps)
    return codes if operands.unpacked is None else codes.with_copy(operands.unpacked)
