"""Energies against TB2J's own sum over both ends of each pair."""

import numpy as np
import pytest

MERGED = "Merged from TB2J results in paths: x, y, z"
J_ANI = np.array([[-0.7, -0.4, 0.2], [-0.4, -0.3, 0.1], [0.2, 0.1, -0.4]])
DMI = np.array([0.3, -0.2, 0.1])


def text(j_ani=None, *, information="", extra="", moments=("0 0 2.2", "0 0 -2.2"), section=""):
    """Two atoms, a pair with J_iso = 5 meV, and an atom that is not magnetic."""
    pairs = ""
    for ends, sign in (("Fe1   Fe2   (  1,", 1), ("Fe2   Fe1   ( -1,", -1)):
        pairs += f"{'-' * 88}\n   {ends}   0,   0)  5.0000   ( 4.500,  0.000,  0.000)  4.500\n"
        pairs += f"J_iso:  5.0000\n{extra}"
        if j_ani is not None:
            pairs += "[Testing!] DMI: ({:7.4f} {:7.4f} {:7.4f})\n".format(*sign * DMI)
            pairs += f"[Testing!]J_ani:\n{np.array_str(j_ani, precision=3, suppress_small=True)}\n"
    return f"""Information:
{information}
Cell (Angstrom):
3.0 0.0 0.0
0.0 3.0 0.0
0.0 0.0 3.0
Atoms:
O1   0.7 0.0 0.0  6.0  {moments[0]}
Fe1  0.0 0.0 0.0  8.0  {moments[0]}
Fe2  1.5 0.0 0.0  8.0  {moments[1]}
{section}
Exchange:
    i      j          R        J_iso(meV)          vector          distance(A)
{pairs}"""


def test_merged_tensors_and_chirality(read_text, energy, spins):
    a, b = spins
    expected = -2 * (5 * a @ b + a @ J_ANI @ b + DMI @ np.cross(a, b))
    assert energy(read_text(text(J_ANI, information=MERGED)), spins) == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize("axis", range(3))
def test_one_spin_direction_gives_only_what_is_physical(axis, read_text, energy, spins):
    """J_ani along the moments would turn the ferromagnet into an antiferromagnet."""
    along = np.eye(3)[axis]
    moments = [" ".join(map(str, sign * 2.2 * along)) for sign in (1, -1)]
    with pytest.warns(UserWarning, match="J_iso is used.*TB2J_merge.py"):
        found = read_text(text(J_ANI - 10.6 * np.diag(along), moments=moments))
    a, b = spins
    assert energy(found, spins) == pytest.approx(
        -2 * (5 * a @ b + DMI * (1 - along) @ np.cross(a, b))
    )


def test_moments_that_are_not_collinear_leave_j_iso(read_text):
    with pytest.warns(UserWarning, match="J_iso is used. For"):
        found = read_text(text(J_ANI, moments=("0 0 2.2", "2.2 0 0")))
    np.testing.assert_allclose(found.bonds[0].exchange, 10 * np.eye(3))


def test_merging_that_leaves_no_word_is_known_by_its_tensors(read_text):
    with pytest.warns(UserWarning, match="look merged"):
        assert read_text(text(J_ANI)).bonds[0].exchange[2, 2] == pytest.approx(2 * (5 - 0.4))
    traceless = np.diag([-0.1, -0.1, 0.2])
    assert read_text(text(traceless)).bonds[0].exchange[2, 2] == pytest.approx(2 * 5.2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "extra",
    [
        "[Testing!] Jprime: 15.000,  B: -5.000\n",
        "[Experimental!] DMI_NJt: ( 1.0 2.0 3.0)\n[Debug!] DMI2: ( 1.0 2.0 3.0)\n",
        "J_iso(Bruno):  7.0000\ndJ/dx: 1.000\n",
        "Orbital contributions:\n isotropic J:\n [[ 1. 2.]\n [ 3. -1.]]\nDMI x:\n[[1. 2.]]\n",
    ],
)
def test_other_fits_and_parts_change_nothing(extra, read_text):
    found = read_text(text(extra=extra, moments=("2.2", "-2.2")))
    np.testing.assert_allclose([bond.exchange for bond in found.bonds], [10 * np.eye(3)] * 2)
    np.testing.assert_allclose(found.moments, 2.2)


def test_tensor_of_single_ions(read_text):
    section = "Single Ion Anisotropy: \nAtom_number A_xx A_xy A_xz\nFe2 1 2 3\n 2 4 5\n 3 5 6\n---"
    found = read_text(text(section=section))
    np.testing.assert_allclose(found.anisotropy[0], 0)
    np.testing.assert_allclose(found.anisotropy[1], [[1, 2, 3], [2, 4, 5], [3, 5, 6]])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "message"),
    [
        (text(extra="J_ring: 1.0\n"), "'J_ring'"),
        (text().replace("J_iso:  5.0", "J_iso:  6.0"), "differs"),
        (text().replace("5.0000   (", "nan   (", 1), "no pair"),
        (text().replace("Fe2  1.5", "Fe3  1.5"), "'Fe2' is missing"),
    ],
)
def test_refusals(content, message, read_text):
    with pytest.raises(ValueError, match=message):
        read_text(content)
