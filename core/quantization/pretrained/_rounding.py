"""Quantizes one trained matrix: smoothing, rotation, and GPTQ with a step for each group.

Outliers of inputs and weights are smoothed by a factor for each input, and spread by Hadamard
transforms; see `_tracing.stored`. A weight of 4 bits is then

    code (-8 to 7)  x  step of its group of 32 inputs (-15 to 15)  x  scale of its output.

Rows are rounded by GPTQ, a group at a time. Each group tries several steps, and each output keeps
the step with the least loss.

References:
    G. Xiao et al., "SmoothQuant", 2022, arXiv:2211.10438.
    J. Chee et al., "QuIP: 2-Bit Quantization of Large Language Models With Guarantees", 2023,
        arXiv:2307.13304.
    S. Ashkboos et al., "QuaRot", 2024, arXiv:2404.00456.
"""

import functools
import math
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.linalg import solve_triangular

from .. import gptq
from .._tracing import convolutions
from .._tracing.layouts import Layout
from .._tracing.rotation import cut_inputs, draw_signs
from .._tracing.stored import Stored, rotate
from ..granularity import CHANNEL
from ..native.convolution import MAX_BYTE_CODE
from ..native.packed_codes import GROUP, PackedCodes
from ..quantizer import positive
from ..quantizers import max_abs
from ..tensor import Quantized

_LOWEST_CODE, _HIGHEST_CODE = -8, 7
_MAX_STEP = 15  # so that a code times its step fits a byte
_MAX_VALUE = -_LOWEST_CODE * _MAX_STEP
# Outputs are rounded together as far as their errors stay in the cache, but at least 256. Each
# group reads all errors, and a core of a Xeon keeps 1 MB: with 4 MB that product takes 2.5 times as
# long. An accelerator gets wider panels, which start fewer kernels.
_CPU_PANEL_ERRORS, _PANEL_ERRORS, _MIN_COLUMNS = 2**18, 2**20, 256

# Chosen by the divergence of SmolLM2-135M on development text.
_WEIGHT_POWER, _INPUT_POWER = 0.7, 0.3  # exponents of the two RMS values in a smoothing factor
DAMPING = 0.01  # added to the Hessian's diagonal, whose mean is 1
_STEP_OFFSETS = (-2, -1, 0, 1)  # from the step that just covers a group's largest magnitude

# Inputs are standardized before smoothing only where that cuts the error this many times.
_LEAST_GAIN_OF_UNITS = 4.0

# With this much damping, errors are passed on only within sections of the inputs. On Parakeet's
# 4,096 inputs that adds 2% to the squared error, and saves half of the time.
_STRONG_DAMPING, _SECTION = 0.1, 1024


