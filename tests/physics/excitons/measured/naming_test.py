"""Names of lines whose nature is known."""

import pytest

from gossamer.physics.excitons.measured._naming import Series, name_lines
from gossamer.physics.excitons.measured._search import Resonance

WSE2 = Series({"1s": (1729, 1), "2s": (1853, 0.105), "3s": (1874, 0.03)}, 430.0)
MOS2 = Series({"1s": (1940, 1), "2s": (2108, 0.107), "3s": (2138, 0.03)}, 150.0)


def name(rows, series=WSE2, window=(1500, 2400), **options):
    """The namings of lines of (energy, half width, area), as energies by name."""
    lines = [Resonance(at, 0.1, x, area / x, x, area) for at, x, area in rows]
    namings = name_lines(lines, series, window, **options)
    return [{key: rows[at][0] for key, at in naming.items()} for naming in namings]


def test_strength_outweighs_nearness_to_the_model():
    assert name([(1715, 2, 1), (1817, 2, 0.07), (1825, 2, 0.008)])[0]["2s"] == 1817


def test_a_sharp_line_is_no_shoulder_of_a_broad_band():
    rows = [(1650, 45, 5), (1716, 1.5, 1), (1817, 1.5, 0.08)]
    assert name(rows) == [{"1s": 1716, "2s": 1817}]


def test_lines_alike_are_rivals():
    namings = name([(1729, 2, 1), (1845, 2, 0.08), (1852, 2, 0.08)])
    assert {naming.get("2s") for naming in namings} == {1845, 1852}


def test_a_trion_may_be_the_highest_line():
    assert name([(1699, 2, 1.2), (1729, 2, 1), (1853, 2, 0.1)])[0] == {
        "trion": 1699,
        "1s": 1729,
        "2s": 1853,
    }


def test_the_b_exciton_is_neither_1s_nor_2s():
    cold = name([(1935, 4, 1), (2085, 12, 1.5), (2110, 4, 0.08)], MOS2)
    assert cold[0] == {"1s": 1935, "B": 2085, "2s": 2110}
    assert all(naming["B"] == 2085 for naming in cold)
    assert name([(1880, 30, 1), (2030, 55, 2)], MOS2) == [{"1s": 1880, "B": 2030}]


@pytest.mark.parametrize(("emitted", "ground"), [(False, 1700), (True, 1759)])
def test_in_luminescence_1s_is_the_last_strong_line(emitted, ground):
    assert name([(1700, 8, 1), (1759, 4, 0.03)], emitted=emitted)[0]["1s"] == ground


@pytest.mark.parametrize("background", [[], [(1990, 140, 0.3)]])
def test_a_line_half_as_far_as_2s_above_the_luminescence_is_1s(background):
    rows = [(1676, 7, 1.2), (1697, 6, 1), (1758, 6, 0.05), *background]
    assert [naming["1s"] for naming in name(rows, emitted=True)] == [1758]


def test_a_faint_band_above_the_luminescence_is_not_1s():
    assert name([(1692, 20, 1), (1723, 6, 1), (1770, 33, 0.2)], emitted=True)[0]["1s"] == 1723


def test_a_line_that_is_cut_off_above_half_its_height_has_no_name():
    rows = [(1660, 15, 1), (1780, 18, 0.03)]
    assert name(rows, window=(1520, 1790), emitted=True) == [{"1s": 1660}]


def test_a_spectrum_may_begin_above_1s():
    assert name([(1850, 2, 1), (1872, 2, 0.3)], window=(1800, 1900))[0] == {"2s": 1850, "3s": 1872}


def test_given_names_hold():
    rows = [(1715, 2, 1), (1817, 2, 0.07), (1825, 2, 0.008)]
    assert {naming["2s"] for naming in name(rows, given={"2s": 2})} == {1825}
    assert all(naming.get("2s") != 1817 for naming in name(rows, given={"none": 1}))


def test_a_band_that_mends_the_background_is_no_exciton():
    rows = [(1750, 265, 58), (1900, 35, 3), (2038, 82, 18)]
    assert all(1750 not in naming.values() for naming in name(rows, window=(1450, 2310)))
