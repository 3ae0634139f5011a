"""Exact integer matrix products, and integer codes packed into bytes.

A quantized tensor is integer codes q times a scale, and a quantized product is always

    scale * (q_x . q_w),

never (scale_x q_x) . (scale_w q_w): the sum of integers is exact as long as

    K * max|q_x| * max|q_w| <= L

for K terms and an accumulator that holds all integers up to L: 2^24 in float32, 2^31 - 1 in int32.
Exact sums do not depend on their order, so training, evaluation and deployment agree bit for bit,
whichever of these dtypes multiplies.

Codes are packed along the contraction axis of a weight [..., in, out], so that no byte holds codes
of two output channels.  The layout is a little-endian bit stream: code i of b bits, in two's
complement, takes the bits i b ... (i + 1) b - 1 of the stream, low bits first, and bit j of the
stream is bit j mod 8, counted from the lowest, of byte j div 8.  In groups of whole bytes:

    2 bits   4 codes in 1 byte    q0 | q1 << 2 | q2 << 4 | q3 << 6
    3 bits   8 codes in 3 bytes   q0 | q1 << 3 | ... | q7 << 21, the lowest byte first
    4 bits   2 codes in 1 byte    q0 | q1 << 4
    8 bits   1 code in 1 byte     q0

Zero codes fill the last group.  ``jnp.int4`` is never stored: ``numpy.savez`` loses the dtype.
"""

import functools
import math
import operator
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.typing import ArrayLike, DTypeLike

BITS = (2, 3, 4, 8)  # widths of codes that `pack` supports
MAX_IN_BFLOAT16 = 2**8  # up to which that dtype holds all integers

# Up to which magnitudes a dtype and its accumulator hold all integers. The int8 operand +128 does
# not exist, but a bound of 128 describes the codes -128 ... 127.
_MAX_OPERAND_AND_SUM = {
    "float32": (2**24, 2**24),
    "bfloat16": (MAX_IN_BFLOAT16, 2**24),
    "int8": (2**7, 2**31 - 1),
}


def pack(codes: ArrayLike, bits: int, axis: int = -2) -> jax.Array:
    """Packs signed integer codes into bytes along one axis, as a little-endian bit stream.

    Args:
        codes: weights [..., in, out] or any other shape; integers in [-2^(bits-1), 2^(bits-1) - 1],
            of an integer or a floating dtype.  Tracers are not checked: codes out of range then
            unpack to other values.
        bits: width of a code, one of 2, 3, 4 and 8.
        axis: the axis to pack along, by default the contraction axis; -1 for a vector.

    Returns:
        uint8 array: n codes along `axis` become n * bits / 8 bytes, rounded up to whole groups.

    Example:
        >>> from gossamer.core.kernels.integers import pack
        >>> pack(np.array([1, -1, 7]), bits=4, axis=-1).tolist()
        [241, 7]
    """
    _check_bits(bits)
    axis = _checked_axis(axis, np.shape(codes), "codes")
    if not isinstance(codes, Tracer):
        _check_codes(np.asarray(codes), bits)
    return _pack(jnp.asarray(codes, jnp.int8), bits, axis)


def unpack(packed: ArrayLike, bits: int, shape: tuple[int, ...], axis: int = -2) -> jax.Array:
    """The integer codes that `pack` packed, int8.

    Args:
        packed: uint8 array from `pack`.
        bits: width of a code, one of 2, 3, 4 and 8.
        shape: shape of the codes, which the padded last group leaves ambiguous.
        axis: the axis of `shape` that was packed.

    Example:
        >>> from gossamer.core.kernels.integers import unpack
        >>> unpack(np.array([241, 7], np.uint8), bits=4, shape=(3,), axis=-1).tolist()
        [1, -1, 7]
    """
    _check_bits(bits)
    shape = tuple(operator.index(size) for size in shape)
    axis = _checked_axis(axis, shape, "shape")
    packed = jnp.asarray(packed)
    expected = (*shape[:axis], _packed_length(shape[axis], bits), *shape[axis + 1 :])
    if packed.dtype != np.uint8 or packed.shape != expected:
        raise ValueError(
            f"`packed` must be uint8 of shape {expected} for {bits}-bit codes of shape {shape} "
            f"packed along axis {axis}, got {packed.dtype} of shape {packed.shape}; give the bits, "
            "shape and axis of the call of `pack`."
        )
    return _unpack(packed, bits, shape, axis)


