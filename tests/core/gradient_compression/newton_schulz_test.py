"""The iterations against their polynomial, applied to the singular values in float64."""

import jax
import numpy as np
import pytest

from gossamer.core.gradient_compression import newton_schulz

RANKS = np.arange(1, 65)
SPECTRA = np.array([1 / RANKS, RANKS <= 4, RANKS == 1, RANKS**0, 0.8**RANKS, 0 * RANKS])


def by_svd(matrices):
    left, values, right = np.linalg.svd(np.float64(matrices), full_matrices=False)
    values = values / (np.linalg.norm(values, axis=-1, keepdims=True) + 1e-8)
    for _ in range(5):
        values = 3.4445 * values - 4.7750 * values**3 + 2.0315 * values**5
    return left * values[..., None, :] @ right


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("columns", [64, 256])
@pytest.mark.parametrize("platform", newton_schulz.FASTEST)
def test_each_arithmetic_is_as_accurate_as_its_dtype_allows(platform, columns):
    arithmetic = newton_schulz.FASTEST[platform]
    noise = np.random.default_rng(0).normal(size=(64, columns))
    left, _, right = np.linalg.svd(noise, full_matrices=False)
    # Gradients whose squares float16 could not hold.
    matrices = np.float32([scale * left * x @ right for x in SPECTRA for scale in (1e-6, 1e6)])
    found = jax.jit(jax.vmap(lambda x: newton_schulz.orthogonalize(x, arithmetic)))(matrices)
    # Five steps multiply a rounding by up to 3.4^5 = 485. Noise of norm 1 in 64 directions has
    # singular values up to 2 / sqrt(64).
    bound = 485 * 2 / 64**0.5 * float(jax.numpy.finfo(arithmetic.matmul_dtype).eps)
    errors = np.linalg.norm(found - by_svd(matrices), 2, axis=(1, 2))
    assert errors.max() < max(bound, 1e-4)  # float32 also rounds the terms of its sums
