"""Quantizes one trained matrix: smoothing, rotation, and GPTQ with a step for each group.

Outliers of inputs and weights are smoothed by per-input factors and spread by Hadamard transforms,
see `_tracing.stored`. Rows are then rounded as in `gptq`, in groups of 32; each group tries several
steps and keeps the one with the least error.

References:
    G. Xiao et al., "SmoothQuant", 2022, arXiv:2211.10438.
    J. Chee et al., "QuIP: 2-Bit Quantization of Large Language Models With Guarantees", 2023,
        arXiv:2307.13304.
    S. Ashkboos et al., "QuaRot", 2024, arXiv:2404.00456.
"""

import functools
import math
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.linalg import solve_triangular

from .._tracing.layouts import Layout
from .._tracing.stored import BY_ROW, Stored, rotate
from ..native.packed_codes import PackedCodes
from ..quantizer import positive
from ..tensor import Quantized

_GROUP = 32  # inputs that share a step
_LARGEST = 8 * 15  # magnitude of a code times its step
_COLUMNS = 256  # outputs that are rounded together, in the cache
# The rest was chosen by the divergence of SmolLM2-135M on development text.
_ROTATION = 128  # inputs of a Hadamard transform, at most
_POWERS = 0.7, 0.3  # exponents of the row's and the input's RMS in the smoothing factor
_DAMPING = 0.01  # of the mean square of the inputs
_TRIES = (-2, -1, 0, 1)  # offsets from the step that just covers the largest magnitude


@functools.partial(jax.jit, static_argnames=("layout", "bits"))
def round_weight(
    parameter: jax.Array,
    grams: jax.Array | None,
    smoothing: jax.Array | None,
    layout: Layout,
    bits: int,
) -> Stored:
    """Quantizes a parameter to packed codes of 4 or 8 bits.

    `grams` are ``X^T X`` of each matrix's inputs, ``[matrices, in, in]``; None rounds to nearest.
    `smoothing` reuses the factors of an earlier result; None chooses them.
    """
    *stack, inputs, outputs = layout.matrices
    missing = -inputs % _GROUP
    rotation = math.gcd(inputs + missing, _ROTATION)

    def one(given: tuple[jax.Array, jax.Array | None, jax.Array | None]) -> list[jax.Array | None]:
        weight, gram, factors = given
        weight = weight.astype(jnp.float32)
        if factors is None:
            factors = jnp.pad(_smoothing(weight, gram), (0, missing), constant_values=1)
            factors = factors / math.sqrt(rotation)
        weight = jnp.pad(weight, ((0, missing), (0, 0))) / factors[:, None]
        weight = rotate(weight.T, rotation).T / rotation
        if bits == 8:
            nearest = BY_ROW.codes({}, weight)
            return [nearest.codes.astype(jnp.int8), None, nearest.scale, factors]
        if gram is not None:
            gram = jnp.pad(gram, (0, missing)) * jnp.outer(factors, factors)
            gram = rotate(rotate(gram, rotation).T, rotation)
        return [*_round_matrix(weight, gram), factors]

    matrices = layout.arrange(parameter).reshape(-1, inputs, outputs)
    known = None if smoothing is None else smoothing.reshape(len(matrices), -1)
    with jax.default_matmul_precision("highest"):
        found = jax.lax.map(one, (matrices, grams, known))
    codes, steps, scale, factors = jax.tree.map(lambda x: x.reshape(*stack, *x.shape[1:]), found)
    packed = cast(jax.Array, PackedCodes.of(codes, bits, steps))
    whole = Quantized(packed, scale, bits, _LARGEST if bits == 4 else 127)
    return Stored(
        whole, parameter.shape, parameter.dtype, layout, smoothing=factors, rotation=rotation
    )


def _smoothing(weight: jax.Array, gram: jax.Array | None) -> jax.Array:
    """Factors ``[in]`` of the inputs, with random signs."""

    def log_size(squares: jax.Array) -> jax.Array:
        return (
            jnp.log(positive(squares + 0.01 * jnp.median(squares) + 1e-6 * jnp.mean(squares))) / 2
        )

    logs = _POWERS[0] * log_size(jnp.mean(weight**2, axis=1))
    if gram is not None:
        logs -= _POWERS[1] * log_size(jnp.diag(gram))
    signs = np.random.default_rng(0).choice(np.array([-1, 1], np.float32), len(weight))
    return jnp.exp(logs - jnp.mean(logs)) * signs


