"""The Airy integral against its identity; free pairs in a field against the polar basis."""

import jax
import numpy as np
import pytest
import scipy.integrate
import scipy.special

from gossamer.physics.excitons import Basis, Material, absorption, solve_exciton
from gossamer.physics.excitons.line_shapes import (
    Phonons,
    Spot,
    abrupt_junction,
    average_over_junction,
    thermal_broadening,
)
from gossamer.physics.excitons.spectra import free_step
from gossamer.physics.units import BOLTZMANN, hbar_squared_over_mass


def electro_optical_energy(material: Material, field) -> np.ndarray:
    """(e^2 F^2 hbar^2 / 2 mu)^(1/3) in meV, for fields in V/um of any shape."""
    return np.cbrt(np.asarray(field) ** 2 * float(hbar_squared_over_mass(material)) / 2)


def franz_keldysh(material: Material, photon_energy, field: float) -> np.ndarray:
    """Absorption of free pairs in a field: A / A_step = int_z^inf Ai, z = 2^(2/3) (E_g - w) / E_F.

    Args:
        material: its mass and gap.
        photon_energy: meV, any shape.
        field: F, V/um, positive.

    Returns:
        nm^-2 meV^-1, of the shape of `photon_energy`.
    """
    below = np.asarray(material.band_gap) - np.asarray(photon_energy)
    argument = 2 ** (2 / 3) * below / electro_optical_energy(material, field)
    return float(free_step(material)) * airy_tail(argument)


def airy_tail(z) -> np.ndarray:
    """int_z^inf Ai(t) dt, any shape."""
    z = np.asarray(z, np.float64)
    toward, _, away, _ = scipy.special.itairy(np.abs(z))  # from 0 to |z|, of Ai(t) and of Ai(-t)
    return 1 / 3 - np.where(z < 0, -away, toward)


def test_airy_tail():
    """int_0^inf Ai^2(x + s) / sqrt(s) ds is half the tail from 2^(2/3) x on."""
    x = np.array([-3.0, -1.0, 0.0, 1.5])
    expected = [0.481298450882947, 0.547490129230225, 1 / 6, 0.00538105339481]
    np.testing.assert_allclose(airy_tail(2 ** (2 / 3) * x) / 2, expected, rtol=1e-6, atol=1e-7)
    integral, _ = scipy.integrate.quad(
        lambda root: 2 * scipy.special.airy(-1.0 + root**2)[0] ** 2, 0, 4
    )
    assert integral == pytest.approx(expected[1], rel=1e-6)


def test_step_without_field():
    material = Material(0.2, 4.5, 4.5, band_gap=1000.0)
    spectrum = franz_keldysh(material, [900.0, 1000.0, 1100.0], 0.5)
    np.testing.assert_allclose(spectrum / float(free_step(material)), [0, 1 / 3, 1], atol=0.05)
    assert electro_optical_energy(material, 1.0) == pytest.approx((76.19964 / 0.4) ** (1 / 3), 1e-6)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:1s")  # there is none
def test_the_basis_without_attraction(float64):
    """A dielectric constant of 1e4 turns the attraction off; the decay is in its large a*."""
    free = Material(0.2, 0.0, 1e4, band_gap=100.0)
    length = 0.0529177 * 1e4 / 0.2
    basis = Basis(radial=28, angular=16, decay=1.5 * length)
    # A traced field is reached in one step: there is no state to follow.
    solve = jax.jit(lambda field: solve_exciton(free, field, states=("1s",), basis=basis))
    spectrum = solve(10.0)
    photon = np.linspace(20.0, 160.0, 15)
    found = absorption(spectrum, photon, broadening=2.0)
    # The formula has no broadening: fold it with the same Lorentzian.
    fine = np.linspace(-900.0, 1100.0, 20001)
    exact = franz_keldysh(free, fine, 10.0)
    kernel = 2.0 / np.pi / ((photon[:, None] - fine) ** 2 + 4.0)
    missing = float(free_step(free)) * (0.5 - np.arctan((1100.0 - photon) / 2.0) / np.pi)
    expected = kernel @ exact * 0.1 + missing
    np.testing.assert_allclose(found, expected, rtol=0.02, atol=0.01 * float(free_step(free)))


@pytest.mark.release
def test_cold_and_hot():
    phonons = Phonons(residual=2.0, acoustic=0.02, optical=10.0, optical_energy=30.0)
    np.testing.assert_allclose(thermal_broadening(0.0, phonons), 2.0)
    hot = float(thermal_broadening(3000.0, phonons))
    high = 2 + 60 + 10 * (BOLTZMANN * 3000 / 30 - 0.5)  # the classical limit
    assert hot == pytest.approx(high, rel=2e-3)
    assert np.isfinite(jax.grad(lambda t: thermal_broadening(t, phonons))(0.0))


@pytest.mark.slow
def test_negative_temperatures_are_refused():
    with pytest.raises(ValueError, match="`temperature` must be at least 0, in K, got -1"):
        thermal_broadening(-1.0)


def test_uniform_light_sees_all_fields_alike():
    profile = abrupt_junction(10.0, width=100.0, num_fields=6)
    assert profile.weights.sum() == pytest.approx(1)
    assert profile.weights @ profile.fields == pytest.approx(5)
    assert profile.weights @ profile.fields**3 == pytest.approx(10**3 / 4)


def test_a_small_spot_sees_the_peak_and_a_large_one_none():
    small, large = (abrupt_junction(10.0, 100.0, spot, 40) for spot in (5.0, 5000.0))
    assert small.weights @ small.fields == pytest.approx(
        10 * (1 - 5 / np.sqrt(2 * np.pi) / 100), 1e-3
    )
    assert large.fields[-1] == 0
    assert large.weights[-1] > 0.95
    assert large.weights.sum() == pytest.approx(1)


def test_averages_over_junctions():
    """Of a spectrum 1, F, F^2, F^3 they are the moments of a field that falls linearly."""
    fields = np.linspace(0.0, 6.0, 7)
    powers = fields[:, None] ** np.arange(4)
    found = average_over_junction(Spot(100.0), np.array([0.0, 2.5, 6.0]), fields, powers)
    np.testing.assert_allclose(found[0], [1, 0, 0, 0], atol=1e-6)
    for row, peak in zip(found[1:], (2.5, 6.0), strict=True):
        np.testing.assert_allclose(row, peak ** np.arange(4) / np.arange(1, 5), rtol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "match"),
    [
        ((0.0, 1.0), "`peak` of a junction must be positive, got 0.0"),
        ((1.0, -1.0), "`width` of a junction must be positive, got -1.0"),
        ((1.0, np.inf), "`width` of a junction must be positive, got inf"),
        ((1.0, 1.0, 0.0), "`spot` of a junction must be positive, got 0.0"),
        ((1.0, 1.0, 1.0, 0), "`num_fields` must be at least 1, got 0"),
    ],
)
def test_bad_numbers_are_refused(arguments, match):
    with pytest.raises(ValueError, match=match):
        abrupt_junction(*arguments)
