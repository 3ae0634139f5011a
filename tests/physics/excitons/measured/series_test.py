"""Sweeps of known lines: each keeps its rows and gets its name."""

import numpy as np
import pytest

from gossamer.physics.excitons import find
from gossamer.physics.excitons.measured import Setup, Spectrum
from gossamer.physics.excitons.measured.series import Series, fit_series, merge_notes

from .samples import counted, noisy, peaks

pytestmark = pytest.mark.usefixtures("float64")


def fit(quantity, lines_by_value, **names):
    spectra = [Spectrum(0, *counted(x, i), "PL") for i, x in enumerate(lines_by_value.values())]
    values = [*lines_by_value]
    series = Series(quantity, "", values, spectra, [*map(str, values)], [])
    return fit_series(find("MoSe2/hBN"), series, Setup(names=names))


def energies(result):
    """By name, the whole meV in each spectrum."""
    return {
        name: [round(shape.maximum.value) for shape in result.shapes(name).values()]
        for name in result.tracks
    }


def hopping():
    before = [(1655, 1.75, 1000), (1617, 1.75, 8000), (1632, 1.75, 800)]
    after = [(1617, 1.75, 2500), (1632, 1.75, 8000)]
    return {volts: before if volts < 2 else after for volts in range(5)}


@pytest.mark.slow
def test_a_change_of_brightness_is_no_shift():
    found = energies(fit("voltage", hopping()))
    assert found == {"1s": [1655] * 2, "trion": [1632] * 5, "line 1617.0": [1617] * 5}


@pytest.mark.slow
def test_the_user_names_any_line():
    found = energies(fit("voltage", hopping(), Trion=1618.0, dark=1631.0))
    assert found == {"1s": [1655] * 2, "trion": [1617] * 5, "dark": [1632] * 5}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "message"),
    [({"a": 1617.0, "b": 1618.0}, "one line two names"), ({"a": 1900.0}, "no spectrum has a line")],
)
def test_names_that_fit_no_line_of_their_own_are_refused(names, message):
    with pytest.raises(ValueError, match=message):
        fit("voltage", {0: [(1617, 1.75, 2500)], 1: [(1617, 1.75, 2000)]}, **names)


@pytest.mark.slow
def test_1s_of_a_flake_that_is_doped_at_zero_volts():
    shares = {volts: 1 / (1 + np.exp(2.5 * (volts + 4))) for volts in range(-6, 3)}
    lines = {v: [(1650, 1.5, 8000 * x), (1622, 1.75, 6000 * (1 - x))] for v, x in shares.items()}
    found = energies(fit("voltage", lines))
    assert {name: set(x) for name, x in found.items()} == {"1s": {1650}, "trion": {1622}}
    assert len(found["trion"]) == 9


@pytest.mark.slow
def test_exciton_and_trion_are_named_though_no_spectrum_has_both():
    found = energies(fit("voltage", {-5: [(1650, 1.5, 3000)], 0: [(1622, 1.75, 6000)]}))
    assert found == {"1s": [1650], "trion": [1622]}


@pytest.mark.slow
def test_a_series_of_magnetic_fields_gives_g_factors():
    lines = {b: [(1650 - 0.1158 * b, 1.5, 8000), (1622, 1.75, 2000)] for b in (0, 3, 6, 9)}
    laws = fit("magnetic field", lines).laws
    for name, right in ("1s", (1650, -4, 0)), ("trion", (1622, 0, 0)):
        for estimate, value in zip(laws[name], right, strict=True):
            assert abs(estimate.value - value) < 4 * estimate.error
    assert laws["1s"][1].error < 0.2


@pytest.mark.slow
def test_an_exponent_leaves_out_a_line_that_has_become_a_band():
    lines = {x: [(1650, 4.5 if x == 16 else 1.5, 500 * x)] for x in (1, 2, 4, 8, 16)}
    result = fit("power", lines)
    assert result.laws["1s"][0].value == pytest.approx(1, abs=0.03)
    assert "the exponent of 1s leaves out 1 of its spectra" in result.notes[-1]


@pytest.mark.slow
def test_a_line_too_faint_to_be_found_is_fitted_where_it_is_named():
    lines = {x: [(1650, 1.5, 3000), (1680, 1.5, 8)] for x in (0, 1)}
    assert energies(fit("voltage", lines)).keys() == {"1s"}
    assert energies(fit("voltage", lines, faint=1680.0))["faint"][0] == pytest.approx(1680, abs=1)


@pytest.mark.slow
def test_a_gate_sweep_of_reflectance():
    energy, spectra = np.arange(1590.0, 1700.0, 0.5), []
    for volts, share in enumerate([1.0, 0.7, 0.3, 0.0]):
        lines = [(1650 + volts, 2, share), (1622, 2, 0.4 * (1 - share))]
        spectra.append(Spectrum(0, energy, noisy(peaks(energy, lines, -1.0), 0.003, volts), "dR/R"))
    series = Series("voltage", "V", [0, 1, 2, 3], spectra, [*"abcd"], [])
    found = energies(fit_series(find("MoSe2/hBN"), series, Setup()))
    assert found == {"1s": [1650, 1651, 1652], "trion": [1622] * 3}


@pytest.mark.release
def test_a_long_series_leaves_out_a_lone_line_unless_it_is_the_highest():
    lines = {volts: [(1650, 1.5, 3000)] for volts in range(25)}
    lines[5].append((1605, 1.5, 500))
    lines[15].append((1610, 1.5, 9000))
    assert [set(x) for x in energies(fit("voltage", lines)).values()] == [{1650}, {1610}]


def test_notes_of_many_spectra_are_merged():
    labeled = [(label, "cropped") for label in "abcde"] + [("b", "saturated: 9 points")]
    labeled += [(label, f"spikes, at {ord(label)}") for label in "abcd"]
    assert merge_notes(labeled, 5) == [
        "cropped",
        "b: saturated: 9 points",
        "a: spikes, at 97; likewise 3 more: b, c, d",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("fields", [[-9, -6, -3, 0, 0, 3, 6, 9], [-9, 9]])
def test_g_is_that_of_the_splitting_whatever_moves_both_polarizations(fields):
    drift = {0: 0.0, 3: 0.5, 6: -0.4, 9: 0.3}  # meV
    lines = [[(1650 - 0.1158 * b + drift[abs(b)], 1.5, 5000 + 400 * b)] for b in fields]
    spectra = [Spectrum(0, *counted(x, i), "PL") for i, x in enumerate(lines)]
    series = Series("magnetic field", "T", fields, spectra, [*map(str, fields)], [], True)
    _, g, _ = fit_series(find("MoSe2/hBN"), series, Setup()).laws["1s"]
    assert abs(g.value + 4) < 4 * g.error < 0.4


@pytest.mark.slow
def test_an_exponent_is_doubted_where_a_shoulder_joins_its_line():
    lines = {x: [(1650, 1.5, 100 * x), (1622, 1.5, 50 * x)] for x in (1, 2, 4, 8)}
    lines[8].append((1648.5, 2.5, 900))
    (note,) = (note for note in fit("power", lines).notes if "shoulder" in note)
    assert note.startswith("the width of 1s is")
