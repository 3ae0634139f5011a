"""The regression against probabilities that are known."""

import jax
import numpy as np
import pytest

from gossamer.speech.training.hybrid import linear_probe


@pytest.mark.slow
def test_it_finds_the_posteriors_of_gaussians_at_any_offset_and_scale(key):
    random = np.random.default_rng(0)
    priors, means = np.array([0.6, 0.3, 0.1]), 0.4 * random.normal(size=(3, 4))
    states = random.choice(3, 20_000, p=priors)
    plain = means[states] + random.normal(size=(len(states), 4))
    frames = (plain * [0.1, 1, 10, 100] + 5).astype(np.float32)
    layer = jax.device_get(linear_probe.regress(frames, states, 3, key))
    found = jax.nn.softmax(frames @ layer["kernel"] + layer["bias"])
    exact = jax.nn.softmax(plain @ means.T - np.sum(means**2, 1) / 2 + np.log(priors))
    assert np.abs(found - exact).mean() < 0.01  # sqrt(5 parameters * p (1 - p) / N) is 0.007
