"""The command, from a file of couplings to its tables and page, stopped and continued."""

import csv
import errno
import itertools
import re
import signal
from pathlib import Path

import numpy as np
import pytest
from scipy.special import ellipk

from gossamer.cli.main import main
from gossamer.core.runs import run_folder
from gossamer.physics.spins import crystals
from gossamer.physics.spins.crystals import _sweeps, transition
from gossamer.physics.units import BOLTZMANN

pytestmark = pytest.mark.usefixtures("home")

EXCHANGE = 50 * BOLTZMANN  # meV
QUICK = ["--sites", "30", "--measurements", "200", "--replicas", "2"]


@pytest.fixture
def square(tmp_path):
    """An isotropic layer in a file of ESpinS, whose name is markup."""
    pairs = [f"f1=0,0,0:f2={x},0:jij={EXCHANGE / 1e3}" for x in ("1,0", "-1,0", "0,1", "0,-1")]
    parts = {
        "Unit_Cell_Cart": ["3 0 0", "0 3 0", "0 0 20"],
        "Atoms_Frac": ["Cr 0 0 0 1.0"],
        "Jij_parameters": pairs,
    }
    lines = [x for name, rows in parts.items() for x in (f"Begin {name}", *rows, f"End {name}")]
    path = tmp_path / "a&lt;b.mcin"
    path.write_text("\n".join(lines))
    return str(path)


def write_antiferromagnet(cell, sites, distance):
    """Writes a file of ESpinS in which the pairs at a distance, in angstrom, are coupled."""
    pairs = []
    for here, there, step in itertools.product(sites, sites, np.ndindex(3, 3, 3)):
        end = np.add(there, step) - 1
        if abs(np.linalg.norm((end - here) @ cell) - distance) < 1e-3:
            ends = [",".join(map(str, place)) for place in (here, end)]
            pairs.append(f"f1={ends[0]}:f2={ends[1]}:jij={-EXCHANGE / 1e3}")
    parts = {
        "Unit_Cell_Cart": [" ".join(map(str, row)) for row in cell],
        "Atoms_Frac": [f"Cr {x} {y} {z} 1.0" for x, y, z in sites],
        "Jij_parameters": pairs,
    }
    lines = [x for name, rows in parts.items() for x in (f"Begin {name}", *rows, f"End {name}")]
    Path("magnet.mcin").write_text("\n".join(lines))
    return "magnet.mcin"


def read_table(path):
    with Path(path).open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


@pytest.mark.slow
def test_an_isotropic_layer_gets_zero_and_the_reason_at_once(square, capsys, monkeypatch):
    monkeypatch.delattr(_sweeps, "run")
    assert main(["transition", square, "--moment", "3"]) == 0
    printed = capsys.readouterr().out
    assert "transition: 0 K\nisotropic spins of a layer" in printed
    page = Path(printed.splitlines()[-1])
    assert "Mermin" in page.read_text(encoding="utf-8")
    assert "<h1>a&amp;lt;b.mcin</h1>" in page.read_text(encoding="utf-8")
    corner = next(row for row in read_table(page.with_name("magnons.csv")) if row["point"] == "M")
    assert float(corner["band_1_meV"]) == pytest.approx(8 * EXCHANGE / 1.5, abs=1e-4)
    # Another Hamiltonian has a folder of its own.
    assert main(["transition", square, "--biquadratic", "1"]) == 0
    assert len(list(Path("runs").iterdir())) == 2


@pytest.mark.release
def test_the_pyrochlore_antiferromagnet_is_a_liquid_and_gets_no_blocks(capsys, monkeypatch):
    monkeypatch.delattr(transition, "prepare")  # whose modes would fill the memory
    file = write_antiferromagnet(4 - 4 * np.eye(3), [(0, 0, 0), *np.eye(3) / 2], 8**0.5)
    assert main(["transition", file]) == 0
    printed = capsys.readouterr().out
    assert "transition: 0 K\nthe lowest band of the couplings is flat" in printed
    assert "do not order" in printed
    assert "many ground states" in Path(printed.splitlines()[-1]).read_text(encoding="utf-8")


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_frustration_is_named_where_no_temperature_is_found(capsys):
    cell = np.array([[3, 0, 0], [-1.5, 6.75**0.5, 0], [0, 0, 20]])
    assert main(["transition", write_antiferromagnet(cell, [(0, 0, 0)], 3), "--ising", *QUICK]) == 2
    assert re.search("Frustration is a likely cause.*50%.*Wannier", capsys.readouterr().err)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:the order remembers")  # as so few measurements may
