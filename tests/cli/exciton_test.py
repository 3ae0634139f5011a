"""The command, from its words to its files."""

import csv

import numpy as np
import pytest

from gossamer.cli.exciton import parse_fields
from gossamer.cli.main import main


@pytest.mark.release
def test_a_run(tmp_path, capsys, exciton_study, monkeypatch):
    from gossamer.physics.excitons import study as module

    asked = {}

    def run(material, fields, **options):
        asked.update(material=material, fields=fields, **options)
        return exciton_study._replace(notes=("2s is lost",))

    monkeypatch.setattr(module, "run_study", run)
    words = ["exciton", "--field", "0:2:1", "--mass", "0.21", "--temperature", "4"]
    assert main([*words, "--output", str(tmp_path / "run")]) == 0
    printed = capsys.readouterr()
    assert printed.out.strip() == str(tmp_path / "run/exciton.html")
    assert "2s is lost" in printed.err
    assert {path.name for path in (tmp_path / "run").glob("[!.]*")} == {
        *("states.csv", "spectra.csv", "exciton.html"),
        *("maps.png", "levels.png", "spectra.png", "waves.png"),
    }
    np.testing.assert_array_equal(asked["fields"], [0, 1, 2])
    assert asked["material"].reduced_mass == 0.21
    assert "changed: reduced_mass" in asked["material"].source
    assert asked["broadening"] == pytest.approx(1.04, abs=0.01)


@pytest.mark.release
def test_a_magnetic_field(tmp_path, capsys):
    words = ["--magnetic-field", "0:300:100 kOe", "--electron-mass", "0.36", "--vector", "svg"]
    assert main(["exciton", *words, "--output", str(tmp_path / "run")]) == 0
    assert capsys.readouterr().out.strip() == str(tmp_path / "run/exciton.html")
    assert {path.name for path in (tmp_path / "run").glob("[!.]*")} == {
        *("levels.csv", "fan.png", "fan.svg", "exciton.html")
    }
    assert "meV at 300 kOe" in (tmp_path / "run/exciton.html").read_text()
    with open(tmp_path / "run/levels.csv", newline="") as file:
        rows = [row for row in csv.DictReader(file) if row["state"] == "2s"]
    assert [row["magnetic_field_T"] for row in rows] == ["0", "10", "20", "30"]


@pytest.mark.slow
def test_a_first_estimate_comes_before_the_study(tmp_path, capsys, monkeypatch):
    from gossamer.physics.excitons import study

    def interrupt(*_, **options):
        raise KeyboardInterrupt

    monkeypatch.setattr(study, "run_study", interrupt)
    assert main(["exciton", "--field", "0:2:1", "--output", str(tmp_path / "run")]) == 130
    # -42.87 -+ sqrt(5.478^2 + (2 x 3.262)^2), from the levels and their dipole
    assert "-48.3 and -37.4 meV at 0 V/μm, -51.4 and -34.4 meV at 2" in capsys.readouterr().err


@pytest.mark.slow
def test_options_of_axes_and_junctions_reach_the_study(tmp_path, exciton_study, monkeypatch):
    from gossamer.physics.excitons import report, study

    asked = {}

    def write(study, folder, command, vector):
        asked.update(axes=study.axes, vector=vector)
        return folder

    monkeypatch.setattr(
        study, "run_study", lambda *_, **options: asked.update(options) or exciton_study
    )
    monkeypatch.setattr(report, "write_figures", write)
    words = ["--field", "0:20:10 kV/cm", "--energy-axis", "eV", "--vector", "pdf"]
    words += ["--junction-width", "0.1um", "--spot", "500"]
    assert main(["exciton", *words, "--output", str(tmp_path / "run")]) == 0
    assert asked["spot"] == (100, 500)
    assert asked["axes"] == ("kV/cm", 0.1, 1890)
    assert asked["vector"] == "pdf"


def test_sets_are_listed(capsys):
    assert main(["exciton", "--list"]) == 0
    assert "WSe2/hBN" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "match"),
    [
        (["--material", "WSe3"], "`material` must be one of WSe2/hBN"),
        (["--field", "6:0:1"], "`--field` must be one number or START:STOP:STEP"),
        (["--dielectric", "0.2"], "`dielectric` of a material must be at least 1"),
        (["--radial", "2"], "`radial` of a basis must be at least 4, got 2"),
        (["--temperature", "-1"], "`temperature` must be at least 0"),
        (
            ["--magnetic-field", "0:65:-5"],
            "`--magnetic-field` must be one number or START:STOP:STEP",
        ),
        (["--magnetic-field", "5", "--field", "0:6:0.25"], "`--field` does nothing with `--magn"),
        (["--magnetic-field", "5", "--electron-mass", "0.1"], "`electron_mass` must be at least"),
        (["--g-factor=-3"], "`--g-factor` needs `--magnetic-field`"),
        (["--spot", "500"], "`--spot` needs the size of the junction, `--junction-width`"),
        (["--junction-width", "-5"], "`width` of a junction must be positive, got -5.0"),
        (["--material", "MoS2/vacuum", "--energy-axis", "eV"], "needs a `--band-gap`: MoS2/vacuum"),
    ],
)
def test_bad_words_are_one_clear_line(tmp_path, capsys, words, match):
    assert main(["exciton", *words, "--output", str(tmp_path / "run")]) == 2
    error = capsys.readouterr().err
    assert match in error
    assert not (tmp_path / "run").exists()


def test_fields():
    np.testing.assert_allclose(parse_fields("0:6:0.25"), np.arange(25) * 0.25)
    np.testing.assert_allclose(parse_fields("0:1:0.1")[-1], 1.0)
    np.testing.assert_array_equal(parse_fields("2"), [2])
    for text in ("", "1:2", "a", "0:1:0", "0:1:2", "-1", "nan", "0:inf:1"):
        with pytest.raises(ValueError, match="`--field` must be"):
            parse_fields(text)
