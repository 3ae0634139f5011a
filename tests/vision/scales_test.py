"""Pixels as a network's inputs."""

import numpy as np

from gossamer.vision import scales


def test_normalize():
    x = np.array([[[0, 255]]], np.uint8)
    found = scales.normalize(x, (0.5, 0.25), (0.5, 0.25))
    assert found.dtype == np.float32
    np.testing.assert_allclose(found, [[[-1.0, 3.0]]], rtol=1e-6)
