"""Quantizes one trained matrix to the format of another runtime: a refit, then GPTQ.

Once earlier layers are quantized, a matrix W receives other inputs X than in the float model. Let E
be the error that this leaves in its outputs. A ridge regression first moves W to undo that error,

    W' = W + (X^T X + R)^-1 X^T E,        R_ii = r (d_i + mean(d)),  d = diag(X^T X),

and GPTQ then rounds W'. Neither step rotates or smooths the inputs, which those runtimes cannot do.

References:
    E. Frantar et al., "GPTQ", 2022, arXiv:2210.17323.
    Y. Arai, Y. Ichikawa, "Quantization Error Propagation", 2025, arXiv:2504.09629.
"""

import functools

import jax
import jax.numpy as jnp
from jax.scipy.linalg import solve

from .._tracing.layouts import Layout
from .._tracing.stored import StoredInFormat
from ..formats._runtime_format import RuntimeFormat
from ..quantizer import positive
from ..tensor import Quantized, pack_leaf
from . import _group_gptq

# Chosen by the validation loss and divergence of SmolLM2-135M in Q4_0, with 8,192 calibration
# tokens. With less of either, the gain on the calibration text does not carry over to other text.
_RIDGE, _MIN_DAMPING = 0.3, 0.1


@functools.partial(jax.jit, static_argnames=("layout", "quantizer", "damping"))
def round_to_format(
    parameter: jax.Array,
    grams: jax.Array | None,
    error_moments: jax.Array | None,
    layout: Layout,
    quantizer: RuntimeFormat,
    damping: float,
) -> StoredInFormat:
    """Quantizes a parameter to packed codes.

    Args:
        parameter: a weight of any floating-point dtype.
        grams: ``X^T X`` of each matrix, see `Candidate.gram_shape`. None only searches for scales.
        error_moments: ``X^T E`` of each matrix, ``[matrices, in, out]``. None skips the refit.
        layout: the layout of the parameter's matrices.
        quantizer: the format.
        damping: added to the diagonal of each Gram matrix, in units of that diagonal's mean. Values
            below `_MIN_DAMPING` are raised to it.
    """
    *stack, inputs, outputs = layout.matrices
    group_size = quantizer.group_size

    def round_one(
        weight: jax.Array, gram: jax.Array | None, error_moment: jax.Array | None
    ) -> list[jax.Array]:
        weight = weight.astype(jnp.float32)
        if gram is None:
            feedback = _group_gptq.no_feedback(inputs, group_size)
            return _group_gptq.round_matrix(weight, feedback, quantizer)
        if error_moment is not None:
            weight += _refit(gram, error_moment)
        sections = gram.reshape(-1, *gram.shape[-2:])  # only one, unless the matrix is wide
        return _round_sections(weight, sections, quantizer, max(damping, _MIN_DAMPING))

    matrices = layout.arrange(parameter).reshape(-1, inputs, outputs)
    with jax.default_matmul_precision("highest"):
        parts = jax.lax.map(lambda operands: round_one(*operands), (matrices, grams, error_moments))
    codes, scales = (x.reshape(*stack, *x.shape[1:]) for x in parts)
    packed = pack_leaf(Quantized(codes, scales, quantizer.code_bits, quantizer.max_abs_code))
    return StoredInFormat(packed, parameter.shape, parameter.dtype, layout, quantizer=quantizer)


def _round_sections(
    weight: jax.Array, grams: jax.Array, quantizer: RuntimeFormat, damping: float
) -> list[jax.Array]:
    """Runs GPTQ within each section of the inputs, and returns codes and scales.

    `weight` is ``[in, out]``, and `grams` is ``[sections, size, size]``.
    """
    (sections, size, _), inputs, group_size = grams.shape, len(weight), quantizer.group_size
    group_orders, row_orders = jax.vmap(_order_by_input_size, (0, None))(grams, group_size)
    hessians = jax.vmap(lambda gram, order: gram[order][:, order])(grams, row_orders)
    feedback = _group_gptq.find_feedback(hessians, damping, group_size)

    # From positions within a section to positions in the whole matrix.
    first_rows = size * jnp.arange(sections)[:, None]
    row_order = (first_rows + row_orders).ravel()
    group_order = (first_rows // group_size + group_orders).ravel()
    padded = jnp.pad(weight, ((0, sections * size - inputs), (0, 0)))
    codes, scales = _group_gptq.round_matrix(padded[row_order], feedback, quantizer)
    row_places, group_places = jnp.argsort(row_order), jnp.argsort(group_order)
    return [codes[row_places[:inputs]], scales[group_places[: inputs // group_size]]]


def _refit(gram: jax.Array, error_moment: jax.Array) -> jax.Array:
    """Returns the change of a weight ``[in, out]`` that best undoes the error of its outputs."""
    # The mean protects the weights of inputs that were small or zero in calibration.
    penalty = _RIDGE * (jnp.diag(gram) + positive(jnp.diag(gram).mean()))
    return solve(gram + jnp.diag(penalty), error_moment, assume_a="pos")


def _order_by_input_size(gram: jax.Array, group_size: int) -> tuple[jax.Array, jax.Array]:
    """Returns the orders of groups and of rows in which GPTQ rounds the largest inputs first.

    GPTQ begins at the end, so sizes ascend. Groups stay whole, as the runtime reads them.
    """
    sizes = jnp.diag(gram).reshape(-1, group_size)
    group_order = jnp.argsort(sizes.max(1))
    row_order = group_size * group_order[:, None] + jnp.argsort(sizes[group_order], axis=1)
    return group_order, row_order.ravel()
