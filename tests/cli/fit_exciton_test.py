"""The command, from a file to the parameters."""

import csv

import numpy as np
import pytest

from gossamer.cli.main import main
from gossamer.physics.units import HARTREE

from ..physics.excitons.measured import samples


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


@pytest.mark.slow
def test_another_material_is_noticed(tmp_path, capsys):
    path = tmp_path / "lines.csv"
    path.write_text("state,energy (eV)\n1s,1.94\n2s,2.11\n")
    assert main(["fit-exciton", str(path), "--output", str(tmp_path / "fit")]) == 2
    assert "name your material by `--material`" in capsys.readouterr().err
    assert not (tmp_path / "fit").exists()


@pytest.fixture
def fit(tmp_path, capsys):
    """Runs the command on a text; gives parameters as (value, error), states, and the notes."""

    def run(text, *options):
        path, folder = tmp_path / "measured.csv", tmp_path / "fit"
        path.write_text(text)
        status = main(["fit-exciton", str(path), "--output", str(folder), *options])
        notes = capsys.readouterr().err
        assert status == 0, notes
        parameters, lines = (
            [*csv.DictReader((folder / name).read_text().splitlines())]
            for name in ("parameters.csv", "lines.csv")
        )
        fitted = {
            x["parameter"]: (x["value"], x["error"]) for x in parameters if x["error"] != "kept"
        }
        named = {x.get("remark") or x["state"]: float(x["energy (meV)"]) for x in lines}
        return {name: [*map(float, pair)] for name, pair in fitted.items()}, named, notes

    return run


def as_text(header, *columns):
    return header + "\n".join(
        ",".join(f"{x:.7g}" for x in row) for row in zip(*columns, strict=True)
    )


@pytest.mark.release
def test_the_gap_does_not_depend_on_the_set_that_it_starts_from(fit):
    text = "state,energy (eV)\n1s,2.09\n2s,2.25\n3s,2.31\n"
    assert fit(text, "--material", "WS2/hBN")[0]["band_gap"] == pytest.approx([2405, 10], abs=0.5)
    for material in ("WS2/SiO2", "ws2/VACUUM"):
        found, _, notes = fit(text, "--material", material)
        assert abs(found["band_gap"][0] - 2405) < found["band_gap"][1] < 10
        assert "`dielectric` ended at 1" in notes  # Their mass is lighter.


@pytest.mark.release
def test_a_shoulder_is_not_2s(fit, tmp_path):
    energy, contrast = samples.with_shoulder()
    text = as_text("energy (eV),reflectance contrast <b>$x^$\n", energy / 1000, contrast)
    found, named, _ = fit(text)
    assert named["2s"] == pytest.approx(1817, abs=0.2)
    assert found["band_gap"][0] == pytest.approx(1843, abs=1)
    # Its table, which has a row without a name, gives the same again.
    again, _, notes = fit((tmp_path / "fit" / "lines.csv").read_text())
    assert again["band_gap"][0] == pytest.approx(found["band_gap"][0], abs=0.2)
    assert "left out for no state of the series: line 4" in notes


@pytest.mark.release
def test_an_ambiguous_naming_is_said_and_covered(fit, tmp_path):
    energy = np.arange(1680.0, 1900.0, 0.5)
    values = samples.peaks(energy, [(1725, 2, 1), (1843, 2, 0.08), (1851, 2, 0.08)])
    text = as_text("E (meV),Absorption\n", energy, samples.noisy(values, 0.002))
    found, _, notes = fit(text)
    assert "the naming is ambiguous" in notes
    assert "the naming is ambiguous" in (tmp_path / "fit" / "fit.html").read_text()
    gap, error = found["band_gap"]
    for line in (("2s", "1843"), ("2S=1.851eV",)):
        settled, _, notes = fit(text, "--lines", *line, "--window", "730nm", "1.9EV")
        assert "ambiguous" not in notes
        assert abs(settled["band_gap"][0] - gap) <= error + 1 < 15  # both are rounded
        assert settled["band_gap"][1] < 0.5


@pytest.mark.slow
def test_absorbance_at_room_temperature_without_a_header(fit):
    wavelength = np.arange(340.0, 750.0, 1.0)
    lines = [(1860, 45, 0.03), (2010, 70, 0.035), (2850, 300, 0.23)]
    values = samples.noisy(samples.peaks(samples.PLANCK / wavelength, lines), 1e-4)
    found, named, notes = fit(
        as_text("", wavelength, values), "--unit", "NM", "--material", "MoS2/SiO2"
    )
    assert named["1s"] == pytest.approx(1860, abs=5)
    assert named["B, set aside"] == pytest.approx(2010, abs=10)
    assert "1s alone does not measure the band gap" in notes
    assert found["band_gap"][1] > 50


