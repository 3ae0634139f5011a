"""The command, from a file to its table and figure."""

import csv
import functools

import numpy as np
import pytest

from gossamer.cli.main import main
from gossamer.physics.excitons import calibration

from ..physics.excitons._photocurrent import simulated


def test_a_matrix_of_wavelengths_and_millivolts(tmp_path, capsys, monkeypatch):
    small = functools.partial(calibration.fit_photocurrent, basis=simulated.BASIS)
    monkeypatch.setattr(calibration, "fit_photocurrent", small)
    header = "\t".join(["Wavelength (nm)", *(f"{1000 * x:.2f} mV" for x in simulated.BIAS)])
    columns = np.column_stack([1239841.984 / simulated.ENERGY, simulated.measure(0.02).T])
    np.savetxt(tmp_path / "map.txt", columns, delimiter="\t", header=header)
    folder = tmp_path / "run"
    assert main(["fit-photocurrent", str(tmp_path / "map.txt"), "--output", str(folder)]) == 0
    printed = capsys.readouterr()
    assert "13 biases from -1 to 4 V, 175 photon energies" in printed.err
    assert "note" not in printed.err
    assert printed.out.splitlines()[-1] == str(folder / "fit.png")
    assert {x.name for x in folder.glob("[!.]*")} == {"fit.png", "map.csv", "parameters.csv"}
    with open(folder / "parameters.csv", newline="") as file:
        rows = {row["parameter"]: row for row in csv.DictReader(file)}
    for name, true in (("field_per_volt", 1.2), ("splitting", simulated.solve()[1])):
        assert abs(float(rows[name]["value"]) - true) < 3 * float(rows[name]["error"]) < 0.2 * true
    *_, measured, fitted = np.loadtxt(folder / "map.csv", delimiter=",", skiprows=1).T
    assert np.std(measured - fitted) == pytest.approx(2e-11, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "match"),
    [
        (["--spot", "500"], "`--spot` needs the size of the junction"),
        (["--bias", "0:1:0.3"], "`--bias` must be START:STOP:STEP in V, with whole steps"),
        (["--bias=1:-1:0.5"], "has 2 columns besides the photon energies in the first, and `--b"),
        (["--bias", "0:1:1", "--column", "3"], "give one"),
        (["--unit", "THz"], "`--unit` must be eV, meV or nm"),
        (["--output", "."], "map.csv would be overwritten"),
        ([], "must have spectra at 4 biases or more"),
    ],
)
def test_bad_input_is_one_clear_line(tmp_path, capsys, monkeypatch, words, match):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "map.csv").write_text("0,1.8,1\n0,1.9,2\n1,1.8,3\n1,1.9,4\n")
    assert main(["fit-photocurrent", "map.csv", *words]) == 2
    assert match in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["map.csv"]