def max_contraction(max_abs_x: int, max_abs_w: int, dtype: DTypeLike) -> int:
    """The largest K for which a sum of K products of integers is exact: floor(L / (max|x| max|w|)).

    Float32 sums, also of bfloat16 operands, hold all integers up to L = 2^24, and int32 sums of
    int8 operands up to L = 2^31 - 1.

    Args:
        max_abs_x: bound of the magnitudes of the one operand, an integer of at least 1.  For int8,
            128 stands for the codes -128 ... 127.
        max_abs_w: bound of the magnitudes of the other operand.
        dtype: dtype of the operands: float32, bfloat16 or int8.

    Returns:
        The number of terms K; 0 if a single product may exceed L.

    Example:
        >>> from gossamer.core.kernels.integers import max_contraction
        >>> max_contraction(7, 7, jnp.float32)
        342392
    """
    dtype_name = np.dtype(dtype).name
    if dtype_name not in _MAX_OPERAND_AND_SUM:
        raise ValueError(
            f"`dtype` must be float32, bfloat16 or int8, got {dtype_name}; narrower codes are "
            "multiplied in one of these."
        )
    max_operand, max_sum = _MAX_OPERAND_AND_SUM[dtype_name]
    max_abs_x, max_abs_w = operator.index(max_abs_x), operator.index(max_abs_w)
    for argument, bound in (("max_abs_x", max_abs_x), ("max_abs_w", max_abs_w)):
        if not 1 <= bound <= max_operand:
            raise ValueError(
                f"`{argument}` must be in [1, {max_operand}], the integers that {dtype_name} holds "
                f"without gaps, got {bound}; choose a `dtype` that holds these codes."
            )
    return max_sum // (max_abs_x * max_abs_w)


def integer_matmul(
    x: ArrayLike, w: ArrayLike, *, max_abs_x: int, max_abs_w: int, dtype: DTypeLike = jnp.float32
) -> jax.Array:
    """The product x @ w of integer codes, summed without rounding.

    Operands in float32 and bfloat16 are summed in float32, those in int8 in int32.  All return the
    exact integers, hence the same bits, where K max|x| max|w| <= 2^24; beyond, only int8 is
    admitted, whose exact sum is rounded once, to the nearest float32.

    In float32 this differentiates as an ordinary dot; through int8 no gradient flows.

    Args:
        x: integer-valued codes [..., K] of dtype float32, bfloat16 or int8; K is at most
            `max_contraction`.
        w: integer-valued codes [..., K, N] of any of these dtypes; leading axes broadcast as in
            ``jnp.matmul``.
        max_abs_x: bound of the magnitudes in `x`; not checked.
        max_abs_w: bound of the magnitudes in `w`; not checked.
        dtype: dtype of the operands in the product, float32, bfloat16 or int8; which is fastest
            depends on the back end and the shape.

    Returns:
        [..., N] float32.

    Example:
        >>> from gossamer.core.kernels.integers import integer_matmul
        >>> x, w = np.full((1, 640), 7, np.int8), np.full((640, 1), -7, np.int8)
        >>> integer_matmul(x, w, max_abs_x=7, max_abs_w=7, dtype=jnp.bfloat16).tolist()
        [[-31360.0]]
    """
    longest = max_contraction(max_abs_x, max_abs_w, dtype)
    length = jnp.shape(x)[-1]
    if length > longest:
        raise ValueError(
            f"`x` must have at most {longest} codes along its last axis for exact sums of products "
            f"up to {max_abs_x} * {max_abs_w} in {np.dtype(dtype).name}, got {length}; use "
            "`dtype=jnp.int8` or codes of fewer bits, or add the products of shorter slices."
        )
    return _matmul(jnp.asarray(x), jnp.asarray(w), np.dtype(dtype))


