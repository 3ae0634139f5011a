"""GPTQ: rounds a trained matrix to minimize the error of its outputs, not of its elements.

    minimize |X (W - s Q)|^2    over codes Q, for calibration inputs X.

Rows are rounded one by one, those with the largest inputs first; the remaining rows compensate each
error as far as their inputs are correlated. No gradients are needed.

References:
    E. Frantar et al., "GPTQ: Accurate Post-Training Quantization for Generative Pre-trained
        Transformers", 2022, arXiv:2210.17323.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.scipy.linalg import solve

from ..jax_tools import trees, varying
from ..jax_tools.accelerators import precise
from .quantizer import Quantizer, positive
from .tensor import Quantized, dequantize

DAMPING = 0.05  # of the mean square of the inputs


def round_matrix(quantizer: Quantizer, weight: jax.Array, inputs: jax.Array) -> Quantized:
    """Quantizes a matrix by GPTQ.

    Args:
        quantizer: a symmetric one, which chooses the scales.
        weight: ``[in, out]``.
        inputs: ``[rows, in]``, best several times as many rows as columns.

    Example:
        >>> from gossamer.core.quantization import CHANNEL, matmul, sawb_plus
        >>> from gossamer.core.quantization.gptq import round_matrix
        >>> kernel = jax.random.normal(jax.random.key(0), (16, 4))
        >>> inputs = jax.random.normal(jax.random.key(1), (128, 16))
        >>> codes = round_matrix(sawb_plus(4, CHANNEL), kernel, inputs)
        >>> matmul(inputs, codes).shape
        (128, 4)
    """
    if quantizer.max_abs_code > quantizer.levels + 1:
        raise ValueError(
            f"`quantizer` must be symmetric for GPTQ, such as `sawb_plus`, got {quantizer}."
        )
    _check_finite(weight=weight, inputs=inputs)
    return _round_matrix(quantizer, weight, inputs)


@functools.partial(jax.jit, static_argnums=0)
@precise
def _round_matrix(quantizer: Quantizer, weight: jax.Array, inputs: jax.Array) -> Quantized:
    nearest = quantizer.codes(quantizer.init(weight), weight)
    scales = dequantize(nearest.replace(jnp.ones_like(weight)))
    hessian = _hessian(trees.widen(inputs))
    order = jnp.argsort(jnp.diag(hessian))
    bounds = -quantizer.levels, quantizer.levels
    codes, _ = round_rows(
        weight[order], scales[order], bounds, *factorize(hessian[order][:, order])
    )
    # Codes of NaN would become zeros when they are deployed.
    return nearest.replace(codes[jnp.argsort(order)], nearest.scale + 0 * jnp.sum(codes))


def factorize(hessian: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Splits the loss e^T H e of the rows' errors e into one term for each row.

    With H = L L^T the loss is |L^T e|^2, whose term i has only the errors of row i and later ones.

    Returns:
        The feedback, which is L^T with a unit diagonal; and each term's weight, diag(L)^2.
    """
    factor = jnp.linalg.cholesky(hessian)
    return factor.T / jnp.diag(factor)[:, None], jnp.diag(factor) ** 2


def round_rows(
    weight: jax.Array,
    steps: jax.Array,
    bounds: tuple[int, int],
    feedback: jax.Array,
    loss_weights: jax.Array,
) -> tuple[jax.Array, jax.Array]:
    """Rounds rows from the last to the first; each compensates the errors of those after it.

    Args:
        weight: ``[in, out]``.
        steps: of the grid, ``[in, out]`` or ``[1, out]``.
        bounds: the lowest and the highest code.
        feedback: ``[in, in]``, from `factorize`.
        loss_weights: ``[in]``, from `factorize`.

    Returns:
        The codes ``[in, out]``, and the loss of each output.
    """

    def nearest_codes(quotients: jax.Array) -> jax.Array:
        return jnp.clip(jnp.round(quotients), *bounds)

    return round_rows_to(nearest_codes, weight, steps, feedback, loss_weights)


def round_rows_to(
    nearest_codes: Callable[[jax.Array], jax.Array],
    weight: jax.Array,
    steps: jax.Array,
    feedback: jax.Array,
    loss_weights: jax.Array,
) -> tuple[jax.Array, jax.Array]:
    """Is `round_rows` for any grid; `nearest_codes` rounds weights in units of their steps."""

    def round_row(carry: tuple[jax.Array, jax.Array], of_row: tuple[jax.Array, ...]):
        errors, loss = carry
        row, exact, row_feedback, loss_weight = of_row
        step = steps[row] if len(steps) > 1 else steps[0]
        target = exact + row_feedback @ errors
        codes = nearest_codes(target / step)
        loss += loss_weight * (target - codes * step) ** 2
        # Without the checks of the index that `at[row].set` makes, since a row is little work.
        errors = jax.lax.dynamic_update_index_in_dim(
            errors, exact - codes * step, row, axis=0, allow_negative_indices=False
        )
        return (errors, loss), codes

    start = jnp.zeros_like(weight), jnp.zeros_like(weight[0])
    rows = jnp.arange(len(weight)), weight, feedback, loss_weights
    (_, loss), codes = varying.scan(round_row, start, rows, reverse=True)
    return codes, loss


def round_layer(
    quantizer: Quantizer, weight: jax.Array, inputs: jax.Array, outputs: jax.Array
) -> tuple[Quantized, jax.Array]:
    """Codes and bias of a dense layer, refitted to compensate the errors of earlier layers.

    Args:
        quantizer: a symmetric one, which chooses the scales.
        weight: ``[in, out]``.
        inputs: ``[rows, in]``, the layer's inputs in the quantized network.
        outputs: ``[rows, out]``, its outputs in the float network, including the bias.
    """
    _check_finite(weight=weight, inputs=inputs, outputs=outputs)
    return _round_layer(quantizer, weight, inputs, outputs)


@functools.partial(jax.jit, static_argnums=0)
@precise
def _round_layer(
    quantizer: Quantizer, weight: jax.Array, inputs: jax.Array, outputs: jax.Array
) -> tuple[Quantized, jax.Array]:
    inputs, outputs = trees.widen((inputs, outputs))
    centered = inputs - inputs.mean(0, keepdims=True)
    residual = outputs - outputs.mean(0, keepdims=True) - centered @ weight
    # A ridge regression toward the trained weight, on the inputs that the layer really gets.
    weight += solve(_hessian(centered), centered.T @ residual, assume_a="pos")
    codes = round_matrix(quantizer, weight, centered)
    return codes, outputs.mean(0) - inputs.mean(0) @ dequantize(codes)


def _check_finite(**arrays: jax.Array) -> None:
    for name, array in arrays.items():
        if not isinstance(array, Tracer) and not np.isfinite(np.asarray(array)).all():
            raise ValueError(
                f"`{name}` must be finite, but contains NaN or infinite values. Remove the "
                "affected rows."
            )


def _hessian(inputs: jax.Array) -> jax.Array:
    gram = inputs.T @ inputs
    return gram + positive(DAMPING * jnp.mean(jnp.diag(gram))) * jnp.eye(len(gram))
