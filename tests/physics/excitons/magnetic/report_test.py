"""The figure, table and page of a study in magnetic fields."""

import csv
import dataclasses

import numpy as np
import pytest

from gossamer.physics.excitons import Basis, find
from gossamer.physics.excitons.magnetic import report
from gossamer.physics.excitons.magnetic.study import run_study, write_table
from gossamer.physics.panels import Axes


@pytest.fixture
def study(float64):
    material = dataclasses.replace(find("WSe2/hBN"), name="<b>")
    options = {"g_factor": -4.0, "electron_mass": None, "p_splitting": 0.0}
    return run_study(material, np.array([10.0, 60.0]), basis=Basis(radial=20), **options)


@pytest.mark.slow
def test_page_and_table(tmp_path, study):
    text = report.write_report(study, tmp_path, "<u>").read_text()
    assert "&lt;b&gt;" in text
    assert not any(tag in text for tag in ("<b>", "<u>"))
    assert "-13.89 meV from that" in text  # -4 mu_B 60 T
    write_table(study, tmp_path)
    with open(tmp_path / "levels.csv", newline="") as file:
        rows = {(row["state"], row["magnetic_field_T"]): row for row in csv.DictReader(file)}
    assert len(rows) == 2 * len(study.levels)
    shift = float(rows["1s", "10"]["shift_meV"])
    assert shift == pytest.approx(study.coefficient("1s") / 10, rel=1e-3)


@pytest.mark.slow
def test_figure_in_photon_energies(study):
    figure = report.draw_fan(study._replace(axes=Axes("kOe", 0.1, 1890.0)))
    upper, _, lower, _ = figure.axes
    assert lower.get_xlabel() == "Magnetic field (kOe)"
    assert upper.get_ylabel() == "Photon energy (eV)"
    ground = lower.lines[0]  # sigma+
    np.testing.assert_allclose(ground.get_xdata(), [100, 600])
    np.testing.assert_allclose(
        ground.get_ydata(), 1.89 + np.asarray(study.levels["1s"].sigma_plus) / 1000
    )
