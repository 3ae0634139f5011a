"""The product of few rows with packed codes on a TPU: XLA rounds the rows, a Pallas kernel sums.

The kernel unpacks a tile in the core's own memory, and multiplies it in bfloat16, which every
generation of TPUs can do. Codes are exact in bfloat16, and a tile is so short that its sums are
exact in float32; tiles are added in int32.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.experimental import pallas
from jax.experimental.pallas import tpu as pallas_tpu

from ..cpp.lines import LINE, WIDE
from .layout import GROUP
from .operands import Format, Operands

_WORD = 4  # bytes, so inputs in a line
_LINES = GROUP // _WORD  # of a group
_TILE_BLOCKS = 8  # whose 128 outputs fill the lanes of a vector register
_TILE_LINES = 1024  # terms of a sum: 1024 * 127 * 128 < 2^24


def multiply(operands: Operands, format: Format, *, interpret: bool = False) -> jax.Array:
    """Returns the products ``[matrices, rows, out]``; with `interpret`, on any device."""
    operands = operands.picked()
    (matrices, rows, _), outputs = operands.x.shape, operands.scale.shape[-1]
    blocks, lines = operands.lines.shape[1:3]
    halves = 8 // format.bits
    tile_blocks, tile_lines = min(blocks, _TILE_BLOCKS), min(lines, _TILE_LINES)
    tile_outputs, missing_lines = tile_blocks * WIDE, -lines % tile_lines

    # The last tile may reach beyond the matrix; what it finds there meets zeros.
    codes, row_scales = format.rounding(operands.x, operands.smoothing, format.rotation)
    row_scales += 0 * codes.sum(-1, keepdims=True)  # passes on a NaN, which integer sums lose
    # [matrices, 4, rows, lines]: one matrix for each byte of a word.
    codes = codes.astype(jnp.bfloat16).reshape(matrices, rows, lines, _WORD).transpose(0, 3, 1, 2)
    codes = jnp.pad(codes, [(0, 0)] * 3 + [(0, missing_lines)])
    # With lines innermost they fill the lanes, and four successive rows of bytes make a word.
    packed = operands.lines.mT.reshape(matrices, blocks * LINE, lines)
    arrays = [codes, packed]
    tiles = [
        pallas.BlockSpec((None, _WORD, rows, tile_lines), lambda m, out, k: (m, 0, 0, k)),
        pallas.BlockSpec((None, tile_blocks * LINE, tile_lines), lambda m, out, k: (m, out, k)),
    ]
    if operands.steps is not None:
        steps = operands.steps.reshape(matrices, blocks, -1, halves, WIDE).transpose(0, 3, 1, 4, 2)
        steps = steps.reshape(matrices, halves, blocks * WIDE, -1)
        arrays.append(jnp.pad(steps, [(0, 0)] * 3 + [(0, missing_lines // _LINES)]))
        tile = None, halves, tile_outputs, tile_lines // _LINES
        tiles.append(pallas.BlockSpec(tile, lambda m, out, k: (m, 0, out, k)))

    tile = None, halves, rows, tile_outputs
    sums = pallas.pallas_call(
        functools.partial(_add_tile, format.bits),
        jax.ShapeDtypeStruct((matrices, halves, rows, blocks * WIDE), jnp.int32),
        grid=(matrices, pallas.cdiv(blocks, tile_blocks), pallas.cdiv(lines, tile_lines)),
        in_specs=tiles,
        out_specs=pallas.BlockSpec(tile, lambda m, out, k: (m, 0, 0, out)),
        compiler_params=pallas_tpu.CompilerParams(
            dimension_semantics=("parallel", "parallel", "arbitrary")
        ),
        interpret=interpret,
    )(*arrays)
    # The outputs of a block are its low halves, and then its high ones.
    sums = sums.reshape(matrices, halves, rows, blocks, WIDE).transpose(0, 2, 3, 1, 4)
    sums = sums.reshape(matrices, rows, -1)[..., :outputs]
    return sums.astype(jnp.float32) * (row_scales * operands.scale)


def _add_tile(bits: int, codes: Any, packed: Any, *refs: Any) -> None:
    """Adds the product of a tile to `sums` ``[halves, rows, outputs]``."""
    *steps, sums = refs

    @pallas.when(pallas.program_id(2) == 0)
    def _() -> None:
        sums[...] = jnp.zeros(sums.shape, sums.dtype)

    words = pallas_tpu.bitcast(packed[...], jnp.int32)  # [outputs, lines], of four inputs each
    for half in range(8 // bits):
        step = _step_of_each_line(steps[0][half]) if steps else 1
        for byte in range(_WORD):
            unsigned = (words >> (8 * byte + bits * half)) & (2**bits - 1)
            weights = (unsigned - 2 ** (bits - 1)).astype(jnp.float32) * step
            sums[half] += _dot("rk,ok->ro", codes[byte], weights).astype(jnp.int32)


def _step_of_each_line(steps: jax.Array) -> jax.Array:
    """Repeats steps ``[outputs, groups]`` eight times; by a product, as lanes are hard to move."""
    shape = steps.shape[1], steps.shape[1] * _LINES
    group, line = (jax.lax.broadcasted_iota(jnp.int32, shape, axis) for axis in (0, 1))
    is_member = (line >= group * _LINES) & (line < (group + 1) * _LINES)
    return _dot("og,gk->ok", steps.astype(jnp.float32), is_member.astype(jnp.float32))


def _dot(subscripts: str, a: jax.Array, b: jax.Array) -> jax.Array:
    """Multiplies small integers in one pass, whatever precision the user has made the default."""
    a, b = a.astype(jnp.bfloat16), b.astype(jnp.bfloat16)
    return jnp.einsum(subscripts, a, b, precision="default", preferred_element_type=jnp.float32)
