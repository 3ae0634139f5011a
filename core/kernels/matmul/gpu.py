"""The product of few rows with packed codes on an NVIDIA GPU, in two Pallas kernels.

The first kernel smooths, rotates and rounds the rows. The second reads each packed byte once,
unpacks it in a register, and multiplies on tensor cores, with exact sums in int32. The first is
also of use alone, for more rows: XLA takes four kernels for its work.

The layout of `PackedCodes` suits tensor cores as it is. A line of 64 bytes is 16 words, one for
each of 16 outputs, and a word holds four successive inputs: that is one register of the left
operand of `mosaic.multiply_add`. The eight lines of a group make one instruction.

Both kernels are written for a single thread, see `mosaic`. Beyond the edge of an array, a thread
repeats the last element, so that every shape works without padding.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .. import mosaic
from ..cpp.lines import WIDE
from ..mosaic import LANES, THREADS, WARPS
from .layout import GROUP
from .operands import Format, Operands
from .smoothing import Smoothing

_WORD = 4  # bytes, so inputs in a line
_LINES = GROUP // _WORD  # of a group
_TILE = 8  # rows in one instruction of the tensor cores
_SUMS = 4  # registers in which a thread holds the result of that instruction
_EACH_BYTE = 0x01010101
_SIGN_BITS = np.uint32(0x80 * _EACH_BYTE).view(np.int32)
# Turns of a loop whose loads may be under way together. With 8, the 512 warps of 4,096 outputs ask
# for 2 MB at once, about an H100's bandwidth times its latency. Estimated, not tuned.
_MAX_UNROLL = 8


def multiply(operands: Operands, format: Format) -> jax.Array:
    """Returns the products ``[matrices, rows, out]``."""
    (matrices, rows, inputs), outputs = operands.x.shape, operands.scale.shape[-1]
    blocks = operands.lines.shape[1]
    codes, row_scales = _launch_rounding(operands.x, operands.smoothing, format.rotation, jnp.int32)

    # The second kernel has a program for each block of outputs, which it computes for all rows.
    sizes = rows, inputs, outputs
    has_picks = operands.picks is not None
    multiply_block = functools.partial(_multiply_block, sizes, format.bits, has_picks)
    registers = 8 // format.bits * -(-rows // _TILE) * _SUMS
    result = _flat(matrices * rows * outputs, jnp.float32)
    shared = _flat(registers * THREADS, jnp.int32)
    multiply_blocks = mosaic.launch(multiply_block, matrices * blocks, [result], [shared])
    words = jax.lax.bitcast_convert_type(operands.lines.reshape(-1, _WORD), jnp.int32)
    steps = [] if operands.steps is None else [operands.steps.ravel()]
    picks = [] if operands.picks is None else [operands.picks]
    (y,) = multiply_blocks(codes, row_scales, words, operands.scale.ravel(), *picks, *steps)
    return y.reshape(matrices, rows, outputs)


def round_rows(
    x: jax.Array, smoothing: Smoothing | None, rotation: int
) -> tuple[jax.Array, jax.Array]:
    """A `Rounding` of ``[matrices, rows, in]`` to int8, whose scale is NaN for a non-finite row."""
    codes, scales = _launch_rounding(x, smoothing, rotation, jnp.int8)
    return codes.reshape(x.shape), scales.reshape(*x.shape[:-1], 1)


def _launch_rounding(x: jax.Array, smoothing: Smoothing | None, rotation: int, dtype: Any) -> Any:
    """Runs the first kernel, with a program for each row; returns flat codes and scales."""
    matrices, rows, inputs = x.shape
    round_row = functools.partial(_round_row, rows, inputs, rotation)
    results = _flat(x.size // np.dtype(dtype).itemsize, dtype), _flat(matrices * rows, jnp.float32)
    launch = mosaic.launch(round_row, matrices * rows, results, [_flat(THREADS, jnp.int32)])
    return launch(x.ravel(), *(array.ravel() for array in jax.tree.leaves(smoothing)))


def _round_row(rows: int, inputs: int, rotation: int, program: jax.Array, *refs: Any) -> None:
    """Writes one row's scale and codes.

    Codes are bytes ``[matrices, rows, in]`` for XLA, or words ``[matrices, lines, rows]``.
    """
    x, *smoothing, codes, scales, shared = refs  # `smoothing` may have factors, and then flags
    matrix, row = _divide(program, rows)
    thread, lines = mosaic.thread_index(), inputs // _WORD
    turns = -(-lines // THREADS)

    def read(turn: jax.Array) -> tuple[jax.Array, list[jax.Array]]:
        """Returns a thread's line, and its four inputs after smoothing and rotation."""
        line = turn * THREADS + thread
        # Lanes rotate together, so those beyond the end repeat the whole last block.
        together = max(rotation // _WORD, 1)
        line = jnp.minimum(line, lines - together + (thread & (together - 1)))
        places = [_WORD * line + i for i in range(_WORD)]
        values = [mosaic.load(x, program * inputs + place) for place in places]
        if smoothing:
            factors = [mosaic.load(smoothing[0], matrix * inputs + place) for place in places]
            values = [value * factor for value, factor in zip(values, factors, strict=True)]
        rotated = _rotate(values, thread, rotation)
        if len(smoothing) < 2:
            return line, rotated
        is_rotated = mosaic.load(smoothing[1], thread * 0 + matrix) != 0
        return line, [jnp.where(is_rotated, *pair) for pair in zip(rotated, values, strict=True)]

    def find_largest(turn: jax.Array, largest: jax.Array) -> jax.Array:
        for value in read(turn)[1]:  # compared as integers, NaN exceeds all numbers
            magnitude = jax.lax.bitcast_convert_type(value, jnp.int32) & 0x7FFFFFFF
            largest = jnp.maximum(largest, magnitude)
        return largest

    zeros = thread * 0
    largest = _max_of_threads(_loop(turns, find_largest, zeros), thread, shared)
    clip = jax.lax.bitcast_convert_type(largest, jnp.float32)
    scale = jnp.maximum(clip * (1 / 127), 2.0**-60)  # as `quantizers.max_abs(8)` has it
    inverse = 1 / scale
    not_finite = clip - clip  # NaN for such a row, which then reaches all its outputs; else 0
    mosaic.store(scales, zeros + program, scale + not_finite)

    def write_codes(turn: jax.Array, _: None) -> None:
        line, values = read(turn)
        rounded = [jnp.round(value * inverse).astype(jnp.int32) for value in values]
        if codes.dtype == jnp.int8:
            for i, code in enumerate(rounded):
                mosaic.store(codes, program * inputs + _WORD * line + i, code.astype(jnp.int8))
            return
        word = zeros
        for i, code in enumerate(rounded):
            word |= (code & 0xFF) << 8 * i
        mosaic.store(codes, (matrix * lines + line) * rows + row, word)

    _loop(turns, write_codes, None)


def _rotate(values: list[jax.Array], thread: jax.Array, size: int) -> list[jax.Array]:
    """Runs the fast Hadamard transform on blocks of 1, or 4 to 128 inputs; a thread has four."""
    if size == 1:
        return values
    # Two stages of butterflies lie within a thread, and the others between lanes.
    a, b, c, d = values
    a, b, c, d = a + b, a - b, c + d, c - d
    values = [a + c, b + d, a - c, b - d]
    for distance in _powers_of_two_below(size // _WORD):
        sign = jnp.where(thread & distance == 0, 1.0, -1.0)
        values = [mosaic.exchange(value, distance) + sign * value for value in values]
    return values


def _max_of_threads(value: jax.Array, thread: jax.Array, shared: Any) -> jax.Array:
    """Returns the largest value of all threads, in each of them."""
    for distance in _powers_of_two_below(LANES):
        value = jnp.maximum(value, mosaic.exchange(value, distance))
    mosaic.store(shared, thread, value)
    mosaic.synchronize()
    for warp in range(1, WARPS):
        value = jnp.maximum(value, mosaic.load(shared, thread ^ (warp * LANES)))
    return value


def _multiply_block(
    sizes: tuple[int, int, int], bits: int, has_picks: bool, program: jax.Array, *refs: Any
) -> None:
    """Writes the outputs of one block, for all rows. Each warp sums every fourth group."""
    rows, inputs, outputs = sizes
    codes, row_scales, words, scales, *optional, y, shared = refs
    steps = optional[1:] if has_picks else optional
    halves, tiles, groups = 8 // bits, -(-rows // _TILE), inputs // GROUP
    width = halves * WIDE
    blocks = -(-outputs // width)
    matrix, block = _divide(program, blocks)
    pick = optional[0][matrix] if has_picks else matrix
    thread = mosaic.thread_index()
    warp, lane = _divide(thread, LANES)
    g, t = _divide(lane, 4)  # as in `mosaic.multiply_add`

    def add_group(turn: jax.Array, sums: list[list[jax.Array]]) -> list[list[jax.Array]]:
        wanted = turn * WARPS + warp
        group = jnp.minimum(wanted, groups - 1)
        group_of_words = (pick * blocks + block) * groups + group
        first_word = (group_of_words * _LINES + t) * WIDE + g
        packed = [mosaic.load(words, first_word + i % 2 * 8 + i // 2 * 4 * WIDE) for i in range(4)]

        weights = []
        for half in range(halves):
            first_step = group_of_words * width + half * WIDE + g
            step = [mosaic.load(steps[0], first_step + i) if steps else 1 for i in (0, 8)]
            weights.append([_unpack(packed[i], bits, half, step[i % 2]) for i in range(4)])

        added = []
        line = (matrix * groups + group) * _LINES + t
        for tile in range(tiles):
            row = jnp.minimum(tile * _TILE + g, rows - 1)
            x = [mosaic.load(codes, (line + i) * rows + row) for i in (0, 4)]
            if groups % WARPS:  # a group that is repeated must not count again
                x = [jnp.where(wanted < groups, word, 0) for word in x]
            for half in range(halves):
                added.append(mosaic.multiply_add(weights[half], x, sums[tile * halves + half]))
        return added

    zeros = [[thread * 0] * _SUMS] * (tiles * halves)
    sums = _loop(-(-groups // WARPS), add_group, zeros)
    for register, value in enumerate(jax.tree.leaves(sums)):
        mosaic.store(shared, register * THREADS + thread, value)
    mosaic.synchronize()

    # Now neighboring threads take neighboring outputs, and add up what the four warps have found.
    for first in range(0, rows * width, THREADS):
        row, column = _divide(first + thread, width)
        row = jnp.minimum(row, rows - 1)
        column = jnp.minimum(column, outputs - 1 - block * width)
        place = _place_of_sum(row, column, halves)
        total = sum(mosaic.load(shared, place + other * LANES) for other in range(WARPS))
        row, output = matrix * rows + row, block * width + column
        scale = mosaic.load(row_scales, row) * mosaic.load(scales, matrix * outputs + output)
        mosaic.store(y, row * outputs + output, jnp.asarray(total, jnp.float32) * scale)


def _unpack(word: jax.Array, bits: int, half: int, step: jax.Array | int) -> jax.Array:
    """Unpacks the low or high half of each byte to four signed bytes, codes times their step."""
    if bits == 8:
        # Flipping the highest bit takes the offset of 128 from each byte.
        return word ^ _SIGN_BITS
    nibbles = (word >> 4 * half) & (0xF * _EACH_BYTE)
    step = step if isinstance(step, int) else step.astype(jnp.int32)
    # Each byte becomes (nibble - 8) step + 128. That lies between 8 and 248, so one multiplication
    # serves all four without a carry; flipping the highest bit then takes off the 128.
    shifted = (nibbles - 8 * _EACH_BYTE) * step + _SIGN_BITS
    return shifted ^ _SIGN_BITS


def _place_of_sum(row: jax.Array, column: jax.Array, halves: int) -> jax.Array:
    """Finds where the first warp has put a sum in shared memory [tiles, halves, 4, threads]."""
    tile, row = _divide(row, _TILE)
    half, column = _divide(column, WIDE)
    t, is_odd = _divide(row, 2)
    is_lower, g = _divide(column, 8)
    register = (tile * halves + half) * _SUMS + 2 * is_lower + is_odd
    return register * THREADS + 4 * g + t


def _loop(turns: int, body: Callable[[jax.Array, Any], Any], state: Any) -> Any:
    """Runs `jax.lax.fori_loop` from 0, unrolled; Mosaic GPU itself unrolls only by divisors."""
    unroll = min(turns, _MAX_UNROLL)
    whole = turns - turns % unroll
    state = jax.lax.fori_loop(0, whole, body, state, unroll=unroll)
    return jax.lax.fori_loop(whole, turns, body, state, unroll=True) if whole < turns else state


def _divide(index: jax.Array, size: int) -> tuple[jax.Array, jax.Array]:
    """Computes `divmod` of indices that are not negative, without the corrections of the sign."""
    return jax.lax.div(index, np.int32(size)), jax.lax.rem(index, np.int32(size))


def _powers_of_two_below(limit: int) -> list[int]:
    return [2**power for power in range(limit.bit_length() - 1)]


def _flat(size: int, dtype: Any) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct((size,), dtype)