def test_luminescence(fit):
    energy, counts = samples.luminescence()
    text = as_text("", samples.PLANCK / energy, counts).replace(",", "\t").replace(".", ",")
    _, named, notes = fit(text, "--unit", "nm")
    assert named["1s"] == pytest.approx(1759, abs=0.5)
    assert "the brightest, at 1700 meV, is taken for trions" in notes


@pytest.mark.release
def test_sample_and_substrate_through_their_stack(fit, tmp_path):
    lines = [(1690.0, 2.5, 0.2), (1728.55, 2.0, 1.5), (1852.61, 2.5, 0.15)]  # WSe2/hBN and a trion
    energy = np.arange(1650.0, 1900.0, 0.6)
    lamp = 3e4 * np.exp(-(((energy - 1700) / 400) ** 2))
    sample, beside = samples.reflectances(energy, lines, 10.0, 60.0, 285.0)
    (tmp_path / "beside.csv").write_text(as_text("E (meV),counts\n", energy, lamp * beside))
    text = as_text("E (meV),counts\n", energy, lamp * sample * samples.noisy(lamp**0, 0.002))
    stack = ["--oxide", "285", "--top-hbn", "10", "--bottom-hbn", "60"]
    found, named, _ = fit(text, "--reference", str(tmp_path / "beside.csv"), *stack)
    assert named["trion, set aside"] == pytest.approx(1690, abs=0.3)
    assert abs(found["band_gap"][0] - 1890) < 3 * found["band_gap"][1] < 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--window 1.7 1.9", "takes photon energies such as 1715, 1.715eV or 723nm; got '1.7'"),
        ("--lines 1s", "takes different names, each with its energy"),
        ("--top-hbn 10", "A stack on silicon needs `--oxide`"),
        ("--kind absorption", "holds lines; `--kind`"),
        ("--material WSe2/SiO2 --free dielectric", "WSe2/SiO2 has no band gap"),
    ],
)
def test_bad_options(hydrogen, tmp_path, capsys, options, message):
    words = ["fit-exciton", str(hydrogen), "--output", str(tmp_path / "fit"), *options.split()]
    assert main(words) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "fit").exists()


def read_rows(path):
    return [*csv.DictReader(path.read_text(encoding="utf-8-sig").splitlines())]


@pytest.mark.release
def test_the_width_of_a_gaussian_line_and_a_gap_that_is_not_measured(fit, tmp_path):
    energy = np.arange(1600.0, 1800.0, 0.5)
    fit(as_text("energy (meV),PL\n", energy, samples.warmed(energy, 72)), "--material", "WSe2/SiO2")
    line = read_rows(tmp_path / "fit" / "lines.csv")[0]
    assert float(line["half width (meV)"]) == pytest.approx(8, abs=0.3)
    assert float(line["full width (meV)"]) == pytest.approx(16, abs=0.5)
    assert float(line["Lorentzian width (meV)"]) < 3
    assert "The band gap is not measured" in (tmp_path / "fit" / "fit.html").read_text()


@pytest.mark.slow
def test_the_lines_of_another_material_are_named_so(fit):
    energy = np.arange(1700.0, 2300.0, 4.0)
    values = samples.noisy(samples.peaks(energy, [(1900, 30, 1), (2050, 60, 0.8)]), 0.01)
    found, _, notes = fit(as_text("energy (meV),OD\n", energy, values), "--material", "WSe2/SiO2")
    assert "from that of WSe2, and near that of MoS2" in notes
    assert found["band_gap"][1] > 10


@pytest.mark.release
def test_a_faint_exciton_above_a_bright_band_is_found(fit):
    energy = np.arange(1500.0, 1900.0, 1.0)
    # No few Voigt lines have this steep edge and this ripple, whose misfit dwarfs the exciton.
    band = np.exp((energy - 1700) / 30) / (1 + np.exp((energy - 1705) / 2.5))
    light = 3e4 * band * (1 + 0.05 * np.sin(energy / 2)) + samples.gaussians(
        energy, [(1758, 14, 350)]
    )
    counts = np.random.default_rng(0).poisson(light + 400)
    assert fit(as_text("energy (meV),counts\n", energy, counts))[1]["1s"] == pytest.approx(
        1758, abs=1
    )