def exact_sums(x: jax.Array, w: jax.Array, *, max_abs_x: int, max_abs_w: int) -> jax.Array:
    """The product of codes of any length: the exact sums, rounded once to float32.

    An accelerator multiplies codes of up to 8 bits on its tensor cores: in int8 if `w` has an
    integer dtype, as when deployed, and else in bfloat16, which also keeps a NaN of `w`. A CPU
    multiplies in float32, with which XLA is fastest there.
    """
    largest = max(max_abs_x, max_abs_w)
    sums = functools.partial(_matmul_in_exact_slices, bounds=(max_abs_x, max_abs_w))
    in_float32 = functools.partial(sums, dtype=jnp.float32)
    if largest > MAX_IN_BFLOAT16:
        return in_float32(x, w)
    # A bound of 128 stands for the range -128 ... 127.
    fits_int8 = jnp.issubdtype(w.dtype, jnp.integer) and largest <= 128
    on_tensor_cores = functools.partial(sums, dtype=jnp.int8 if fits_int8 else jnp.bfloat16)
    return jax.lax.platform_dependent(x, w, cpu=in_float32, default=on_tensor_cores)


def skip_nan_search(multiply: Callable[[jax.Array], jax.Array], codes: jax.Array) -> jax.Array:
    """Calls ``multiply(codes)`` for float codes of 8 bits, whose scales are maxima of magnitudes.

    An accelerator's maximum keeps NaN, so there the scales show it, and the codes go as int8. That
    saves the pass in which `exact_sums` looks for NaN among them. A CPU's maximum may skip NaN.
    """
    return jax.lax.platform_dependent(
        codes, cpu=multiply, default=lambda codes: multiply(codes.astype(jnp.int8))
    )


def _matmul_in_exact_slices(
    x: jax.Array, w: jax.Array, bounds: tuple[int, int], dtype: Any
) -> jax.Array:
    """The integer matmul x @ w as float32, split along the contraction axis to keep sums exact.

    `bounds` are the largest magnitudes in `x` and `w`, and `dtype` is that of the multiplication.
    With bounds of 128 in float32, a slice has 2^24 / 128^2 = 1,024 terms, so its sum is exact.
    A cast to integers loses NaN, which is restored by adding zero times a float that has it.
    """
    slice_length = max_contraction(*bounds, dtype)
    length = x.shape[-1]
    parts = []
    for start in range(0, max(length, 1), slice_length):  # An empty axis gives one part of zeros.
        terms = slice(start, start + slice_length)
        parts.append(_matmul(x[..., terms], w[..., terms, :], np.dtype(dtype)))
    total = functools.reduce(jnp.add, parts)
    if dtype == jnp.int8:
        if jnp.issubdtype(x.dtype, jnp.integer):
            return total
        nan_or_zero = 0 * jnp.sum(x, axis=-1, keepdims=True, dtype=jnp.float32)  # per row of `x`
        missing_axes = (1,) * (total.ndim - nan_or_zero.ndim)
        return total + nan_or_zero.reshape(missing_axes + nan_or_zero.shape)
    # Adding more than two parts in float32 rounds several times; adding them in int32 rounds once.
    fits_int32 = length * math.prod(bounds) < 2**31
    if len(parts) > 2 and fits_int32:
        integer_total = functools.reduce(jnp.add, (part.astype(jnp.int32) for part in parts))
        return integer_total.astype(jnp.float32) + 0 * total
    return total


def _check_bits(bits: int) -> None:
    if bits not in BITS:
        raise ValueError(f"`bits` must be one of {BITS}, got {bits}.")


def _checked_axis(axis: int, shape: tuple[int, ...], argument: str) -> int:
    """Returns `axis` as a non-negative index into `shape`; an error names `argument`."""
    if not -len(shape) <= axis < len(shape):
        raise ValueError(
            f"`axis` must be an axis of `{argument}` with shape {shape}, got {axis}; for a vector "
            "use axis=-1."
        )
    return axis % len(shape)


