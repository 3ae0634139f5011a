"""The Hadamard rotation of weights before their quantization; `stored` has the equations.

The rotation gives all inputs of a block the same error, so it would turn the zeros of a causal or
pruned matrix into small weights. Hence a matrix is not rotated while at least a twentieth of its
weights are zero. Every call counts them anew, so the result depends on the current weights alone.

Taps are the spatial positions of a convolution kernel.
"""

import dataclasses
import functools
import math
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np

from ...jax_tools.jaxprs import WEIGHT_BASIS, mark_matrices
from ...kernels.matmul.layout import GROUP, PackedCodes
from ...kernels.matmul.smoothing import Smoothing, SwitchedSmoothing
from ..formats._stepped import Stepped
from ..quantizer import with_gradients_of
from ..tensor import Quantized, dequantize
from . import convolution_methods
from .editions import Edition
from .layouts import Layout
from .sharding import gather_last_axis
from .stored import UNUSED_HALVINGS, Stored, basis_blocks, show_non_finite, to_code_basis

_MAX_ROTATION = 128  # inputs; chosen by the divergence of SmolLM2-135M on validation text
# Four bits leave an error of a tenth of the typical weight, which the rotation spreads over all
# inputs. For an input whose weights are this many times smaller, the error exceeds the weights.
_MAX_UNEVENNESS = 16
MIN_WIDE_OUTPUTS = 8  # with fewer, all weights of an input can be that small by chance
# From this share of zeros on, a matrix is not rotated. Each of eight shards of a triangular matrix
# has more, and a dequantized 8-bit checkpoint has a few percent.
_MIN_SHARE_OF_ZEROS = 0.05


class Blocks(NamedTuple):
    """How a weight's input axis is divided into blocks for the Hadamard rotation."""

    padding: int  # zeros after the inputs, which fill the last group
    taps: int  # equal parts of the inputs that must be smoothed and rotated alike
    rotation: int  # inputs of one Hadamard transform


