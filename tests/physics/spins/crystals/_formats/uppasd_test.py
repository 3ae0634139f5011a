"""Energies against UppASD's own sum over both ends of each pair, and its shells of neighbors."""

import numpy as np
import pytest

MRY = 13.605693123  # meV
CUBE = "1 0 0\n0 1 0\n0 0 1"
BCC = "-0.5 0.5 0.5\n0.5 -0.5 0.5\n0.5 0.5 -0.5"
TRIANGULAR = "1 0 0 first vector\n0.5 0.8660254 0\n0 0 5"
TWO = {"posfile": "1 1 0 0 0\n2 2 0.5 0.5 0.5", "momfile": "1 1 2.0 0 0 1\n2 1 1.5 0 0 1"}


@pytest.fixture
def read_run(read_text):
    """Reads an inpsd.dat with further lines; other files than its three name their keyword."""

    def call(jfile, lines="", cell=CUBE, **files):
        text = (
            f"simid test\ncell {cell}\nalat 3.0d-10\nposfile posfile\nexchange ./jfile\n{lines}\n"
        )
        text += "".join(f"{name} {name}\n" for name in files if name != "sym_mat")
        files["sym.mat"] = files.pop("sym_mat", "")
        beside = {"posfile": "1 1 0 0 0", "momfile": "1 1 2.2 0 0 1", "jfile": jfile} | files
        return read_text(text + "#dm dmfile\nmode M\n", beside=beside, name="inpsd.dat")

    return call


def test_energy_with_all_terms(read_run, energy, spins):
    there, back = "1 2 0.5 0.5 0.5", "2 1 -0.5 -0.5 -0.5"
    found = read_run(
        f"{there} 1.5 0.866\n{back} 1.5 0.866",
        "hfield 0 0 3\njij_scale 2",
        dm=f"{there} 0.1 0.2 0.3\n{back} -0.1 -0.2 -0.3",
        pd=f"{there} 1 2 3 4 5 6\n{back} 1 4 5 4 2 6 5 6 3",
        bq=f"{there} 0.4\n{back} 0.4",
        anisotropy="1 1 -0.02 0 0 3 4 0\n2 2 0.05 0 0 0 1 0",
        **TWO,
    )
    a, b = spins
    symmetric = np.array([[1, 4, 5], [4, 2, 6], [5, 6, 3]])
    pair = 3 * a @ b + np.cross(a, b) @ [0.1, 0.2, 0.3] + a @ symmetric @ b + 0.4 * (a @ b) ** 2
    # Less a constant: the sum of Sx^2 Sy^2 is (1 - the sum of Sx^4) / 2.
    sites = -0.02 * (a @ [0, 0.6, 0.8]) ** 2 - 0.05 * (b**2 @ np.roll(b, 1) ** 2 - 0.5)
    zeeman = -0.05788381806 * 3 * (2 * a[2] + 1.5 * b[2])
    assert energy(found, spins) == pytest.approx(MRY * (-2 * pair + sites) + zeeman)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cell", "lines", "vector", "neighbors", "distance"),
    [
        (BCC, "Sym 1", "0.5 0.5 0.5", 8, 0.75**0.5),
        (BCC, "Sym 1\nmaptype 2", "1 1 0", 6, 1),
        (BCC, "Sym 1\nposfiletype D", "1 1 1", 8, 0.75**0.5),
        (CUBE, "Sym 1", "2 1 0", 24, 5**0.5),
        (CUBE, "Sym 2", "1 0 0", 4, 1),
        (CUBE, "Sym 1\nncell 8 8 1\nBC P P 0", "1 0 0", 4, 1),
        (CUBE, "Sym 1\nscalefac 2", "2 0 0", 6, 2),
        (TRIANGULAR, "Sym 3", "1 0 0", 6, 1),
        (TRIANGULAR, "Sym 3", "2 1.732 0", 12, 7**0.5),
        (CUBE, "Sym 4", "1 0 0", 2, 1),
    ],
)
def test_shells_by_symmetry(cell, lines, vector, neighbors, distance, read_run):
    found = read_run(f"1 1 {vector} 0.5", lines, cell, sym_mat=f"2\n{CUBE}\n-1 0 0\n0 -1 0\n0 0 -1")
    lengths = np.linalg.norm([bond.cell for bond in found.bonds] @ found.cell, axis=1)
    np.testing.assert_allclose(lengths, [0.3 * distance] * neighbors, rtol=1e-6)
    np.testing.assert_allclose([bond.exchange[0, 0] for bond in found.bonds], MRY)


