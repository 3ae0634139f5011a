"""The command, from a file to the parameters."""

import csv

import pytest

from gossamer.cli.main import main
from gossamer.physics.units import HARTREE


@pytest.fixture
def hydrogen(tmp_path):
    """Lines of two-dimensional hydrogen, E = -mu / (2 kappa^2 (n - 1/2)^2), by its formula."""
    path = tmp_path / "lines.csv"
    rydberg = HARTREE * 0.2 / 4.0**2 / 2
    energies = [1900 - rydberg / (n - 0.5) ** 2 for n in (1, 2, 3)]
    rows = [f"{n}s;{energy:.4f};0,01".replace(".", ",") for n, energy in enumerate(energies, 1)]
    path.write_text("\n".join(["state;E (meV);error (meV)", *rows]))
    return path


@pytest.mark.slow
def test_hydrogen(hydrogen, tmp_path, capsys):
    folder = tmp_path / "fit"
    words = ["fit-exciton", str(hydrogen), "--screening-length", "0", "--output", str(folder)]
    assert main(words) == 0
    assert str(folder / "fit.png") in capsys.readouterr().out
    with open(folder / "parameters.csv", newline="") as file:
        found = {row["parameter"]: row for row in csv.DictReader(file)}
    assert float(found["dielectric"]["value"]) == pytest.approx(4, abs=1e-3)
    assert float(found["band_gap"]["value"]) == pytest.approx(1900, abs=0.02)
    assert found["reduced_mass"]["error"] == "kept"
    # Its own table can be fitted again.
    words[1] = str(folder / "lines.csv")
    assert main([*words, "--free", "mass", "dielectric"]) == 0
    assert capsys.readouterr().out.count("not fixed by these lines") == 2


def test_another_material_is_noticed(tmp_path, capsys):
    path = tmp_path / "lines.csv"
    path.write_text("state,energy (eV)\n1s,1.94\n2s,2.11\n")
    assert main(["fit-exciton", str(path), "--output", str(tmp_path / "fit")]) == 2
    assert "name your material by `--material`" in capsys.readouterr().err
    assert not (tmp_path / "fit").exists()
