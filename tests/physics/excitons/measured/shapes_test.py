"""Widths and areas of lines whose shapes are known."""

import numpy as np
import pytest
from scipy.special import voigt_profile

from .samples import fit_peaks, gaussians, noisy, peaks

ENERGY = np.arange(1640.0, 1820.0, 1.0)
PER_DEVIATION = np.sqrt(8 * np.log(2))


def describe(values, at, dispersive=False):
    fit = fit_peaks(ENERGY, values, dispersive=dispersive)
    return min(fit.shapes, key=lambda shape: abs(shape.maximum.value - at))


@pytest.mark.release
def test_the_errors_of_a_voigt_line_are_its_scatter():
    line = 20 * voigt_profile(ENERGY - 1725, 10 / PER_DEVIATION, 3)
    fine = np.linspace(0, 20, 200_001)
    profile = voigt_profile(fine, 10 / PER_DEVIATION, 3)
    truth = 1725, 2 * fine[profile > profile[0] / 2].max(), 6, 10, 20
    found = np.array([describe(noisy(line, 0.01, seed), 1725)[:5] for seed in range(30)])
    misses = (found[..., 0] - truth) / found[..., 1]
    # The root mean square of 30 standard normal numbers is 1 with a deviation of 0.13.
    np.testing.assert_allclose(np.sqrt(np.mean(misses**2, axis=0)), 1, atol=0.4)


@pytest.mark.slow
def test_a_broad_gaussian_beside_a_narrow_one_is_one_gaussian_line():
    values = noisy(gaussians(ENERGY, [(1700, 26, 1), (1760, 8, 1)]), 0.004)
    for at, width in (1700, 26), (1760, 8):
        shape = describe(values, at)
        assert shape.width.value == pytest.approx(width, rel=0.05)
        assert shape.gaussian.value > 0.8 * width
        assert shape.area.value == pytest.approx(
            np.sqrt(2 * np.pi) * width / PER_DEVIATION, rel=0.15
        )


@pytest.mark.slow
def test_a_dispersive_line_has_the_width_of_its_absorptive_part():
    shape = describe(noisy(peaks(ENERGY, [(1725, 4, 1)], 1.0), 0.003), 1725, dispersive=True)
    assert shape.lorentzian.value == pytest.approx(8, abs=0.3)
    assert shape.area.value == pytest.approx(np.sqrt(2) * np.pi * 4, rel=0.03)