def _check_codes(codes: np.ndarray, bits: int) -> None:
    """Raises unless the codes are integers in the signed range of `bits` bits."""
    if not codes.size:
        return
    low, high = -(2 ** (bits - 1)), 2 ** (bits - 1) - 1
    wrong = [value for value in (codes.min(), codes.max()) if not low <= value <= high]
    if not wrong and not jnp.issubdtype(codes.dtype, jnp.integer):
        wrong = codes[codes != np.rint(codes)]
    if len(wrong):
        raise ValueError(
            f"`codes` must be whole numbers in [{low}, {high}] for {bits} bits, got {wrong[0]}; "
            "round and clip them first, or use more bits."
        )


def _packed_length(length: int, bits: int) -> int:
    """Bytes of the smallest number of groups, each lcm(8, bits) bits long, that hold the codes."""
    group_bits = math.lcm(8, bits)
    num_groups = (length * bits + group_bits - 1) // group_bits  # rounded up
    return num_groups * group_bits // 8


@functools.partial(jax.jit, static_argnames=("bits", "axis"))
def _pack(codes: jax.Array, bits: int, axis: int) -> jax.Array:
    """Packs int8 codes of `bits` bits into uint8 along an axis, zero-padded to whole groups."""
    padding = [(0, 0)] * codes.ndim
    length = codes.shape[axis]
    padding[axis] = (0, _packed_length(length, bits) * 8 // bits - length)
    codes = jnp.pad(codes, padding)
    # The low bits of a byte in two's complement are the code in two's complement.
    return _regroup(jax.lax.bitcast_convert_type(codes, jnp.uint8), bits, 8, axis)


@functools.partial(jax.jit, static_argnames=("bits", "shape", "axis"))
def _unpack(packed: jax.Array, bits: int, shape: tuple[int, ...], axis: int) -> jax.Array:
    """Undoes `_pack`: returns sign-extended int8 codes of `shape`, without the padding."""
    fields = jax.lax.slice_in_dim(_regroup(packed, 8, bits, axis), 0, shape[axis], axis=axis)
    # Moves the sign bit of the code to the top; the arithmetic shift back repeats it.
    return jax.lax.bitcast_convert_type(fields << (8 - bits), jnp.int8) >> (8 - bits)


def _regroup(words: jax.Array, width: int, new_width: int, axis: int) -> jax.Array:
    """Cuts uint8 words of `width` bits along `axis` into words of `new_width` bits, low bits first.

    The words [0x1, 0xF] of 4 bits become the word [0xF1] of 8 bits, and the other way round.
    """
    leading, length, trailing = words.shape[:axis], words.shape[axis], words.shape[axis + 1 :]
    bit_axis = axis + 1
    # Give each bit an element of its own, along a new axis.
    bits_shape = (*leading, length, width, *trailing)
    shifts = jax.lax.broadcasted_iota(jnp.uint8, bits_shape, bit_axis)
    repeated = jnp.broadcast_to(jnp.expand_dims(words, bit_axis), bits_shape)
    bits = (repeated >> shifts) & 1
    # Each run of `new_width` bits adds up to a new word.
    bits = bits.reshape(*leading, length * width // new_width, new_width, *trailing)
    new_shifts = jax.lax.broadcasted_iota(jnp.uint8, bits.shape, bit_axis)
    return jnp.sum(bits << new_shifts, bit_axis, dtype=jnp.uint8)


@functools.partial(jax.jit, static_argnames="dtype")
def _matmul(x: jax.Array, w: jax.Array, dtype: np.dtype) -> jax.Array:
    """Returns x @ w as float32, from operands cast to `dtype` and sums in int32 or float32."""
    # A GPU multiplies float32 in TF32 by default, which rounds operands beyond 2^11.
    precision = jax.lax.Precision.HIGHEST if dtype == jnp.float32 else None
    sum_dtype = jnp.int32 if jnp.issubdtype(dtype, jnp.integer) else jnp.float32
    product = jnp.matmul(
        x.astype(dtype), w.astype(dtype), precision=precision, preferred_element_type=sum_dtype
    )
    return product.astype(jnp.float32)
