"""Energies against mcsolver's own sum, in kelvin and for spins of their length."""

import numpy as np
import pytest

from gossamer.physics.units import BOLTZMANN

BOND = "Jx 50 Jy 50 Jz 50 orb 0 to orb 1 over [1 0 0]"


def text(bonds=(BOND,), *, spin=-1.0, axes="Dx 0 Dy 0 Dz -5", model="Heisenberg", more=""):
    rows = "".join(f"bond {n}: {bond}\n" for n, bond in enumerate(bonds))
    return f"""This is mcsolver's save file, version: 3.0
Lattice:
2 0 0
0 2 0
0 0 2
Orbitals in cell:
2
Positions, initial spin states and onsite-anisotropy of every orbital:
orb 0: type 0 spin 1.0 pos [0 0 0] {axes} h 0
orb 1: type 0 spin {spin} pos [0.5 0.5 0] {axes} h 0
Bonds:
{len(bonds)}
{rows}{more}
Model type:
{model}
"""


def test_sign_of_a_spin_is_only_its_start(read_text):
    np.testing.assert_allclose(read_text(text()).bonds[0].exchange, -4.30866663 * np.eye(3))


def test_energy_with_all_terms(read_text, energy, spins):
    bond = "Jx 1 Jy 2 Jz 3 Jxy 4 Jxz 5 Jyz 6 Jyx 7 Jzx 8 Jzy 9 orb 0 to orb 1 over [1 0 0]"
    field = "Field scanning region (in unit 1.48872 T):\nHmin 0.7 Hmax 2 nH 1"
    found = read_text(text([bond], spin=-1.5, axes="Dx 1 Dy 2 Dz -4", more=field))
    a, b = spins[0], 1.5 * spins[1]
    matrix = np.array([[1, 4, 5], [7, 2, 6], [8, 9, 3]])
    kelvin = a @ matrix @ b + (a**2 + b**2) @ [1, 2, -4] - 0.7 * (a[2] + b[2])
    assert energy(found, spins) == pytest.approx(BOLTZMANN * kelvin)


def test_names_count_and_bare_numbers_have_their_place(read_text):
    bond = "Jz 3 Jx 1 Jy 2 4 0 0 0 0 0 orb 0 to orb 1 over [1 0 0]"
    with pytest.warns(UserWarning, match="different orders"):
        found = read_text(text([bond]))
    expected = -BOLTZMANN * np.array([[1, 4, 0], [0, 2, 0], [0, 0, 3]])
    np.testing.assert_allclose(found.bonds[0].exchange, expected)


def test_ising_spins_take_the_first_number(read_text, energy):
    found = read_text(text([BOND.replace("Jz 50", "Jz 0")], model="Ising"))
    assert found.ising
    assert energy(found, np.array([[0, 0, 1], [0, 0, -1]])) == pytest.approx(-50 * BOLTZMANN)


def test_dipoles_have_the_strength_alpha(read_text):
    with pytest.warns(UserWarning, match="`alpha` 5 is read as dipoles"):
        found = read_text(text(spin=1.5, more="Dipole long-range coupling:\nalpha 5.0"))
    assert found.dipoles
    # mu0 mu_B^2 / 4 pi is 0.62295 K cubic angstroms.
    assert 0.62295 * found.moments.prod() == pytest.approx(5 * 1.5, rel=1e-4)


@pytest.mark.parametrize(("second", "total"), [(50, 50), (20, 70)])
def test_a_repeated_bond_is_skipped_and_another_added(second, total, read_text):
    back = f"Jx {second} Jy {second} Jz {second} orb 1 to orb 0 over [-1 0 0]"
    found = read_text(text([BOND, back]))
    assert [bond.exchange[0, 0] for bond in found.bonds] == pytest.approx([-total * BOLTZMANN] * 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "message"),
    [
        ("Field scanning region:\nHmin 0 Hmax 2 nH 5", "the first is taken"),
        (f"bond 1: {BOND}", "the first 1 of its 2"),
        ("Biquadratic 3", "biquadratic 3"),
    ],
)
def test_what_is_set_aside_is_named(more, message, read_text):
    with pytest.warns(UserWarning, match=message):
        read_text(text(more=more))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (text(model="XY"), "its model is XY"),
        (text([BOND.replace("Jy", "Jq")]), "Jq"),
        (text().replace("Bonds:\n1", "Bonds:\n2"), "announces 2"),
        (text().replace("h 0", "h 1", 1), "another material"),
    ],
)
def test_refusals(content, message, read_text):
    with pytest.raises(ValueError, match=message):
        read_text(content)
