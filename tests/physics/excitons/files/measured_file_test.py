"""The same measurement in the forms in which people save it."""

import codecs

import numpy as np
import pytest

from gossamer.core.guards import limits
from gossamer.physics.excitons.files import _cells, measured_file
from gossamer.physics.excitons.fitting import Line

LINES = [Line("1s", 1728.5, 0.0, 0.5), Line("2s", 1852.25, 2.0, 0.75)]
ENERGY = np.array([1720.0, 1730.5, 1741.25])
VALUES = np.array([0.125, 1.5, -0.25])

SAVED_LINES = [
    "state,energy,field,error\n1s,1728.5,0,0.5\n2s,1852.25,2,0.75\n",
    "State;E [eV];F (kV/cm);dE (meV)\r\n1S;1,7285;0;0,5\r\n2S;1,85225;20;0,75\r\n",
    "# instrument 7\n# energy (eV)\terror\tstate\tfield (V/um)\n"
    "1.7285\t0.0005\t1s\t0\n1.85225\t0.00075\t2s\t2\n",
    "state  energy (meV)  field (MV/m)  error (ueV)\n1s 1728.5 0 500\n2s 1852.25 2 750\n\nend\n",
    '"state","Photon energy / eV","F/kV cm-1","sigma"\n"1s","1.7285","0","5e-4"\n\n'
    '"2s","1.85225","20","7.5e-4"\n',
    "state,energy (meV),error (meV),field (V/um),computed (meV)\n1s,1728.5,0.5,0,1728\n"
    "-,1800,0.1,0,\n2s,1852.25,0.75,2,1852\n",
]
SAVED_SPECTRA = [
    "Energy (eV),Absorption\n1.72,0.125\n1.7305,1.5\n1.74125,-0.25\n",
    "Photon energy\tAbsorption\nmeV\ta.u.\n1720\t0,125\n1730,5\t1,5\n1741,25\t-0,25\n",
    "Date: 2024-01-02\n12:30;5\n[data]\nE / eV; Absorption\n"
    "1,74125;-0,25\n1,7305;1,5\n1,72;0,125;\n",
    "% energy_meV absorption\n  1.7200e3   0.125\n  1.7305e3   1.5\n  1.74125e3 \u22120.25\n",
    "Energy (meV);Absorption\n1.720,0;0,125\n1.730,5;1,5\n1.741,25;-0,25\n",
]
ENCODINGS = [
    lambda text: text.encode(),
    lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
    lambda text: text.encode("utf-16"),
]


@pytest.fixture
def save(tmp_path):
    def write(content):
        path = tmp_path / "measured.txt"
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return path

    return write


@pytest.mark.slow
@pytest.mark.parametrize("encode", ENCODINGS)
@pytest.mark.parametrize("text", SAVED_LINES)
def test_lines(save, text, encode):
    lines = measured_file.read(save(encode(text))).lines
    assert [line.state for line in lines] == ["1s", "2s"]
    for line, expected in zip(lines, LINES, strict=True):
        np.testing.assert_allclose(line[1:], expected[1:])


@pytest.mark.slow
@pytest.mark.parametrize("encode", ENCODINGS)
@pytest.mark.parametrize("text", SAVED_SPECTRA)
def test_a_spectrum(save, text, encode):
    (spectrum,) = measured_file.read(save(encode(text))).spectra
    np.testing.assert_allclose(spectrum.photon_energy, ENERGY)
    np.testing.assert_allclose(spectrum.values, VALUES)
    assert spectrum.field == 0


def test_spectra_at_several_fields(save):
    path = save("wavelength (nm);0 kV/cm;F = 12,5 kV/cm\n720;1;3\n710;2;4\n".encode("utf-16"))
    spectra = measured_file.read(path).spectra
    assert [spectrum.field for spectrum in spectra] == [0.0, 1.25]
    np.testing.assert_allclose(spectra[1].photon_energy, [1722.00, 1746.26], atol=0.01)
    np.testing.assert_array_equal(spectra[1].values, [3, 4])
    bare = save("E (eV),a,b\n1.7,1,3\n1.8,2,4\n")
    assert [each.field for each in measured_file.read(bare, fields=[0, 2]).spectra] == [0, 2]
    (chosen,) = measured_file.read(bare, column="B").spectra
    np.testing.assert_array_equal(chosen.values, [3, 4])


@pytest.mark.parametrize("separator", [",", ";", "\t", "  "])
def test_too_many_cells_are_refused_before_any_is_parsed(save, monkeypatch, separator):
    rows = [separator.join([f"1.{n}", "1", "2"]) for n in range(70, 80)]
    title = "# " + "many words, " * 20
    path = save("\n\n".join([title, separator.join(["eV", "a", "b"]), *rows]))
    monkeypatch.setattr(limits, "NUMBERS", 36)
    assert len(measured_file.read(path, fields=[0, 1]).spectra) == 2
    monkeypatch.setattr(limits, "NUMBERS", 29)
    monkeypatch.delattr(_cells, "classify")
    with pytest.raises(ValueError, match=r"12 rows of 3 cells; .* at most 29 cells"):
        measured_file.read(path)


