"""The layout in which the kernels read a weight of 4 or 8 bits, for NumPy and JAX.

A packed weight consists of lines: 64 bytes each, for 4 inputs and a block of 16 outputs, or 32 at
4 bits.
"""

from typing import Any

import numpy as np

LINE = 64  # bytes of four inputs, see products.cpp
WIDE = 16  # outputs in them


def pack_lines(codes: Any, bits: int, arrays: Any) -> Any:
    """Packs 4- or 8-bit values ``[..., inputs, outputs]`` into ``[..., blocks, lines, 64]``.

    This is the layout that the C++ matmul reads. A line has the 4 inputs of one output, then those
    of the next, for 16 outputs; at 4 bits, the high nibbles hold 16 more outputs. So a weight
    [8, 96] becomes [6, 2, 64] at 8 bits, and [3, 2, 64] at 4 bits. `arrays` is np or jnp.
    """
    *leading, inputs, outputs = codes.shape
    blocks, lines, _ = shape_of_lines(inputs, outputs, bits)
    values_per_byte = 8 // bits
    outputs_per_block = values_per_byte * WIDE
    padding = [(0, 0)] * len(leading)
    padding += [(0, 4 * lines - inputs), (0, blocks * outputs_per_block - outputs)]
    codes = arrays.pad(codes.astype(np.int8), padding)
    # The kernels expect unsigned values, offset by 8 or 128; the sum wraps around.
    unsigned = codes.view(np.uint8) + np.uint8(2 ** (bits - 1))
    if arrays is np:  # NumPy can view only contiguous rows as uint32.
        unsigned = np.ascontiguousarray(unsigned)

    # Merge the nibbles in uint32 words, each of four outputs. With bytes, XLA would fuse all steps
    # into the transposition below, which a CPU runs element by element: five times as long.
    words = unsigned.view(np.uint32).reshape(*leading, lines, 4, blocks, values_per_byte, WIDE // 4)
    merged = words[..., 0, :]  # the first 16 outputs of each block
    if bits == 4:
        merged = merged | (words[..., 1, :] << 4)

    # [..., lines, 4 inputs, blocks, 16 outputs] -> [..., blocks, lines, 16 outputs, 4 inputs]
    by_block = arrays.moveaxis(merged.view(np.uint8), (-2, -3), (-4, -1))
    return by_block.reshape(*leading, blocks, lines, LINE)


def shape_of_lines(inputs: int, outputs: int, bits: int) -> tuple[int, int, int]:
    """Returns the packed shape (blocks of outputs, lines of 4 inputs, 64 bytes) of a weight."""
    outputs_per_block = WIDE * 8 // bits
    blocks = (outputs + outputs_per_block - 1) // outputs_per_block  # rounded up, as are the lines
    lines = (inputs + 3) // 4
    return blocks, lines, LINE