def _round_matrix(weight: jax.Array, gram: jax.Array | None) -> list[jax.Array]:
    """Codes ``[in, out]``, steps ``[in / 32, out]`` and scales ``[1, out]``."""
    inputs, outputs = weight.shape
    groups, columns = inputs // _GROUP, min(_COLUMNS, outputs)
    pulls, shares, costs = None, jnp.zeros((groups, _GROUP, _GROUP)), jnp.ones((groups, _GROUP))
    if gram is not None:
        # With H = L L^T the loss is |L^T errors|^2, whose term i has the rows from i on.
        gram = gram / positive(jnp.mean(jnp.diag(gram))) + _DAMPING * jnp.eye(
            inputs, dtype=gram.dtype
        )
        factor = jnp.linalg.cholesky(gram)
        costs = jnp.diag(factor).reshape(groups, _GROUP) ** 2
        every = (factor.T / jnp.diag(factor)[:, None]).reshape(groups, _GROUP, inputs)
        own = np.arange(groups)
        shares = every.reshape(groups, _GROUP, groups, _GROUP)[own, :, own]
        pulls = solve_triangular(shares, every, unit_diagonal=True)  # of later errors on a group

    def round_columns(weight: jax.Array) -> list[jax.Array]:
        scale = positive(jnp.abs(weight).max(0, keepdims=True) / _LARGEST)

        def round_next(
            errors: jax.Array, group: tuple[jax.Array, ...]
        ) -> tuple[jax.Array, list[jax.Array]]:
            first, numbers, pull, share, cost = group
            codes, steps = _round_group(
                numbers if pull is None else numbers + pull @ errors, share, cost
            )
            errors = jax.lax.dynamic_update_slice_in_dim(errors, numbers - codes * steps, first, 0)
            return errors, [codes.astype(jnp.int8), steps.astype(jnp.int8)]

        numbers = (weight / scale).reshape(groups, _GROUP, columns)
        each: Any = np.arange(0, inputs, _GROUP), numbers, pulls, shares, costs
        _, found = jax.lax.scan(round_next, jnp.zeros_like(weight), each, reverse=True)
        return [*(x.reshape(-1, columns) for x in found), scale]

    parts = jnp.pad(weight, ((0, 0), (0, -outputs % columns))).reshape(inputs, -1, columns)
    found = jax.lax.map(round_columns, parts.swapaxes(0, 1))
    return [x.swapaxes(0, 1).reshape(x.shape[1], -1)[:, :outputs] for x in found]


def _round_group(
    numbers: jax.Array, shares: jax.Array, costs: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """The codes ``[32, out]`` and the steps ``[1, out]`` of least loss."""
    least, most = numbers.min(0, keepdims=True), numbers.max(0, keepdims=True)
    reach = jnp.minimum(jnp.round(jnp.maximum(most, -least) / 8), 15)
    steps = jnp.clip(reach + np.array(_TRIES, np.float32)[:, None], 1, 15)
    steps = jnp.where(most > -least, -steps, steps)  # the code -8 has no counterpart

    def round_row(state: tuple[jax.Array, jax.Array], row: tuple[jax.Array, ...]):
        (errors, loss), (index, exact, share, cost) = state, row
        exact, step = jnp.tile(exact, len(steps)), steps.ravel()
        wanted = exact + share @ errors
        codes = jnp.clip(jnp.round(wanted / step), -8, 7)
        loss += cost * (wanted - codes * step) ** 2
        return (errors.at[index].set(exact - codes * step), loss), codes

    start = jnp.zeros((_GROUP, steps.size), steps.dtype), jnp.zeros(steps.size, steps.dtype)
    rows: Any = np.arange(_GROUP), numbers, shares.astype(steps.dtype), costs.astype(steps.dtype)
    (_, loss), codes = jax.lax.scan(round_row, start, rows, reverse=True)
    best = loss.reshape(steps.shape).argmin(0, keepdims=True)
    codes = jnp.take_along_axis(codes.reshape(_GROUP, *steps.shape), best[None], axis=1)
    return codes[:, 0], jnp.take_along_axis(steps, best, axis=0)
