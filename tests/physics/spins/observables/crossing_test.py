"""Crossings of curves of a known form, and curves that do not cross."""

import numpy as np
import pytest

from gossamer.physics.spins.observables.crossing import fit_crossing

TEMPERATURES = np.linspace(0.9, 1.1, 7)


def curves(center, slopes=(8.0, 16.0), height=0.4):
    t = TEMPERATURES / center - 1
    return np.array([2 / 3 / (1 + np.exp(height + slope * t)) for slope in slopes])


@pytest.mark.slow
def test_curves_cross_where_they_were_made_to():
    errors = np.full((2, 7), 5e-3)
    noise = errors * np.random.default_rng(0).normal(size=(2, 7))
    found = fit_crossing(TEMPERATURES, curves(1.02) + noise, errors)
    assert found is not None
    assert abs(found.temperature - 1.02) < 3 * found.error < 0.05
    assert abs(found.height - 2 / 3 / (1 + np.exp(0.4))) < 0.03


@pytest.mark.slow
def test_curves_that_cross_elsewhere_do_not():
    errors = np.full((2, 7), 5e-3)
    for center in (0.6, 1.8):
        assert fit_crossing(TEMPERATURES, curves(center), errors) is None


@pytest.mark.slow
def test_two_blocks_far_below_their_transition():
    """Of a magnet of weakly coupled layers; the form fits badly, at any temperature."""
    values = [
        [0.574, 0.55, 0.583, 0.549, 0.534, 0.512, 0.532],
        [0.666, 0.665, 0.665, 0.665, 0.665, 0.664, 0.661],
    ]
    errors = [[0.018, 0.016, 0.012, 0.017, 0.019, 0.02, 0.015], [0.0] * 6 + [0.002]]
    temperatures = np.linspace(14.939, 19.013, 7)
    assert fit_crossing(temperatures, np.array(values), np.array(errors)) is None
