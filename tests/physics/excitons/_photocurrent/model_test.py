"""Interpolated spectra are those of the solver."""

import numpy as np
import pytest

from gossamer.physics.excitons import free_step
from gossamer.physics.excitons._photocurrent import poles
from gossamer.physics.excitons._photocurrent.model import Model, Parameters
from gossamer.physics.excitons.line_shapes import Profile

from . import simulated


@pytest.mark.release
def test_spectra_between_anchors_and_rungs():
    exact, splitting = simulated.solve()
    shown = simulated.ENERGY > 1770
    energy = simulated.ENERGY[shown]
    model = Model(simulated.START, Profile(np.ones(1), np.ones(1)), simulated.BASIS, 2, 1)
    true = Parameters(1.0, splitting, 0.0, 1872.0, 4.3, 2.0, 1.0, np.log(2.0))
    assert model.exciton(4.3).p_shift(splitting) == pytest.approx(2.2, abs=1e-6)
    near = model.anchor(true), model.span(true, energy)
    coarse, fine = (
        each.spectra(true, *near, simulated.FIELDS, energy)
        - exact[:, shown] / float(free_step(simulated.SAMPLE))
        for each in (model, model._replace(stride=1))
    )
    assert np.sqrt(np.mean(coarse**2)) < 0.005  # of the step; 2s is 5 steps high
    # The worst point is where 3s begins to ionize; it goes with finer rungs.
    assert np.abs(fine).max() < min(0.05, np.abs(coarse).max() / 4)


@pytest.mark.slow
@pytest.mark.parametrize(("row", "name"), [(1, "screening"), (2, "p_shift")])
def test_slopes_are_differences_of_resolvents(row, name):
    anchor, step, z = poles.Anchor(simulated.BASIS, 0.9, 0.005), 1e-5, -0.17 + 0.01j

    def resolvent(change):
        moved = anchor._replace(**{name: getattr(anchor, name) + change})
        energies, strengths = poles.solve(moved, 0.01)
        return np.sum(strengths[0] / (z - energies[0]))

    energies, strengths = poles.solve(anchor, 0.01)
    slope = (
        strengths[row] / (z - energies[0]) + strengths[0] * energies[row] / (z - energies[0]) ** 2
    )
    difference = (resolvent(step) - resolvent(-step)) / (2 * step)
    np.testing.assert_allclose(slope.sum(), difference, rtol=1e-4)  # second order in the steps