def test_ising_spins_are_those_of_onsager_also_after_a_stop(square, capsys, monkeypatch):
    run, pieces = _sweeps.run, []

    def count(*arguments, **options):
        pieces.append(1)
        if len(pieces) == 25:
            signal.raise_signal(signal.SIGTERM)
        return run(*arguments, **options)

    monkeypatch.setattr(_sweeps, "run", count)
    words = ["transition", square, "--ising", *QUICK, "--run"]
    assert main([*words, "stopped"]) == 128 + signal.SIGTERM
    assert "the same command continues" in capsys.readouterr().err
    assert main([*words, "stopped"]) == 0
    shares = [*map(int, re.findall(r"(\d+)% of the scan", log := capsys.readouterr().err))]
    assert 10 < shares[0] < shares[-1] == 100  # What the first call did counts.
    assert re.search(r"about \d+ s left", log)
    together = len(pieces)
    assert main([*words, "whole"]) == 0
    assert len(pieces) == 2 * together  # nothing was computed twice
    for table in ("curves.csv", "sublattices.csv"):
        assert Path("stopped", table).read_bytes() == Path("whole", table).read_bytes()

    (found,) = read_table("whole/transition.csv")
    assert found["kind"] == "continuous"
    # Blocks of 6 and 12 cells cross up to 1% off.
    assert abs(float(found["temperature_K"]) - 113.46) < 3 * float(found["error_K"]) + 1.1
    assert float(found["error_K"]) < 2
    rows = [row for row in read_table("whole/curves.csv") if row["cells"] == "12x12x1"]
    row = {
        name: float(value)
        for name, value in min(rows, key=lambda x: abs(float(x["temperature_K"]) - 90)).items()
        if name != "cells"
    }

    def energy(temperature):
        k = 100 / temperature
        integral = ellipk((2 * np.sinh(k) / np.cosh(k) ** 2) ** 2)
        return -EXCHANGE / np.tanh(k) * (1 + 2 / np.pi * (2 * np.tanh(k) ** 2 - 1) * integral)

    here = row["temperature_K"]
    for name, error, exact in (
        ("order", "order_error", (1 - np.sinh(100 / here) ** -4) ** (1 / 8)),
        ("energy_meV", "energy_error_meV", energy(here)),
        ("specific_heat_k", "specific_heat_error_k",
         (energy(here + 0.5) - energy(here - 0.5)) / BOLTZMANN),
    ):  # fmt: skip
        assert abs(row[name] - exact) < 4 * row[error] < 0.7 * abs(exact)
    (site,) = (
        row
        for row in read_table("whole/sublattices.csv")
        if row["cells"] == "12x12x1" and float(row["temperature_K"]) == here
    )
    assert float(site["magnetization_muB"]) == pytest.approx(row["order"], abs=0.03)
    assert "No magnon bands" in Path("whole/transition.html").read_text(encoding="utf-8")


@pytest.mark.slow
def test_options_add_their_terms(square, capsys, monkeypatch):
    def stop(crystal, **options):
        raise KeyboardInterrupt

    monkeypatch.setattr(crystals, "scan_transition", stop)
    terms = ["--axis", "-0.2", "--biquadratic", "0.7", "--cubic", "50ueV", "--dipoles"]
    assert (
        main(["transition", square, *terms, "--moment", "3", "--field", "0", "500mT", "0"]) == 130
    )
    printed = " ".join(capsys.readouterr().out.split())
    for part in (
        "h = (0, 0.5, 0) T",
        "dipoles",
        "0.3000 2 0.7000",
        "3 muB K = -0.2, hard",
        "C = 0.05",
    ):
        assert part in printed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--field", "1", "2"], "one number or three"),
        (["--moment", "1", "2"], "one for each of 1 sites"),
        (["--moment", "-1"], "not be negative"),
        (["--measurements", "3"], "at least 20"),
    ],
)
def test_bad_options_leave_no_folder(square, capsys, words, message):
    assert main(["transition", square, *words]) == 2
    assert message in capsys.readouterr().err
    assert not Path("runs").exists()


def test_the_temperature_is_told_where_nothing_can_be_written(square, capsys, monkeypatch):
    def refuse(*arguments, **options):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(run_folder, "open_run", refuse)
    with pytest.warns(UserWarning, match="--run"):
        assert main(["transition", square]) == 0
    assert "transition: 0 K" in capsys.readouterr().out
