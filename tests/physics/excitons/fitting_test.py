"""Parameters recovered from computed lines."""

import dataclasses

import numpy as np
import pytest

from gossamer.physics.excitons import Basis, solve_exciton
from gossamer.physics.excitons.fitting import Line, fit_material
from gossamer.physics.excitons.materials import MATERIALS, find

TUNGSTEN = find("WSe2/hBN")
BASIS = Basis(radial=18, angular=5, rotation=0.3)
STATES = ("1s", "2p", "2s")


@pytest.fixture
def lines(float64):
    fields = (0.0, 1.0)
    spectrum = solve_exciton(TUNGSTEN, fields, states=STATES, basis=BASIS)
    return [
        Line(state, float(energy) + TUNGSTEN.band_gap, field, error=0.1)
        for state in STATES
        for field, energy in zip(fields, spectrum[state].energy, strict=True)
    ]


@pytest.mark.release
def test_four_parameters_come_back(lines):
    start = dataclasses.replace(
        TUNGSTEN, reduced_mass=0.23, dielectric=4.1, screening_length=4.0, band_gap=1895.0
    )
    free = ("band_gap", "reduced_mass", "dielectric", "screening_length")
    fit = fit_material(start, lines, free, basis=BASIS)
    for name in free:
        # The bases of guess and truth differ by their decay.
        assert getattr(fit.material, name) == pytest.approx(getattr(TUNGSTEN, name), rel=1e-3)
        assert 0 < fit.errors[name] < np.inf
    assert np.abs(fit.residuals).max() < 0.01


@pytest.mark.release
def test_lines_without_field_leave_mass_and_dielectric_open(lines):
    still = [line for line in lines if line.field == 0]
    free = ("reduced_mass", "dielectric", "screening_length")
    start = dataclasses.replace(TUNGSTEN, reduced_mass=0.18, dielectric=4.8)
    fit = fit_material(start, still, free, basis=BASIS)
    assert fit.errors["reduced_mass"] == fit.errors["dielectric"] == np.inf
    assert fit.material.dielectric > 1
    assert np.abs(fit.residuals).max() < 0.01


@pytest.mark.release
@pytest.mark.parametrize("name", [name for name, each in MATERIALS.items() if not each.band_gap])
def test_sets_without_a_gap_find_one(float64, name):
    start = find(name)
    solved = solve_exciton(
        start, states=("1s", "2s", "3s", "4s"), basis=Basis(angular=2, rotation=0)
    )
    lines = [Line(state, 2400.0 + float(solved[state].energy)) for state in ("1s", "2s")]
    other = dataclasses.replace(start, dielectric=start.dielectric * 1.1)
    fit = fit_material(other, lines, ("band_gap", "dielectric"))
    # In vacuum the fit ends at its bound, which it only approaches.
    assert fit.material.band_gap == pytest.approx(2400, abs=0.1)
    assert fit.material.dielectric == pytest.approx(start.dielectric, rel=1e-3)


@pytest.mark.release
def test_bad_arguments_are_refused(lines):
    with pytest.raises(ValueError, match=r"`free` must name parameters of band_gap, .*'mass'"):
        fit_material(TUNGSTEN, lines, ("mass",))
    with pytest.raises(ValueError, match="2 free parameters need at least as many lines, got 1"):
        fit_material(TUNGSTEN, lines[:1], ("band_gap", "reduced_mass"))