@pytest.mark.slow
def test_a_series_of_temperatures(tmp_path, capsys):
    wavelengths, temperatures = np.arange(690.0, 800.0, 0.5), [10, 100, 200, 300]
    counts = [samples.warmed(samples.PLANCK / wavelengths, x) for x in temperatures]
    header = "wavelength (nm),10 K,100 K,200 K,300 K,301 K\n"
    (tmp_path / "a.csv").write_text(as_text(header, wavelengths, *counts, counts[3]))
    assert main(["fit-exciton", str(tmp_path / "a.csv"), "--output", str(tmp_path)]) == 0
    assert "series.html" in capsys.readouterr().out
    rows = read_rows(tmp_path / "series.csv")
    for row, temperature in zip(rows, temperatures, strict=False):
        assert (row["state"], row["temperature (K)"]) == ("1s", str(temperature))
        assert float(row["energy (meV)"]) == pytest.approx(samples.varshni(temperature), abs=1)
        assert float(row["full width (meV)"]) == pytest.approx(10 + temperature / 12, rel=0.1)
    assert "trion" in {row["state"] for row in rows}
    for row, right in zip(read_rows(tmp_path / "varshni.csv"), (1740, 0.44, 168), strict=False):
        assert abs(float(row["value"]) - right) < 4 * float(row["error"])


@pytest.mark.release
def test_a_line_is_followed_until_it_fades_and_is_not_made_up(tmp_path, capsys):
    energy, paths = np.arange(1600.0, 1850.0, 1.0), []
    for power, height in (1, 0), (3, 25), (10, 200), (100, 2000), (0, None):
        lines = [] if height is None else [(1690, 30, 5000), (1758, 12, height)]
        counts = np.random.default_rng(power).poisson(
            samples.gaussians(energy, lines) + 0 * energy + 100
        )
        paths.append(tmp_path / f"{power}uW.csv")
        paths[-1].write_text(as_text("energy (meV),PL\n", energy, counts))
    assert main(["fit-exciton", *map(str, paths), "--output", str(tmp_path)]) == 0
    rows = [row for row in read_rows(tmp_path / "series.csv") if row["state"] == "1s"]
    assert [row["power (uW)"] for row in rows] == ["3", "10", "100"]
    assert [float(row["energy (meV)"]) for row in rows] == pytest.approx([1758] * 3, abs=2.5)
    assert "1s does not stand out of 2 of the 5 spectra" in capsys.readouterr().err


@pytest.mark.slow
def test_a_saturated_line_is_fitted_by_its_flanks(fit, tmp_path):
    energy = np.arange(1450.0, 1850.0, 0.5)
    light = 600 + samples.gaussians(energy, [(1660, 70.6, 150_000)])
    counts = np.random.default_rng(0).poisson(light).clip(0, 65535)
    _, named, notes = fit(as_text("energy (meV),PL\n", energy, counts), "--material", "WSe2/SiO2")
    assert "the detector is saturated" in notes
    assert named["1s"] == pytest.approx(1660, abs=0.5)
    line = read_rows(tmp_path / "fit" / "lines.csv")[0]
    assert float(line["full width (meV)"]) == pytest.approx(70.6, abs=1)


@pytest.mark.release
def test_a_series_of_powers_gives_each_line_its_rows_and_exponent(tmp_path, capsys):
    powers = 1, 3, 10, 30, 100
    paths = [tmp_path / f"PL_{power}uW.csv" for power in powers]
    for path, power in zip(paths, powers, strict=True):
        lines = [(1650, 1.5, 200 * power), (1622, 1.75, 100 * power), (1604, 1.5, 3 * power**2)]
        path.write_text(as_text("energy (meV),PL\n", *samples.counted(lines, power)))
    words = ["fit-exciton", *map(str, paths), "--material", "MoSe2/hBN", "--output", str(tmp_path)]
    assert main(words) == 0
    assert "`--lines NAME 1604.0` names line 1604.0" in capsys.readouterr().err
    assert {row["state"] for row in read_rows(tmp_path / "series.csv")} == {
        "1s",
        "trion",
        "line 1604.0",
    }
    assert main([*words, "--lines", "<XX>", "1604.0"]) == 0
    rows = [row for row in read_rows(tmp_path / "exponents.csv") if row["parameter"] == "exponent"]
    exponents = {row["state"]: float(row["value"]) for row in rows}
    assert exponents == pytest.approx({"1s": 1, "trion": 1, "<XX>": 2}, abs=0.05)
    text = (tmp_path / "series.html").read_text()
    assert "The spectra as a map" in text
    assert "&lt;XX&gt;" in text
