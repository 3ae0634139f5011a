"""Calibration: clipping ranges of quantizers from data.

A clipping threshold a, or "clip", bounds the values that a quantizer represents. There are three
ways to choose it from a sample x:

    max         a = max |x|                                   nothing saturates, outliers dominate
    percentile  a = quantile of |x|, or of x at both ends     a few values saturate
    mse         a minimizes mean (x - x_hat(a))^2             by search over a grid of clips

All reduce over the given axes with ``keepdims``, so each block (the elements of a tensor that share
a scale) has its own clip.
"""

import jax
import jax.numpy as jnp

from .quantizer import positive

PERCENTILE = 99.9  # as in the library of arXiv:2108.12074's authors: per batch, then averaged
_NUM_CLIPS = 64  # of the grid search, from 1/64 of the maximum to the maximum

Axes = tuple[int, ...] | None


def max_clip(x: jax.Array, axes: Axes = None) -> jax.Array:
    """The largest magnitude along the axes, kept with size one; [] without axes."""
    return jnp.max(jnp.abs(x), axis=axes, keepdims=axes is not None, initial=0)


def percentile_clip(
    x: jax.Array, axes: Axes = None, *, percentile: float = PERCENTILE
) -> jax.Array:
    """The magnitude below which `percentile` percent of the values lie; if zero, the largest."""
    _check_percentile(percentile)
    clip = jnp.percentile(jnp.abs(x), percentile, axis=axes, keepdims=axes is not None)
    return jnp.where(clip == 0, max_clip(x, axes), clip)


def percentile_range(
    x: jax.Array, axes: Axes = None, *, percentile: float = PERCENTILE
) -> tuple[jax.Array, jax.Array]:
    """The percentiles ``100 - percentile`` and `percentile`, widened to include zero.

    If both are zero, as for very sparse data, the range is that of all values.
    """
    _check_percentile(percentile)
    low, high = (
        jnp.percentile(x, q, axis=axes, keepdims=axes is not None)
        for q in (100 - percentile, percentile)
    )
    is_empty = (low == 0) & (high == 0)
    low = jnp.where(is_empty, jnp.min(x, axis=axes, keepdims=axes is not None), low)
    high = jnp.where(is_empty, jnp.max(x, axis=axes, keepdims=axes is not None), high)
    return jnp.minimum(low, 0), jnp.maximum(high, 0)


def mse_clip(x: jax.Array, axes: Axes = None, *, bits: int) -> jax.Array:
    """The symmetric clip of least mean squared error among 64 fractions of the maximum."""
    max_quantized = 2 ** (bits - 1) - 1
    max_magnitude = max_clip(x, axes)

    def mse_at(fraction):
        # `positive` floors the scale, so that an all-zero block causes no division by zero.
        scale = positive(fraction * max_magnitude * (1 / max_quantized))
        dequantized = jnp.clip(jnp.round(x * (1 / scale)), -max_quantized, max_quantized) * scale
        return jnp.mean(jnp.square(x - dequantized), axis=axes, keepdims=axes is not None)

    fractions = jnp.arange(1, _NUM_CLIPS + 1, dtype=x.dtype) / _NUM_CLIPS
    errors = jax.lax.map(mse_at, fractions)  # one clip at a time: the tensor may be large
    return fractions[jnp.argmin(errors, axis=0)] * max_magnitude


def _check_percentile(percentile: float) -> None:
    if not 50 < percentile <= 100:
        raise ValueError(f"`percentile` must be above 50 and at most 100, got {percentile}.")
