"""GPTQ: rounds a trained matrix to minimize the error of its outputs, not of its elements.

    minimize |X (W - s Q)|^2    over codes Q, for calibration inputs X.

Rows are rounded one by one, those with the largest inputs first; the remaining rows compensate each
error as far as their inputs are correlated. No gradients are needed.

References:
    E. Frantar et al., "GPTQ: Accurate Post-Training Quantization for Generative Pre-trained
        Transformers", 2022, arXiv:2210.17323.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.scipy.linalg import solve

from ..accelerators import precise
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
        >>> codes = round_matrix(sawb_plus(4, CHANNEL), kernel, inputs)
        >>> outputs = matmul(inputs, codes)
    """
    if quantizer.max_abs_code > quantizer.levels + 1:
        raise ValueError(f"`quantizer` must be symmetric, such as sawb_plus, got {quantizer}.")
    _check_finite(weight=weight, inputs=inputs)
    return _round_matrix(quantizer, weight, inputs)


@functools.partial(jax.jit, static_argnums=0)
@precise
def _round_matrix(quantizer: Quantizer, weight: jax.Array, inputs: jax.Array) -> Quantized:
    nearest = quantizer.codes(quantizer.init(weight), weight)
    scales = dequantize(nearest.replace(jnp.ones_like(weight)))
    hessian = _hessian(inputs)
    order = jnp.argsort(jnp.diag(hessian))
    # With H = L L^T the loss is |L^T errors|^2, whose term i has the rows from i on.
    factor = jnp.linalg.cholesky(hessian[order][:, order])
    shares = factor.T / jnp.diag(factor)[:, None]

    def round_row(errors, row):
        index, numbers, scale, share = row
        codes = jnp.round((numbers + share @ errors) / scale)
        codes = jnp.clip(codes, -quantizer.levels, quantizer.levels)
        return errors.at[index].set(numbers - scale * codes), codes

    rows = jnp.arange(len(weight)), weight[order], scales[order], shares
    _, codes = jax.lax.scan(round_row, jnp.zeros_like(weight), rows, reverse=True)
    # Codes of NaN would become zeros when they are deployed.
    return nearest.replace(codes[jnp.argsort(order)], nearest.scale + 0 * jnp.sum(codes))


def round_layer(
    quantizer: Quantizer, weight: jax.Array, inputs: jax.Array, outputs: jax.Array
) -> tuple[Quantized, jax.Array]:
    """Codes and bias of a dense layer, refitted to compensate the errors of earlier layers.

    Args:
        quantizer: see `round_matrix`.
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
    centered = inputs - inputs.mean(0, keepdims=True)
    missing = outputs - outputs.mean(0, keepdims=True) - centered @ weight
    weight += solve(_hessian(centered), centered.T @ missing, assume_a="pos")
    codes = round_matrix(quantizer, weight, centered)
    return codes, outputs.mean(0) - inputs.mean(0) @ dequantize(codes)


def _check_finite(**arrays: jax.Array) -> None:
    for name, array in arrays.items():
        if not isinstance(array, Tracer) and not np.isfinite(array).all():
            raise ValueError(f"`{name}` must be finite, but is not; leave out the rows with NaN.")


def _hessian(inputs: jax.Array) -> jax.Array:
    gram = inputs.T @ inputs
    return gram + positive(DAMPING * jnp.mean(jnp.diag(gram))) * jnp.eye(len(gram))
