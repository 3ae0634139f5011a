"""Quantizes one trained matrix: smoothing, rotation, and GPTQ with a step for each group.

Outliers of inputs and weights are smoothed by a factor for each input, and spread by Hadamard
transforms; see `_tracing.stored`. A weight of 4 bits is then

    code (-8 to 7)  x  step of its group of 32 inputs (-15 to 15)  x  scale of its output.

`_group_gptq` finds the codes and the steps.

References:
    G. Xiao et al., "SmoothQuant", 2022, arXiv:2211.10438.
    J. Chee et al., "QuIP: 2-Bit Quantization of Large Language Models With Guarantees", 2023,
        arXiv:2307.13304.
    S. Ashkboos et al., "QuaRot", 2024, arXiv:2404.00456.
"""

import functools
import math
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np

from ...kernels.convolution.cpu import MAX_BYTE_CODE
from ...kernels.matmul.layout import GROUP, PackedCodes
from .._tracing import convolution_methods
from .._tracing.layouts import Layout
from .._tracing.rotation import cut_inputs, draw_signs
from .._tracing.stored import Stored, rotate
from ..granularity import CHANNEL
from ..quantizer import positive
from ..quantizers import max_abs
from ..tensor import Quantized
from . import _group_gptq

_LOWEST_CODE, _HIGHEST_CODE = -8, 7
_MAX_STEP = 15  # so that a code times its step fits a byte
_MAX_VALUE = -_LOWEST_CODE * _MAX_STEP

# Chosen by the divergence of SmolLM2-135M on development text.
_WEIGHT_POWER, _INPUT_POWER = 0.7, 0.3  # exponents of the two RMS values in a smoothing factor
DAMPING = 0.01  # added to the Hessian's diagonal, whose mean is 1
_STEP_OFFSETS = (-2, -1, 0, 1)  # from the step that just covers a group's largest magnitude

# Inputs are standardized before smoothing only where that cuts the error this many times.
_LEAST_GAIN_OF_UNITS = 4.0

# With this much damping, errors are passed on only within sections of the inputs. On Parakeet's
# 4,096 inputs that adds 2% to the squared error, and saves half of the time.
_STRONG_DAMPING, _SECTION = 0.1, 1024


class _Steps:
    """The `GroupFormat` of weights in units of their output's scale: its scales are the steps."""

    def nearest_codes(self, quotients: jax.Array) -> jax.Array:
        return jnp.clip(jnp.round(quotients), _LOWEST_CODE, _HIGHEST_CODE)

    def candidate_scales(self, group: jax.Array) -> jax.Array:
        """Lists steps ``[candidates, out]`` around the one that just covers an output's extreme."""
        lowest, highest = group.min(0, keepdims=True), group.max(0, keepdims=True)
        covering = jnp.round(jnp.maximum(highest, -lowest) / -_LOWEST_CODE)
        covering = jnp.minimum(covering, _MAX_STEP)
        steps = jnp.clip(covering + np.array(_STEP_OFFSETS, np.float32)[:, None], 1, _MAX_STEP)
        # The code -8 has no positive counterpart. A negative step gives it to a positive extreme.
        return jnp.where(highest > -lowest, -steps, steps)


def find_section(inputs: int, damping: float) -> int | None:
    """Finds how many consecutive inputs make up for each other's errors; None for all."""
    return _SECTION if damping >= _STRONG_DAMPING and inputs % _SECTION == 0 else None


@functools.partial(jax.jit, static_argnames=("layout", "bits", "convolution", "damping"))
def round_weight(
    parameter: jax.Array,
    grams: jax.Array | None,
    smoothing: jax.Array | None,
    layout: Layout,
    bits: int,
    convolution: str = "",
    damping: float = DAMPING,
) -> Stored:
    """Quantizes a parameter to packed codes.

    Args:
        parameter: of any floating-point type.
        grams: ``X^T X`` of the inputs, see `Candidate.gram_shape`; None rounds to nearest.
        smoothing: the factors of an earlier result; None chooses them.
        layout: of the parameter's matrices.
        bits: 4 or 8. With 8, codes are always the nearest ones.
        convolution: the method by which convolutions will take the result, if any.
        damping: is added to the diagonal of each Gram matrix, in units of that diagonal's mean.
    """
    *stack, inputs, outputs = layout.matrices
    padding, taps, rotation = cut_inputs(layout, convolution)
    is_native = convolution in (convolution_methods.PIXELS, convolution_methods.PATCHES)
    max_byte_code = MAX_BYTE_CODE if is_native else 127
    section = find_section(inputs, damping) or inputs + padding

    def round_one(
        weight: jax.Array, gram: jax.Array | None, factors: jax.Array | None
    ) -> list[jax.Array | None]:
        weight = weight.astype(jnp.float32)
        if factors is None:
            factors = _choose_smoothing(weight, gram, taps)
            factors = jnp.pad(factors, (0, padding), constant_values=1)
            factors = factors / math.sqrt(rotation)  # which `rotate` does not normalize by
        # Into the basis of the codes, [in, out]: H diag(1 / s) W / rotation.
        weight = jnp.pad(weight, ((0, padding), (0, 0))) / factors[:, None]
        weight = rotate(weight.T, rotation).T / rotation
        if bits == 8:
            nearest = max_abs(max_byte_code.bit_length() + 1, CHANNEL).codes({}, weight)
            return [nearest.codes.astype(jnp.int8), None, nearest.scale, factors]
        if gram is None:
            return [*_round_matrix(weight, _group_gptq.no_feedback(len(weight), GROUP)), factors]
        # [sections, section, section], in the basis of the smoothed and rotated inputs
        hessians = _smooth_sections(gram, factors, section)
        hessians = rotate(rotate(hessians, rotation).mT, rotation)
        feedback = _group_gptq.find_feedback(hessians, damping, GROUP)
        return [*_round_matrix(weight, feedback), factors]

    matrices = layout.arrange(parameter).reshape(-1, inputs, outputs)  # [matrices, in, out]
    if smoothing is not None:
        smoothing = smoothing.reshape(len(matrices), -1)
    with jax.default_matmul_precision("highest"):
        parts = jax.lax.map(lambda operands: round_one(*operands), (matrices, grams, smoothing))
    codes, steps, scale, factors = jax.tree.map(lambda x: x.reshape(*stack, *x.shape[1:]), parts)
    packed = cast(jax.Array, PackedCodes.of(codes, bits, steps))
    quantized = Quantized(packed, scale, bits, _MAX_VALUE if bits == 4 else max_byte_code)
    return Stored(
        quantized,
        parameter.shape,
        parameter.dtype,
        layout,
        smoothing=factors,
        rotation=rotation,
        convolution=convolution,
    )


