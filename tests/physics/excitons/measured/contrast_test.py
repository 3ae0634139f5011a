"""Lines of a slab in a stack, whose reflection is summed from Fresnel's amplitudes."""

import numpy as np
import pytest

from gossamer.physics.excitons.measured._contrast import fit_contrast
from gossamer.physics.excitons.measured._free_shapes import fit_shapes
from gossamer.physics.excitons.measured._stack import Stack

from .samples import noisy, reflectances

ENERGY = np.arange(1660.0, 1900.0, 0.6)
LINES = ((1720.0, 2.0, 1.5), (1845.0, 2.5, 0.15))


@pytest.mark.release
@pytest.mark.parametrize("stack", [Stack(10.5, 58.0, 285.0), Stack(None, None, 285.0)])
def test_the_stack_takes_out_the_radiative_shift(stack):
    sample, beside = reflectances(ENERGY, LINES, 10.0, 60.0, 285.0)
    contrast = noisy(sample / beside - 1, 0.002)
    free = fit_shapes(ENERGY, contrast, dispersive=True)
    assert abs(max(free.lines, key=lambda line: line.height).energy - LINES[0][0]) > 0.3
    found = fit_contrast(ENERGY, contrast, stack, free)
    for line, (energy, _, strength) in zip(found.lines, LINES, strict=True):
        assert abs(line.energy - energy) < 3 * line.error < 0.6
        assert line.strength == pytest.approx(strength, rel=0.2)  # twice the spread of the share


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("given", [None, 0.8])
def test_an_objective_fills_the_minimum_of_the_reflectance(given):
    sample, beside = reflectances(ENERGY, LINES, 25.0, 35.0, 285.0, aperture=0.8)
    contrast = noisy(sample / beside - 1, 0.002)
    free = fit_shapes(ENERGY, contrast, dispersive=True)
    found = fit_contrast(ENERGY, contrast, Stack(25.0, 35.0, 285.0, aperture=given), free)
    assert np.std(found.residuals) < 0.0022  # three standard errors above the noise
    normal = fit_contrast(ENERGY, contrast, Stack(25.0, 35.0, 285.0, aperture=0.0), free)
    assert len(normal.lines) > len(LINES)  # mends its misfit by lines that are not there
    for line, (energy, *_) in zip(found.lines, LINES, strict=True):
        assert abs(line.energy - energy) < 3 * line.error < 0.6
