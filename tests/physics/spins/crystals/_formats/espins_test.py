"""Energies against ESpinS's own sum, for spins of the length of their moments."""

import numpy as np
import pytest

CELL = "Begin Unit_Cell_Cart\n2 0 0\n0 3 0\n0 0 4\nEnd Unit_Cell_Cart\n"
ATOMS = "Begin Atoms_Frac\nFe 0 0 0 2.0\nNi 0.5 0 0 -1.5\nEnd Atoms_Frac\n"
THERE, BACK = "f1=0,0,0:f2=0.5,1,0", "f1=0.5,0,0:f2=0,-1,0"


def block(name, *rows):
    return "\n".join([f"Begin {name}", *rows, f"End {name} ! of {name}\n"])


def pairs(name, value):
    rows = (f"{ends}:{name}={value}!:sh=1" for ends in (THERE, BACK))
    return block(f"{name}_parameters", *rows)


PLAIN = CELL + ATOMS + pairs("jij", 0.01) + "tem_start = 5\nsupercell_size : 4 4 4\n"


def test_energy_with_all_terms(read_text, energy, spins):
    text = PLAIN + "Ham_bij = .True.\nHam_dij T\nHam_singleion = true\nHam_field = .True.\n"
    text += pairs("bij", 0.002) + pairs("dij", "3d-3")
    text += block("Dij_Vectors_Frac", "0 1 1", "0 -1 -1")
    text += block("SingleIon_Axes_Cart", "Ni 2 0 0 0.004", "Fe 0 0 1 -0.001")
    text += block("Field_Axes_Cart", "Fe 0 2 0 7", "Ni 0 1 0 7")
    a, b = 2 * spins[0], 1.5 * spins[1]
    pair = -10 * a @ b + 2 * (a @ b) ** 2 + 3 * np.cross(a, b) @ [0, 0.6, 0.8]
    expected = pair / (2 * 1.5) + 4 * b[0] ** 2 - a[2] ** 2 + 7 * 0.05788381806 * (a[1] + b[1])
    assert energy(read_text(text), spins) == pytest.approx(expected)


def test_units_and_cartesian_places(read_text):
    text = CELL.replace("Cart\n2", "Cart\nBohr\n2")
    text += block("Atoms_Cart", "bohr", "Fe 0 0 0 1", "Ni 1 0 0 1")
    text += block("Jij_parameters", "Bohr, Ryd", "c1=0,0,0:c2=1,3,0:jij=0.001")
    found = read_text(text)
    np.testing.assert_allclose(found.cell, 0.05291772109 * np.diag([2, 3, 4]))
    assert found.bonds[0][:3] == (0, 1, (0, 1, 0))
    np.testing.assert_allclose(found.bonds[0].exchange, 13.605693123 * np.eye(3))


def test_axes_without_labels_and_matrices_of_exchange(read_text):
    row = "Jxx=0.001,Jxy=0,Jxz=0,Jyx=0,Jyy=0.002,Jyz=0,Jzx=0,Jzy=0,Jzz=0.003"
    text = CELL + ATOMS + pairs("jij", 1.0) + "Ham_jij_matrix = T\nHam_singleion = T\n"
    text += block("Jij_matrix", row, row) + block("SingleIon_Axes_Frac", "0 0 1 -1e-3", "0 0 1 0")
    found = read_text(text)
    np.testing.assert_allclose(found.bonds[0].exchange, np.diag([1, 2, 3]))
    np.testing.assert_allclose(found.anisotropy[:, 2, 2], [4, 0])


def test_what_is_set_aside_is_named(read_text):
    with pytest.warns(UserWarning, match="unless `ham_bij"):
        assert not read_text(PLAIN + pairs("bij", 0.002)).biquadratic
    with pytest.warns(UserWarning, match="boundary"):
        read_text(PLAIN + "Boundary = Open")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "message"),
    [
        (PLAIN + "Spin_glass = .True.", "spin_glass"),
        (PLAIN + "Ham_ring = .True.", "'ham_ring'"),
        (PLAIN + "Ham_bij = .True.", "bij_parameters is missing"),
        (PLAIN + pairs("jij", 0.02), "twice"),
        (PLAIN + "Ham_field T\n" + block("Field_Axes_Cart", "Fe 0 0 1 1", "Ni 0 0 1 -1"), "same"),
        (PLAIN.replace("f2=0.5", "f2=0.4"), "no site"),
        (PLAIN[: PLAIN.index("End jij")], "ends early"),
        (CELL + ATOMS + block("Parameters_Jij", "t1=1:t2=1:sh=1:Jij=1"), "mc.x -inp2"),
    ],
)
def test_refusals(text, message, read_text):
    with pytest.raises(ValueError, match=message):
        read_text(text)
