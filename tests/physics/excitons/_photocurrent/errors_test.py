"""Errors of a linear fit against the scatter of many repetitions."""

import numpy as np
import pytest

from gossamer.physics.excitons._photocurrent.errors import standard_errors

SHAPE = 30, 40
NOISES = {
    "independent": lambda draw: draw(SHAPE),
    "uneven": lambda draw: draw(SHAPE) * np.linspace(0.2, 3, SHAPE[1]),
    "shared in a spectrum": lambda draw: draw(SHAPE) + draw((SHAPE[0], 1)),
    "shared at a photon energy": lambda draw: draw(SHAPE) + draw(SHAPE[1]),
    "both": lambda draw: draw(SHAPE) + draw((SHAPE[0], 1)) + draw(SHAPE[1]),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("noise", NOISES)
def test_errors_are_the_scatter(noise):
    x, y = np.meshgrid(*(np.linspace(0, 1, num) for num in SHAPE), indexing="ij")
    slopes = np.stack([np.ones(SHAPE), x + y], axis=-1)
    inverse, draw = np.linalg.pinv(slopes.reshape(-1, 2)), np.random.default_rng(0).standard_normal
    noises = [NOISES[noise](draw) for _ in range(2000)]
    scatter = np.std([inverse @ each.ravel() for each in noises], axis=0)
    errors = [
        standard_errors(slopes, each - slopes @ (inverse @ each.ravel()), np.full(2, 1e3), 1.0)
        for each in noises[:40]
    ]
    # Counting only an excess, of two jackknives with 25% of noise each, adds a tenth.
    assert np.all(
        (np.mean(errors, axis=0) > 0.9 * scatter) & (np.mean(errors, axis=0) < 1.2 * scatter)
    )