def test_a_row_holds_for_all_sites_of_its_type(read_run):
    files = TWO | {"posfile": "1 1 0 0 0\n2 1 0.5 0.5 0.5"}
    found = read_run("1 1 0.5 0.5 0.5 9\n1 1 0.5 0.5 0.5 0.5", "sym 1", **files)
    assert sorted(bond[:2] for bond in found.bonds) == [(0, 1)] * 8 + [(1, 0)] * 8
    np.testing.assert_allclose([bond.exchange[0, 0] for bond in found.bonds], MRY)


@pytest.mark.slow
@pytest.mark.parametrize(("maptype", "step"), [(2, 0), (3, -1)])
def test_cells_count_from_sites_moved_into_the_cell_or_as_given(maptype, step, read_run):
    files = TWO | {"posfile": "1 1 0 0 0\n2 2 -0.25 0 0"}
    found = read_run("1 2 0 0 0 1\n2 1 0 0 0 1", f"maptype {maptype}", **files)
    assert found.positions[1, 0] == 0.75
    assert found.bonds[0][:3] == (0, 1, (step, 0, 0))


def test_tensors_are_read_by_rows(read_run):
    rows = "1 1 1 0 0 1 2 3 4 5 6 7 8 9\n1 1 -1 0 0 1 4 7 2 5 8 3 6 9"
    found = read_run(rows, "do_jtensor 1\ncalc_jtensor .false.")
    assert found.bonds[0].cell == (1, 0, 0)
    np.testing.assert_allclose(found.bonds[0].exchange, 2 * MRY * np.arange(1, 10).reshape(3, 3))


@pytest.mark.parametrize("row", ["1 1 1,0 0 0 0,5", "1,1,1,0,0,0.5", "1, 1,\t1, 0, 0, 5D-1 ! J1"])
def test_commas_between_and_within_numbers(row, read_run):
    assert read_run(row, "sym 1").bonds[0].exchange[0, 0] == pytest.approx(MRY)


def test_dipoles(read_run):
    found = read_run("1 1 1 0 0 1", "sym 2\ndo_dip 1")
    assert found.dipoles
    assert found.moments == pytest.approx([2.2])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "lines", "message", "exchange"),
    [
        ("1 1 1 0 0 1", "", "way back", MRY),
        ("1 1 1 0 0 1\n1 1 0.5 0 0 1", "sym 1", "1 rows of `exchange` that end at no", 2 * MRY),
        ("1 1 1 0 0 1", "sym 1\nncell 9 9 3\nbc P P 0", "open boundary", 2 * MRY),
        ("1 1 1 0 0 1", "sym 1\nalat 1", "angstroms", 2 * MRY),
        ("1 1 1 0 0 1", "sym 1\naunits Y", "kelvins", 2 * 0.08617333262),
    ],
)
def test_what_is_assumed_is_named(rows, lines, message, exchange, read_run):
    with pytest.warns(UserWarning, match=message):
        found = read_run(rows, lines)
    assert found.bonds[0].exchange[0, 0] == pytest.approx(exchange)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "files", "message"),
    [
        ("do_ralloy 1", {}, "do_ralloy"),
        ("ring ./ringfile", {}, "`ring`"),
        ("dm ./absent", {}, "absent', which is missing"),
        ("do_dip 1\nalat 1", {}, "`alat`"),
        ("", {"anisotropy": "1 1 0.1 0.2 0 0 1 0"}, "K2 = 0.2"),
        ("", {"anisotropy": "1 7 0.1 0 0 0 1 0.1"}, "type 7"),
        ("", {"posfile": TWO["posfile"]}, "momfile has rows for 1 of 2"),
    ],
)
def test_refusals(lines, files, message, read_run):
    with pytest.raises(ValueError, match=message):
        read_run("1 1 1 0 0 1", f"sym 1\n{lines}", **files)
