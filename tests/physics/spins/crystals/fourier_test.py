import dataclasses

import numpy as np
import pytest
from scipy.special import zeta

from gossamer.physics.spins.crystals._fourier import transform_dipoles
from gossamer.physics.units import DIPOLE

from .magnets import bravais, cubic, everything, layer, sum_dipoles

DIPOLES = {"moments": np.ones(1), "dipoles": True}
BETA = (zeta(1.5, 0.25) - zeta(1.5, 0.75)) / 8  # Dirichlet's, of 3 / 2
SQUARE = 4 * zeta(1.5) * BETA  # the sum of 1 / r^3
TRIANGULAR = 6 * zeta(1.5) * (zeta(1.5, 1 / 3) - zeta(1.5, 2 / 3)) / 3**1.5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("crystal", "vector", "expected"),
    [
        (layer("square", 1.0, constant=1.0, **DIPOLES), (0, 0, 0), -SQUARE),
        (layer("square", 1.0, constant=1.0, **DIPOLES), (0.5, 0.5, 0), (1 - 0.5**0.5) * SQUARE),
        (layer("triangular", 1.0, constant=1.0, **DIPOLES), (0, 0, 0), -TRIANGULAR),
        (bravais(np.eye(3), {(0, 0, 1): 1.0}, **DIPOLES), (0, 0, 0), 4 * zeta(3)),
        (cubic(1.0, **DIPOLES), (0, 0, 0), 4 * np.pi / 3),  # the field of Lorentz
    ],
)
def test_lattice_sums_in_closed_form(crystal, vector, expected):
    found = transform_dipoles(crystal, np.array([vector], float))[0, 0, 2, 0, 2] / DIPOLE
    assert found == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize(("vector", "energy"), [((0.5, 0.5, 0), -2.676), ((0, 0, 0.5), 4.844)])
def test_columns_of_a_cubic_crystal(vector, energy):
    """The energies of Luttinger and Tisza 1946, to their last digit."""
    found = transform_dipoles(cubic(1.0, **DIPOLES), np.array([vector]))[0, 0, 2, 0, 2]
    assert -found.real / DIPOLE / 2 == pytest.approx(energy, abs=1e-3)


@pytest.mark.slow
def test_a_buckled_layer_is_its_sum_over_images():
    crystal = everything()
    direct = sum_dipoles(crystal, (3, 1, 1))[:2].reshape(2, 3, 3, 2, 3)
    for q in (0, 1 / 3):
        expected = np.einsum("iacjb,c->iajb", direct, np.exp(2j * np.pi * q * np.arange(3)))
        found = transform_dipoles(crystal, np.array([[q, 0, 0]]))[0]
        np.testing.assert_allclose(found, expected, atol=1e-6)


def test_a_bulk_crystal_is_the_same_in_a_double_cell():
    single = dataclasses.replace(cubic(1.0, **DIPOLES), cell=np.eye(3) + np.tri(3) / 5)
    double = dataclasses.replace(
        single, cell=single.cell * [[2], [1], [1]], positions=np.array([[0, 0, 0], [0.5, 0, 0]]),
        anisotropy=np.zeros((2, 3, 3)), moments=np.ones(2),
    )  # fmt: skip
    expected = transform_dipoles(single, np.array([[0.1, 0.2, 0.3]]))[0, 0, :, 0]
    found = transform_dipoles(double, np.array([[0.2, 0.2, 0.3]]))[0, 0]
    np.testing.assert_allclose(
        found[:, 0] + np.exp(0.2j * np.pi) * found[:, 1], expected, atol=1e-10
    )


def test_dipoles_at_one_place_are_refused():
    crystal = dataclasses.replace(everything(), positions=np.zeros((2, 3)))
    with pytest.raises(ValueError, match="different places"):
        transform_dipoles(crystal, np.zeros((1, 3)))
