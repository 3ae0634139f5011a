"""What a spectrum is taken for, and which of its lines are used."""

import numpy as np
import pytest

from gossamer.physics.excitons import find
from gossamer.physics.excitons.measured._reading import Setup, Spectrum, read_spectrum
from gossamer.physics.excitons.measured._stack import Stack

from .samples import luminescence, noisy, peaks, reflectances, with_shoulder

pytestmark = pytest.mark.usefixtures("float64")
ENERGY = np.arange(1660.0, 1900.0, 1.0)
PLAIN = noisy(peaks(ENERGY, [(1725, 4, 1), (1850, 4, 0.1)]), 0.003)


def read(energy, values, name="column 2", **setup):
    reading = read_spectrum(Spectrum(0.0, energy, values, name), find("WSe2/hBN"), Setup(**setup))
    named = {line.state: round(line.photon_energy) for line in reading.namings[0] + reading.aside}
    return named, " ".join(reading.notes)


@pytest.mark.release
def test_luminescence_is_told_by_its_shape_and_a_cosmic_ray_is_no_line():
    energy, counts = luminescence()
    counts[np.searchsorted(energy, 1790.0)] += 3000
    named, notes = read(energy, counts)
    assert named == {"1s": 1759, "trion": 1727}
    assert "taken for luminescence" in notes
    assert "the brightest, at 1700 meV, is taken for trions" in notes
    assert "left out, at 1790 meV" in notes


@pytest.mark.release
def test_absorption_is_told_from_reflectance():
    assert "taken for absorption" in read(ENERGY, PLAIN)[1]
    assert "taken for reflectance" in read(*with_shoulder())[1]
    assert read(ENERGY, 1e4 * PLAIN, kind="absorption") == ({"1s": 1725, "2s": 1850}, "")
    assert read(ENERGY, -PLAIN, "PHOTOCURRENT") == ({"1s": 1725, "2s": 1850}, "")


@pytest.mark.slow
def test_a_window_leaves_lines_out():
    assert read(ENERGY, PLAIN, "abs", window=(1800.0, 1660.0))[0] == {"1s": 1725}


@pytest.mark.slow
def test_a_line_too_weak_to_be_found_is_fitted_where_it_is_named():
    values = PLAIN + peaks(ENERGY, [(1872, 3, 0.007)])
    assert "3s" not in read(ENERGY, values, "abs")[0]
    assert read(ENERGY, values, "abs", names={"3S": 1872.0})[0]["3s"] == pytest.approx(1872, abs=2)


@pytest.mark.release
def test_a_wrong_stack_is_noticed():
    sample, beside = reflectances(ENERGY, [(1720.0, 2.0, 1.5)], 0.0, 0.0, 285.0)
    _, notes = read(ENERGY, noisy(1 - sample / beside, 0.002), stack=Stack(oxide=285.0))
    assert "the stack does not explain the spectrum" in notes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "match"),
    [
        ({"window": (2000.0, 2100.0)}, "holds 0 points of a spectrum from 1660 to 1899 meV"),
        ({"names": {"2x": 1850.0}}, "takes the names 1s, 2s, 3s, 4s, trion, B, none; got '2x'"),
        ({"names": {"2s": 2000.0}}, "puts 2s at 2000 meV, where no line is found"),
        ({"names": {"2s": 1850.0, "3s": 1851.0}}, "gives one line two names"),
        ({"kind": "luminescence", "stack": Stack()}, "leave it out for luminescence"),
    ],
)
def test_bad_setups_are_refused(setup, match):
    with pytest.raises(ValueError, match=match):
        read(ENERGY, PLAIN, "abs", **setup)
