"""Parameters recovered from a computed spectrum with noise."""

import dataclasses

import numpy as np
import pytest

from gossamer.physics.excitons import Basis, absorption, find, solve_exciton
from gossamer.physics.excitons.measured.study import Spectrum, run_study, write_study


def test_a_spectrum_gives_its_material(float64, tmp_path):
    truth = find("WSe2/hBN")
    solved = solve_exciton(truth, states=("1s",), basis=Basis(angular=2))
    assert solved["1s"].energy == pytest.approx(-161.45, abs=0.01)  # as in solver_test.py
    energy = np.arange(1700.0, 1915.0, 0.5)
    clean = np.asarray(absorption(solved, energy))
    noise = 0.002 * clean.max() * np.random.default_rng(0).normal(size=len(energy))
    start = dataclasses.replace(truth, dielectric=4.2, screening_length=4.8, band_gap=1870.0)
    spectrum = Spectrum(0.0, energy, clean + noise, "absorption")
    study = run_study(start, (), [spectrum])
    assert [line.state for line in study.lines] == ["1s", "2s", "3s"]
    assert set(study.fit.errors) == {"band_gap", "dielectric", "screening_length"}
    for name, error in study.fit.errors.items():
        assert abs(getattr(study.fit.material, name) - getattr(truth, name)) < 3 * error
        assert error < 0.05 * getattr(truth, name)
    assert study.describe("reduced_mass") == ("0.2", "kept")
    assert write_study(study, tmp_path).read_bytes().startswith(b"\x89PNG")


@pytest.mark.release
def test_what_lines_do_not_fix_has_no_number(float64):
    from gossamer.physics.excitons.fitting import Line

    lines = [Line("1s", 1728.6), Line("2s", 1852.6), Line("3s", 1873.9)]
    study = run_study(find("WSe2/hBN"), lines, free=("reduced_mass", "dielectric"))
    assert study.describe("dielectric") == ("", "not fixed by these lines")


def test_a_spectrum_without_lines_is_named():
    flat = Spectrum(2.0, np.arange(1700.0, 1750.0), np.zeros(50), "absorption")
    with pytest.raises(ValueError, match="absorption at 2 V/um: There is no line in a constant"):
        run_study(find("WSe2/hBN"), (), [flat])