def _smooth_sections(gram: jax.Array, factors: jax.Array, section: int) -> jax.Array:
    """Returns the blocks on the diagonal of the Gram matrix of the inputs times `factors`."""
    if gram.ndim == 3:  # A wide matrix comes in sections of its own size.
        sections, size, _ = gram.shape
        factors = jnp.pad(factors, (0, sections * size - len(factors))).reshape(sections, size)
        return gram * (factors[:, :, None] * factors[:, None, :])
    gram = jnp.pad(gram, (0, len(factors) - len(gram)))
    parts = [slice(start, start + section) for start in range(0, len(gram), section)]
    return jnp.stack([gram[x, x] * jnp.outer(factors[x], factors[x]) for x in parts])


def _choose_smoothing(weight: jax.Array, gram: jax.Array | None, taps: int) -> jax.Array:
    """Chooses factors ``[in]`` that multiply the inputs and divide the rows, of geometric mean 1.

    They repeat for each of `taps` equal parts of the inputs.
    """
    weight_squares = jnp.mean(weight**2, axis=1).reshape(taps, -1).mean(0)
    log_factors = _WEIGHT_POWER * _log_rms(weight_squares)
    if gram is not None:
        diagonal = jnp.diagonal(gram, axis1=-2, axis2=-1).ravel()[: len(weight)]
        input_squares = diagonal.reshape(taps, -1).mean(0)
        log_factors -= _INPUT_POWER * _log_rms(input_squares)
        log_factors = _allow_for_units(log_factors, weight_squares, input_squares)
    signs = draw_signs(len(log_factors))
    return jnp.tile(jnp.exp(log_factors - jnp.mean(log_factors)) * signs, taps)


def _log_rms(squares: jax.Array) -> jax.Array:
    # Without a floor, a dead input or an empty row would get an extreme factor.
    floored = squares + 0.01 * jnp.median(squares) + 1e-6 * jnp.mean(squares)
    return jnp.log(positive(floored)) / 2


def _allow_for_units(
    log_factors: jax.Array, weight_squares: jax.Array, input_squares: jax.Array
) -> jax.Array:
    """Replaces the factors by those of standardized inputs, if these give much less error.

    The floors take a small input for a dead one. But the columns of a table have units of their
    own, and a small one has large weights. All arrays are ``[in]``.
    """
    squared_units = jnp.where(input_squares > 0, input_squares, positive(jnp.median(input_squares)))
    squared_units /= squared_units.max()  # against overflow
    standardized = _WEIGHT_POWER * _log_rms(weight_squares * squared_units)
    standardized -= jnp.log(squared_units) / 2

    def log_error(log_factors: jax.Array) -> jax.Array:
        """Estimates the error after the rotation, which is in proportion to both mean squares."""
        of_inputs = jax.nn.logsumexp(jnp.log(input_squares) + 2 * log_factors)
        return of_inputs + jax.nn.logsumexp(jnp.log(weight_squares) - 2 * log_factors)

    gains = log_error(log_factors) > log_error(standardized) + math.log(_LEAST_GAIN_OF_UNITS)
    return jnp.where(gains, standardized, log_factors)


def _round_matrix(weight: jax.Array, feedback: _group_gptq.Feedback) -> list[jax.Array]:
    """Returns codes ``[in, out]``, steps ``[in / 32, out]`` and scales ``[1, out]``."""
    scale = positive(jnp.abs(weight).max(0, keepdims=True) / _MAX_VALUE)
    inputs, padding = len(weight), feedback.loss_weights.size - len(weight)  # of the last section
    padded = jnp.pad(weight / scale, ((0, padding), (0, 0)))
    codes, steps = _group_gptq.round_matrix(padded, feedback, _Steps())
    return [codes[:inputs], steps[: inputs // GROUP].astype(jnp.int8), scale]