def cut_inputs(layout: Layout, convolution: str) -> Blocks:
    """Chooses the padding of a weight's input axis, and the block size of its Hadamard rotation.

    A matrix with 80 inputs is padded by 16 to whole groups, and its 96 inputs are rotated in blocks
    of 32. `convolution` is how a convolution with this weight runs, or "" for a matmul.
    """
    inputs = layout.matrices[-2]
    padding = -inputs % GROUP
    # The "pixels" method quantizes each input pixel once, which works only if all taps smooth and
    # rotate its channels alike.
    is_by_pixel = convolution == convolution_methods.PIXELS
    taps = inputs // convolution_methods.count_channels(layout) if is_by_pixel else 1
    # The rotation is the largest power of two, up to the limit, that divides the inputs of a tap.
    return Blocks(padding, taps, math.gcd((inputs + padding) // taps, _MAX_ROTATION))


def draw_signs(number: int) -> np.ndarray:
    """Returns `number` random signs, the same in every call, to apply before a Hadamard transform.

    Without them, the transform would turn a common mean of its inputs into one large outlier.
    """
    return np.random.default_rng(0).choice(np.array([-1, 1], np.float32), number)


def _find_input_factors(mean_squares: jax.Array, blocks: Blocks, edition: Edition) -> jax.Array:
    """Returns powers of two ``[..., in]`` that multiply the inputs and divide their weights.

    An input feature in small units, such as grams among kilograms, is large and has tiny weights.
    In a matrix with such an input, the factors give all inputs weights of about the same size, so
    each input's error is in proportion to its own weights. In other matrices they are exactly 1.
    An input whose weights are all zero may have any size, so it gets the smallest factor.

    Args:
        mean_squares: ``[..., in]``, of each input's weights.
        blocks: the division of the inputs. All taps get the same factors.
        edition: the rules to follow.
    """
    (*stack, inputs), (padding, taps, _) = mean_squares.shape, blocks
    mean_squares = mean_squares.reshape(*stack, taps, -1).mean(-2)  # [..., in / taps]
    # The smallest that is not zero: zeros, as of padding, say nothing about an input's units.
    smallest = jnp.where(mean_squares > 0, mean_squares, jnp.inf).min(-1, keepdims=True)
    largest, mean = mean_squares.max(-1, keepdims=True), mean_squares.mean(-1, keepdims=True)
    is_uneven = (smallest * _MAX_UNEVENNESS**2 < mean) & jnp.isfinite(mean)
    # Each input's factor is 2^-halvings: about its RMS weight relative to the largest RMS.
    halvings = jnp.round(jnp.log2(largest / jnp.maximum(mean_squares, smallest)) / 2)
    halvings = jnp.where(is_uneven, jnp.minimum(halvings, UNUSED_HALVINGS), 0).astype(jnp.int32)
    if edition.balances_all_inputs:
        # An input with all-zero weights gets the smallest factor, unless it is only padding or the
        # whole matrix is zero.
        inputs_per_tap = inputs // taps
        is_real_input = np.arange(inputs_per_tap) < inputs_per_tap - padding
        has_zero_weights = (mean_squares == 0) & (largest > 0)
        is_unused = has_zero_weights & jnp.broadcast_to(is_real_input, mean_squares.shape)
        halvings = jnp.where(is_unused, UNUSED_HALVINGS, halvings)
    factors = 1 / (1 << halvings).astype(mean_squares.dtype)  # exactly 2^-halvings
    return jnp.tile(factors, taps)


def _measure_inputs(matrices: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the sum of squares and the number of zeros of each input's weights, ``[..., in]``."""
    terms = jnp.square(matrices), (matrices == 0).astype(matrices.dtype)

    def in_two_passes() -> tuple[jax.Array, jax.Array]:  # faster on a CPU
        return terms[0].sum(-1), terms[1].sum(-1)

    def in_one_pass() -> tuple[jax.Array, jax.Array]:
        start = (np.zeros((), matrices.dtype),) * 2
        add_pairs = functools.partial(jax.tree.map, jax.lax.add)
        return jax.lax.reduce(terms, start, add_pairs, [matrices.ndim - 1])

    return jax.lax.platform_dependent(cpu=in_two_passes, default=in_one_pass)


def _find_smoothing(
    matrices: jax.Array, blocks: Blocks, balances_inputs: bool, edition: Edition
) -> Smoothing:
    """Returns the factors for the inputs of padded matrices, and whether each matrix is rotated."""
    *stack, inputs, outputs = matrices.shape
    squares, zeros = map(gather_last_axis, _measure_inputs(matrices))
    is_rotated = None
    if edition.counts_zeros:
        padding_zeros = blocks.padding * outputs
        min_zeros = _MIN_SHARE_OF_ZEROS * (inputs * outputs - padding_zeros)
        is_rotated = zeros.sum(-1, keepdims=True) < padding_zeros + min_zeros

    # Random signs, the same for each tap (spatial position) of a convolution kernel.
    signs = np.tile(draw_signs(inputs // blocks.taps), blocks.taps)
    # Dividing by the square root makes the Hadamard transform orthonormal.
    factors = jnp.broadcast_to(signs / math.sqrt(blocks.rotation), (*stack, inputs))
    if is_rotated is not None:
        factors = jnp.where(is_rotated, factors, jnp.broadcast_to(signs, factors.shape))
    if balances_inputs and (outputs >= MIN_WIDE_OUTPUTS or edition.balances_all_inputs):
        # Measure each input by its nonzero weights alone. One with few of them, as at the tip of a
        # triangular matrix, would otherwise seem to have tiny weights.
        skips_zeros = edition.counts_zeros or blocks.rotation == 1
        mean_squares = squares / (jnp.maximum(outputs - zeros, 1) if skips_zeros else outputs)
        # Every device needs all factors, for its activations.
        factors = gather_last_axis(factors * _find_input_factors(mean_squares, blocks, edition))
    if is_rotated is None:
        return factors
    return SwitchedSmoothing(factors, is_rotated.astype(jnp.int32))


@functools.partial(
    jax.jit,
    static_argnames=(
        *("quantizer", "layout", "convolution"),
        *("balances_inputs", "rotates", "edition", "packs"),
    ),
)
def round_rotated(
    parameter: jax.Array,
    quantizer: Stepped,
    layout: Layout,
    convolution: str,
    balances_inputs: bool,
    rotates: bool,
    edition: Edition,
    packs: bool = True,
) -> Stored:
    """Quantizes a weight for training: rescales its inputs, rotates it and rounds to nearest.

    For smoothing factors s and a blockwise Hadamard matrix H, the result has codes and scales with
    W = diag(s) H (codes * scale), up to rounding. Gradients pass straight through to `parameter`.

    Args:
        parameter: the float weight, in the model's shape.
        quantizer: its quantizer. At 2 to 4 bits, each group of 32 inputs gets its own step.
        layout: how the parameter is arranged as matrices ``[..., in, out]``.
        convolution: how a convolution with this weight runs, or "" for a matmul.
        balances_inputs: whether inputs with tiny weights are rescaled before the rotation.
        rotates: False leaves out the Hadamard transform whatever the values, as 0.12.0 could.
        edition: the release whose rules apply.
        packs: whether to bit-pack the codes. If not, the result can only be dequantized, by
            `stored.dequantize_all`, and not multiplied.
    """
    blocks = cut_inputs(layout, convolution)
    rotation = blocks.rotation if rotates else 1
    matrices = mark_matrices(layout.arrange(parameter)).astype(jnp.float32)  # [..., in, out]
    matrices = jnp.pad(matrices, [(0, 0)] * (matrices.ndim - 2) + [(0, blocks.padding), (0, 0)])
    values = jax.lax.stop_gradient(matrices)
    smoothing = _find_smoothing(
        values, blocks._replace(rotation=rotation), balances_inputs, edition
    )

    rotated = to_code_basis(values, smoothing, rotation)
    codes, steps, scale = quantizer.split_weight(rotated)
    unpacked = Quantized(codes, scale, quantizer.bits, quantizer.max_abs_code)
    unpacked = jax.lax.platform_dependent(
        # The matmul has spread a NaN over its block, so one row of each block shows it.
        cpu=functools.partial(show_non_finite, unpacked, rotated[..., ::rotation, :]),
        # An accelerator's maximum keeps NaN, so the scale itself shows it.
        default=functools.partial(show_non_finite, unpacked, scale),
    )
    stored = Stored(
        unpacked,
        parameter.shape,
        parameter.dtype,
        layout,
        smoothing=smoothing,
        rotation=rotation,
        convolution=convolution,
    )
    if packs:
        return pack_for_training(stored, steps, matrices)
    # Unpacked values must include their steps. Gradients reach the weight through `numbers`.
    values = unpacked.replace(_times_steps(codes, steps))
    return dataclasses.replace(stored, codes=values, numbers=matrices)


def pack_for_training(stored: Stored, steps: jax.Array | None, matrices: jax.Array) -> Stored:
    """Bit-packs a quantized weight, and adds the dequantized floats that the backward pass uses.

    Packed integers carry no gradients. These floats, `Stored.numbers`, do, and pass them straight
    through to the float weight.

    Args:
        stored: the quantized weight, with unpacked codes that are not yet multiplied by `steps`.
        steps: ``[..., in / 32, out]``, or None if the quantizer has none.
        matrices: ``[..., in, out]``, the float weight from which `stored` was quantized.
    """
    codes = stored.codes
    unpacked = _times_steps(codes.codes, steps)
    numbers = dequantize(codes.replace(unpacked))
    if stored.smoothing is not None:
        # Undo the rotation and the smoothing, block by block. The numbers only multiply gradients,
        # so the default precision, which uses tensor cores, is enough.
        basis = basis_blocks(stored.smoothing, stored.rotation)
        with jax.named_scope(WEIGHT_BASIS):
            blocks = numbers.reshape(*basis.shape[:-1], -1)  # [..., blocks, rotation, out]
            numbers = (basis @ blocks).reshape(numbers.shape)
    # Four bits hold -8 to 7. Codes with steps always fit: their `max_abs_code` includes the step.
    fits_four_bits = codes.bits <= 4 and (steps is not None or codes.max_abs_code <= 8)
    storage_bits = 4 if fits_four_bits else 8
    both = PackedCodes.of(codes.codes, storage_bits, steps).for_training(unpacked)
    packed = codes.replace(cast(jax.Array, both))
    return dataclasses.replace(stored, codes=packed, numbers=with_gradients_of(numbers, matrices))


def _times_steps(codes: jax.Array, steps: jax.Array | None) -> jax.Array:
    """Multiplies codes ``[..., in, out]`` by the steps of their groups, if they have any."""
    return codes if steps is None else codes * jnp.repeat(steps, GROUP, axis=-2)