def test_thousands_are_told_by_the_unit(save):
    """1,723 can be an energy in meV only as a thousand, and in eV only as a fraction."""
    for unit in ("meV", "eV"):
        (line,) = measured_file.read(save(f"state;E ({unit})\n1s;1,723\n")).lines
        assert line.photon_energy == 1723


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("energy (meV);signal\n1723;1,234\n1724;2,345\n", "1,234 may have a decimal comma .*--dec"),
        ("energy (meV);signal\n1723,5;1.5\n1724;2\n", "decimal points and decimal commas"),
        ("energy (meV),signal\n1.723,1\n1.724,2\n", "photon energy of 1.723 meV; say by `--unit`"),
        ("state,energy\n1s,1.7286\n", "photon energy of 1.729 meV; say by `--unit`"),
        ("energy,signal\n1723,1\n1724,2\n", "'energy' has no unit of meV, eV or nm; .*--unit"),
        ("1723 1\n1724 2\n", "the first column has no unit of meV, eV or nm"),
        ("state,E (meV),B (T)\n1s,1723,1\n", r"column 'B \(T\)' is not understood"),
        ("state,E (meV),Field (T)\n1s,1723,1\n", r"column 'Field \(T\)' is not understood"),
        ("state,E (meV),F (V/um)\n1s,1723,\n2s,1850,3\n", "line 2: has no field; write 0"),
        ("state,E (meV),F (V/um),F (kV/cm)\n1s,1723,1,10\n", "several columns of fields"),
        ("state,E (meV),error (eV)\n1s,1723,1\n", "errors must be above 0 and below 100 meV"),
        ("E (eV),a,b\n1.7,1,3\n1.8,2,4\n", r"2 columns besides the energies \('a', 'b'\) and 0 f"),
        ("E (eV),0 V,5 V\n1.7,1,3\n1.8,2,4\n", "give a field for each by `--field"),
        ("E (eV),a\n1.7,1\nlamp off\n1.8,2\n", "line 3 is no row of numbers: 'lamp off'"),
        ("nothing\n", "has no rows of numbers"),
        ("E (eV),a\n1.7,1\n\0\0", "is no text in UTF-8"),
        ("state;E (meV);F (V/µm)\n1s;1728,5;2\n".encode("latin-1"), "line 1 is not UTF-8; save"),
    ],
)
def test_doubts_are_refused(save, text, match):
    with pytest.raises(ValueError, match=match):
        measured_file.read(save(text))


def test_options_settle_doubts(save):
    doubtful = save("energy;signal\n1723;1,234\n1724;2,345\n")
    for mark, value in ((",", 1.234), (".", 1234)):
        (spectrum,) = measured_file.read(doubtful, unit="meV", decimal=mark).spectra
        assert spectrum.values[0] == value


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("state,energy (eV)\n1s,1.7231\n2s,1.8532\n3s,~1.875\n", "line 4 has '~1.875' where a num"),
        ("state,energy (eV)\n1s,n/a\n2s,1.8532\n3s,1.8751\n", "line 2 has 'n/a' where a number"),
        ("state,energy (eV)\n1s,1.72\n2s,\n", "line 3 is no row of numbers"),
        ("state,energy (eV)\nA,1.72\n2s,1.85\n", "line 2 has 'A' where a state such as 1s"),
        ("state,E (eV),error\n1s,1.72,±1\n2s,1.85,±2\n", "line 2 has '±1' where a number"),
        ("E (eV),a\n1.6,overflow\n1.7,1\n1.8,2\n", "line 2 has 'overflow' where a number"),
        ("E (eV),a\n1.6,3\n1.7,1\n\n~1.8,2\n", "line 5 has '~1.8' where a number"),
        ("state,E (eV),F (mV/cm)\n1s,1.72,1\n", r"column 'F \(mV/cm\)' is not understood"),
    ],
)
def test_no_damaged_row_vanishes(save, text, match):
    with pytest.raises(ValueError, match=match):
        measured_file.read(save(text))


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "state,energy (eV),sample\n1s,1.7231,flake A\n2s,1.8532,flake A\n",
        'SAMPLE,STATE,ENERGY (EV),FIELD (KV/CM)\n"A, left",1S,1.7231,0\nB,2S,1.8532,0\n',
        "state;energy (eV);sample\n1s;1,7231;\n2s;1,8532;weak, 4 K\n",
        "state energy (eV) sample\n1s 1,7231 flake A\n2s 1,8532 the same flake\n",
    ],
)
def test_a_column_of_words_is_named_and_left_out(save, text):
    found = measured_file.read(save(text))
    assert [line.photon_energy for line in found.lines] == pytest.approx([1723.1, 1853.2])
    assert "column 'sample' holds words and is not used" in map(str.lower, found.notes)


def test_rows_that_are_not_used_are_named(save):
    text = "state,E (eV),F (V/um)\ntrion,1.69,0\n1s,1.72,0\n2s,,0\nB,2.15,0\n"
    found = measured_file.read(save(text))
    assert [line.state for line in found.lines] == ["1s"]
    assert "left out for no state of the series: lines 2, 5" in found.notes
    assert "left out for no energy: line 4" in found.notes
    found = measured_file.read(save("WAVELENGTH NM.,Abs.,Flag\n700,1,ok\n710,2,ok\n720,nan,low\n"))
    np.testing.assert_array_equal(found.spectra[0].values, [2, 1])
    assert "left out for no value of 'Abs.': line 4" in found.notes


def test_the_last_column_may_be_empty(save):
    found = measured_file.read(save("state,energy (eV),sample\n1s,1.72,\n2s,1.85,\n"))
    assert [line.photon_energy for line in found.lines] == pytest.approx([1720, 1850])