class _Feedback(NamedTuple):
    """How GPTQ passes on rounding errors, for each group of rows; see `gptq.factorize`."""

    within: jax.Array  # [groups, 32, 32], among the rows of a group
    from_later: jax.Array | None  # [groups, 32, section], of the groups that are rounded already
    loss_weights: jax.Array  # [groups, 32]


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
        grams: ``X^T X`` of each matrix's inputs, ``[matrices, in, in]``; None rounds to nearest.
        smoothing: the factors of an earlier result; None chooses them.
        layout: of the parameter's matrices.
        bits: 4 or 8. With 8, codes are always the nearest ones.
        convolution: the method by which convolutions will take the result, if any.
        damping: is added to the diagonal of each Gram matrix, in units of that diagonal's mean.
    """
    *stack, inputs, outputs = layout.matrices
    padding, taps, rotation = cut_inputs(layout, convolution)
    is_native = convolution in (convolutions.PIXELS, convolutions.PATCHES)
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
            return [*_round_matrix(weight, _no_feedback(len(weight))), factors]
        gram = jnp.pad(gram, (0, padding))
        parts = [slice(start, start + section) for start in range(0, len(gram), section)]
        # [sections, section, section], in the basis of the smoothed and rotated inputs
        hessians = jnp.stack([gram[x, x] * jnp.outer(factors[x], factors[x]) for x in parts])
        hessians = rotate(rotate(hessians, rotation).mT, rotation)
        return [*_round_matrix(weight, _find_feedback(hessians, damping)), factors]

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


def _choose_smoothing(weight: jax.Array, gram: jax.Array | None, taps: int) -> jax.Array:
    """Chooses factors ``[in]`` that multiply the inputs and divide the rows, of geometric mean 1.

    They repeat for each of `taps` equal parts of the inputs.
    """
    weight_squares = jnp.mean(weight**2, axis=1).reshape(taps, -1).mean(0)
    log_factors = _WEIGHT_POWER * _log_rms(weight_squares)
    if gram is not None:
        input_squares = jnp.diag(gram).reshape(taps, -1).mean(0)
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


def _no_feedback(inputs: int) -> _Feedback:
    """Makes the feedback that passes on no error, which rounds to the nearest codes."""
    groups = inputs // GROUP
    return _Feedback(jnp.zeros((groups, GROUP, GROUP)), None, jnp.ones((groups, GROUP)))


def _find_feedback(hessians: jax.Array, damping: float) -> _Feedback:
    """Damps and factorizes the Hessian of each section, ``[sections, section, section]``."""
    section = hessians.shape[-1]
    groups = section // GROUP
    mean_diagonal = positive(jnp.mean(jnp.diagonal(hessians, axis1=1, axis2=2)))

    def factorize(hessian: jax.Array) -> _Feedback:
        damped = hessian / mean_diagonal + damping * jnp.eye(section, dtype=hessian.dtype)
        feedback, loss_weights = gptq.factorize(damped)
        feedback = feedback.reshape(groups, GROUP, section)
        diagonal = np.arange(groups)
        within = feedback.reshape(groups, GROUP, groups, GROUP)[diagonal, :, diagonal]
        # The errors of later groups move a group's optimum once; its own rows then aim at that.
        from_later = solve_triangular(within, feedback, unit_diagonal=True)
        return _Feedback(within, from_later, loss_weights.reshape(groups, GROUP))

    # The groups of all sections follow each other on one axis.
    return jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), jax.lax.map(factorize, hessians))


def _round_matrix(weight: jax.Array, feedback: _Feedback) -> list[jax.Array]:
    """Returns codes ``[in, out]``, steps ``[in / 32, out]`` and scales ``[1, out]``."""
    inputs, outputs = weight.shape
    section = inputs if feedback.from_later is None else feedback.from_later.shape[-1]
    panel_errors = _CPU_PANEL_ERRORS if jax.default_backend() == "cpu" else _PANEL_ERRORS
    num_panels = math.ceil(outputs / max(_MIN_COLUMNS, panel_errors // section))
    columns = math.ceil(outputs / num_panels)
    round_panel = functools.partial(_round_columns, feedback=feedback)
    # [in, panels, columns]. Outputs do not affect each other, so each panel is rounded alone.
    panels = jnp.pad(weight, ((0, 0), (0, -outputs % columns))).reshape(inputs, -1, columns)
    of_panels = jax.lax.map(round_panel, panels.swapaxes(0, 1))
    return [x.swapaxes(0, 1).reshape(x.shape[1], -1)[:, :outputs] for x in of_panels]


def _round_columns(weight: jax.Array, feedback: _Feedback) -> list[jax.Array]:
    """Rounds some outputs to codes, steps and scales, from the last group to the first."""
    inputs, columns = weight.shape
    scale = positive(jnp.abs(weight).max(0, keepdims=True) / _MAX_VALUE)

    def round_next(
        errors: jax.Array, group: tuple[jax.Array, jax.Array, _Feedback]
    ) -> tuple[jax.Array, list[jax.Array]]:
        first_row, rows, (within, from_later, loss_weights) = group
        optimum = rows
        if from_later is not None:
            section = from_later.shape[1]
            section_start = first_row - first_row % section
            optimum += from_later @ jax.lax.dynamic_slice_in_dim(errors, section_start, section)
        codes, steps = _round_group(optimum, within, loss_weights)
        # [in, columns], in units of the scale; zero for the groups that are still to be rounded.
        errors = jax.lax.dynamic_update_slice_in_dim(errors, rows - codes * steps, first_row, 0)
        return errors, [codes.astype(jnp.int8), steps.astype(jnp.int8)]

    groups = jnp.arange(0, inputs, GROUP), (weight / scale).reshape(-1, GROUP, columns), feedback
    _, (codes, steps) = jax.lax.scan(round_next, jnp.zeros_like(weight), groups, reverse=True)
    return [codes.reshape(-1, columns), steps.reshape(-1, columns), scale]


def _round_group(
    rows: jax.Array, feedback: jax.Array, loss_weights: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Runs GPTQ on 32 rows with each candidate step; every output keeps its best one.

    Returns:
        Codes ``[32, out]`` and steps ``[1, out]``.
    """
    steps = _candidate_steps(rows)
    # To GPTQ the candidates are just more columns; that is faster than a `vmap` over them.
    copies = jnp.tile(rows, (1, len(steps)))
    codes, losses = gptq.round_rows(
        copies,
        steps.reshape(1, -1),
        (_LOWEST_CODE, _HIGHEST_CODE),
        feedback.astype(rows.dtype),
        loss_weights.astype(rows.dtype),
    )
    best = losses.reshape(steps.shape).argmin(0, keepdims=True)  # [1, out]
    codes = jnp.take_along_axis(codes.reshape(GROUP, *steps.shape), best[None], axis=1)
    return codes[:, 0], jnp.take_along_axis(steps, best, axis=0)


def _candidate_steps(rows: jax.Array) -> jax.Array:
    """Lists steps ``[candidates, out]`` around the one that just covers an output's extreme."""
    lowest, highest = rows.min(0, keepdims=True), rows.max(0, keepdims=True)
    covering = jnp.round(jnp.maximum(highest, -lowest) / -_LOWEST_CODE)
    covering = jnp.minimum(covering, _MAX_STEP)
    steps = jnp.clip(covering + np.array(_STEP_OFFSETS, np.float32)[:, None], 1, _MAX_STEP)
    # The code -8 has no positive counterpart. A negative step gives it to a positive extreme.
    return jnp.where(highest > -lowest, -steps, steps)
