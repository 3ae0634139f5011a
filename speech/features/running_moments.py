"""Streaming normalization of features by running moments.

With a prior of n_0 pseudo-frames of mean m_0 and variance v_0,

    mean_t = (n_0 m_0 + sum_{s <= t} x_s) / (n_0 + t),      and the same sum of squares,

so early frames are normalized by statistics of telephone speech and later ones by the recording's
own.  Sums are of x - m_0, to avoid losing precision over an hour of speech.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from .filter_bank import PRIOR_FRAMES, PRIOR_MEAN, PRIOR_VARIANCE, VARIANCE_FLOOR


class Moments(NamedTuple):
    """Sums over the frames so far, the prior's included."""

    number: jax.Array  # [..., 1, 1]
    total: jax.Array  # [..., 1, size], of x - PRIOR_MEAN
    squares: jax.Array  # [..., 1, size], of (x - PRIOR_MEAN)^2


def first_moments(shape: tuple[int, ...]) -> Moments:
    """The moments before the first frame, for features of shape ``[..., frames, size]``."""
    *batch, _, size = shape
    return Moments(
        jnp.full((*batch, 1, 1), PRIOR_FRAMES),
        jnp.zeros((*batch, 1, size)),
        jnp.full((*batch, 1, size), PRIOR_FRAMES * PRIOR_VARIANCE),
    )


def normalize(
    features: jax.Array, paddings: jax.Array, moments: Moments | None = None
) -> tuple[jax.Array, Moments]:
    """Normalizes each frame by the moments up to it.

    Args:
        features: ``[..., frames, size]``.
        paddings: ``[..., frames]``, 1 at padded frames.
        moments: from the previous call; None at the start.

    Returns:
        ``[..., frames, size]``, zero at padded frames, and the moments after the last frame.
    """
    moments = first_moments(features.shape) if moments is None else moments
    valid = jnp.expand_dims(paddings == 0, -1)
    centered = jnp.where(valid, features - PRIOR_MEAN, 0)
    sums = Moments(
        *(
            before + jnp.cumsum(x, axis=-2)
            for before, x in zip(
                moments, (valid.astype(features.dtype), centered, centered**2), strict=True
            )
        )
    )
    mean = sums.total / sums.number
    variance = jnp.maximum(sums.squares / sums.number - mean**2, 0)
    normalized = (centered - mean) * jax.lax.rsqrt(variance + VARIANCE_FLOOR)
    last = jax.tree.map(lambda x: x[..., -1:, :], sums)
    return jnp.where(valid, normalized, 0), last
