"""One map, saved in the ways in which instruments, programs and people save it."""

import numpy as np
import pytest

from gossamer.physics.excitons import read_map

BIAS = np.array([-0.5, 0.0, 0.5, 1.0, 1.5])
EV = np.array([1.80, 1.82, 1.84, 1.86, 1.88, 1.90])
NM = 1239.841984 / EV
CURRENT = np.random.default_rng(0).normal(size=(5, 6)).round(3)
POINTS = np.array([(v, e, CURRENT[i, j]) for i, v in enumerate(BIAS) for j, e in enumerate(EV)])


def lines(rows, separator=","):
    return "".join(separator.join(map(str, row)) + "\n" for row in rows)


def matrix(corner, across=BIAS, down=EV, values=CURRENT.T, separator=","):
    body = ([x, *row] for x, row in zip(down, values, strict=True))
    return lines([[*corner, *across], *body], separator)


def load(tmp_path, text, encoding="utf-8", **options):
    (tmp_path / "map.txt").write_text(text, encoding=encoding, newline="")
    return read_map(tmp_path / "map.txt", near=1890.0, **options)


SAVED = {
    "empty corner": matrix([""]),
    "no corner": matrix([], separator="\t"),
    "gnuplot": matrix([5], separator=" "),
    "numpy": "# a map\n" + matrix([0.0], separator=" "),
    "numpy, biases down": matrix(["nan"], EV, BIAS, CURRENT, " "),
    "commented axis": "# " + matrix(["energy (eV)"], separator=" "),
    "named corner": matrix(["Energy (meV) \\ Bias (mV)"], 1000 * BIAS, 1000 * EV),
    "label above": "Bias [mV]\n" + matrix([""], 1000 * BIAS),
    "units in columns": matrix(["Wavelength (nm)"], [f"{x} V" for x in BIAS], NM, separator="\t"),
    "units and spaces": matrix(["E (eV)"], [f"{1000 * x:g} mV" for x in BIAS], separator=" "),
    "named columns": matrix(['"E, eV"'], [f"Vsd={x}" for x in BIAS]),
    "currents at": matrix(["energy_eV"], [f"I ({x}V)" for x in BIAS]),
    "wavelengths across": matrix(["Bias (V)"], [f"{x} nm" for x in NM], BIAS, CURRENT),
    "bare wavelengths": matrix([""], down=NM),
    "German": matrix(["Energie"], separator=";").replace(".", ",").replace("\n", ";\r\n"),
    "three columns": "bias (V),energy (eV),photocurrent (nA)\n" + lines(POINTS),
    "other order": "I_ph (mV)\tPHOTON ENERGY\tVsd\n" + lines(POINTS[::-1, ::-1], "\t"),
    "no header": lines(POINTS[:, [1, 0, 2]], "  ").replace("\n1.8  ", "\n\n1.8  "),
    "header with spaces": "# Bias (V) Photon energy (eV) Current (A)\n" + lines(POINTS, " "),
    "line of units": "Vsd\tE\tI\nmV\teV\tnA\n" + lines(POINTS * [1000, 1, 1], "\t"),
    "more columns": "Vg,Vsd,E,phase,current\n" + lines([(3, v, e, -i, i) for v, e, i in POINTS]),
    "twice": lines(POINTS + np.array([0, 0, 1])) + lines(POINTS - np.array([0, 0, 1])) + "end\n",
}


@pytest.mark.slow
@pytest.mark.parametrize("way", SAVED)
def test_ways_of_saving(tmp_path, way):
    found = load(tmp_path, SAVED[way])
    np.testing.assert_allclose(found.photon_energy, 1000 * EV)
    np.testing.assert_allclose(found.bias, BIAS)
    np.testing.assert_allclose(found.current, CURRENT, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_encodings(tmp_path, encoding):
    found = load(tmp_path, "bias (V);energy (eV);I (µA)\n" + lines(POINTS, ";"), encoding)
    np.testing.assert_array_equal(found.current, CURRENT)
    assert found.notes == []


def test_assumptions_are_noted(tmp_path):
    assert load(tmp_path, matrix([""], down=NM)).notes == [
        "the photon energies have no unit: read in nm",
        "the biases have no unit of V or mV: their numbers are taken for volts",
    ]
    assert "30 points were measured more than once" in load(tmp_path, SAVED["twice"]).notes[-1]


def test_biases_that_a_meter_read_back_and_a_missing_point(tmp_path):
    points = POINTS + np.outer(np.random.default_rng(0).normal(size=30), [1e-4, 0, 0])
    found = load(tmp_path, lines(points[:-1]))
    np.testing.assert_allclose(found.bias, BIAS, atol=2e-4)
    np.testing.assert_array_equal(found.current.ravel(), [*CURRENT.ravel()[:-1], np.nan])
    assert found.notes[-1] == "1 of 30 points of the map are missing"


def test_options_say_what_the_file_does_not(tmp_path):
    bare = lines(np.column_stack([EV, CURRENT.T]))
    for text in (bare, matrix([""], range(5))):
        found = load(tmp_path, text, bias=[*BIAS])
        np.testing.assert_allclose(found.bias, BIAS)
        np.testing.assert_array_equal(found.current, CURRENT)
    both = lines([(v, e, 2 * i, i) for v, e, i in POINTS])
    for text, column in ((both, "4"), ("bias,energy,X,Y\n" + both, "y")):
        np.testing.assert_array_equal(load(tmp_path, text, column=column).current, CURRENT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("", "has no map"),
        (lines(POINTS[:, 1:]), "has one spectrum only"),
        (lines(np.column_stack([EV, np.sort(CURRENT.T)])), "line 1 holds no biases .* `--bias"),
        (matrix([""]).replace("1.84,", "1.84,overload"), "line 4 has 'overload.* where a number"),
        (matrix([""]).replace("1.9,", "1.9,~"), "line 7 has '~.* where a number"),
        (matrix([""]).replace("1.84,", ","), "line 4 lacks its bias or energy"),
        (matrix([0], separator=" ") + "1.92 1 2\n", "line 8 has too few numbers"),
        (matrix([""], BIAS / 10 + 1.8), "in 2 ways as photon energies"),
        (matrix([""], down=EV + 1), "in no ways as photon energies near 1890 meV"),
        (matrix([""], separator=";").replace("1.8;", "1,8;"), "points and decimal commas"),
        ("bias,energy,X,Y\n" + lines(POINTS[:, [0, 1, 2, 2]]), "`--column` must name .* 'X', 'Y'"),
        ("Vg,Vsd,E,I\n" + lines(POINTS[:, [0, 0, 1, 2]]), "several columns of voltages"),
        (lines(np.random.default_rng(0).random((200, 3)) * [-1, 0.1, 1] + [0, 1.8, 0]), "no grid"),
    ],
    ids=lambda each: each[:20],
)
def test_refusals(tmp_path, text, match):
    with pytest.raises(ValueError, match=f"map.txt: .*{match}"):
        load(tmp_path, text)
