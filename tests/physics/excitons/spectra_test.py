"""Absorption against Elliott's formula, free pairs in a field, and sum rules."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.special

from gossamer.benchmarks.analysis import hydrogen
from gossamer.physics.excitons import (
    Basis,
    Material,
    absorption,
    photocurrent,
    solve_exciton,
)
from gossamer.physics.excitons.materials import find
from gossamer.physics.excitons.spectra import dissociation_share, free_step, wofz
from gossamer.physics.units import BOHR, HARTREE, HBAR

TUNGSTEN = find("WSe2/hBN")
BASIS = Basis(radial=24, angular=8)
ENERGIES = np.linspace(1700.0, 1930.0, 231)


@pytest.fixture(scope="module")
def solved():
    with jax.enable_x64(True):
        return solve_exciton(TUNGSTEN, np.array([0.0, 2.0]), basis=BASIS)


@pytest.mark.release
def test_elliott(float64):
    """Hydrogen's lines and continuum, with Coulomb enhancement, are those of the formula."""
    bare = Material(1.0, 0.0, 1.0)
    basis = Basis(radial=40, angular=2, decay=3.0)
    spectrum = solve_exciton(bare, states=("1s",), basis=basis)
    energy = np.linspace(-2.5, 1.0, 60)
    found = absorption(spectrum, energy * HARTREE, broadening=0.05 * HARTREE) * HARTREE * BOHR**2
    # The background is a parabola only; what is left is 0.3% of the step of free pairs.
    expected = hydrogen.elliott_spectrum(energy, 0.05)
    np.testing.assert_allclose(found, expected, rtol=6e-3, atol=0.003 / (2 * np.pi))


@pytest.mark.release
def test_free_pairs_make_a_step(float64):
    """Far above the gap the absorption tends to the step, from above."""
    spectrum = solve_exciton(Material(1.0, 0.0, 1.0), states=("1s",), basis=BASIS)
    far = absorption(spectrum, np.array([2.0 * HARTREE]), broadening=0.5 * HARTREE)
    enhanced = free_step(Material(1.0, 0.0, 1.0)) * hydrogen.sommerfeld_factor(2.0)
    assert float(far[0]) == pytest.approx(float(enhanced), rel=0.03)


@pytest.mark.release
def test_area_of_a_line_is_its_strength(float64, solved):
    photon = np.linspace(1728.55 - 40, 1728.55 + 40, 2001)
    area = np.sum(absorption(solved, photon, broadening=1.0)[0]) * (photon[1] - photon[0])
    inside = 2 / np.pi * np.arctan(40.0)  # of a Lorentzian within 40 half widths
    assert area == pytest.approx(inside * float(solved.ground_density[0]), rel=5e-3)


@pytest.mark.release
def test_a_field_moves_strength_but_makes_none(float64, solved):
    """All lines together, in a window far wider than what the field mixes."""
    photon = np.linspace(1500.0, 2100.0, 601)
    spectra = absorption(solved, photon, broadening=20.0)
    np.testing.assert_allclose(spectra[0].sum(), spectra[1].sum(), rtol=2e-3)


@pytest.mark.release
def test_2p_appears_in_a_field(float64, solved):
    photon = np.array([1890.0 + float(solved["2p"].energy[1])])
    dark, bright = absorption(solved, photon, broadening=0.5)[:, 0]
    assert bright > 10 * dark


@pytest.mark.release
def test_disorder_folds_with_a_gaussian(float64, solved):
    sigma = 4.0
    shifts = np.linspace(-6 * sigma, 6 * sigma, 241)
    weights = np.exp(-(shifts**2) / (2 * sigma**2))
    photon = np.array([1700.0, 1728.55, 1852.0, 1900.0])
    several = absorption(solved, (photon[:, None] - shifts).ravel(), broadening=2.0)
    expected = several.reshape(2, 4, -1) @ (weights / weights.sum())
    found = absorption(solved, photon, broadening=2.0, disorder=sigma)
    np.testing.assert_allclose(found, expected, rtol=1e-4)  # the sum over shifts


@pytest.mark.release
def test_it_differentiates(float64):
    def value(mass):
        material = dataclasses.replace(TUNGSTEN, reduced_mass=mass)
        basis = Basis(radial=18, angular=2, decay=1.0)
        spectrum = solve_exciton(material, states=("1s",), basis=basis)
        return absorption(spectrum, jnp.array([1730.0]))[0]

    difference = (value(0.2001) - value(0.1999)) / 2e-4
    np.testing.assert_allclose(jax.grad(value)(0.2), difference, rtol=2e-2)  # the basis follows


@pytest.mark.release
def test_bad_arguments_are_refused(float64, solved):
    with pytest.raises(ValueError, match="`broadening` must be positive, got 0"):
        absorption(solved, ENERGIES, broadening=0.0)
    with pytest.raises(ValueError, match="`disorder` must be at least 0, in meV, got -1"):
        absorption(solved, ENERGIES, disorder=-1.0)


@pytest.mark.release
def test_against_scipy(float64):
    real, imaginary = np.meshgrid(np.linspace(-8.0, 8.0, 41), np.linspace(0.0, 6.0, 25))
    z = real + 1j * imaginary
    np.testing.assert_allclose(wofz(jnp.asarray(z)), scipy.special.wofz(z), atol=1e-12)


@pytest.mark.release
def test_float32_and_gradient():
    z = jnp.asarray([0.3 + 0.2j, 5.0 + 1.0j], jnp.complex64)
    np.testing.assert_allclose(wofz(z), scipy.special.wofz(np.asarray(z)), rtol=1e-5)
    slope = jax.grad(lambda x: jnp.real(wofz(x + 0.5j)))(0.3)
    exact = -2 * (0.3 + 0.5j) * scipy.special.wofz(0.3 + 0.5j) + 2j / np.sqrt(np.pi)
    np.testing.assert_allclose(slope, exact.real, rtol=1e-5)


@pytest.fixture(scope="module")
def in_fields():
    with jax.enable_x64(True):
        return solve_exciton(find("WSe2/hBN"), np.array([0.0, 2.0, 4.0]), basis=BASIS)


@pytest.mark.slow
def test_share():
    np.testing.assert_allclose(dissociation_share([-1.0, 0.0, HBAR, 1e9], 1.0), [0, 0, 0.5, 1])


@pytest.mark.release
def test_long_lived_excitons_all_come_apart(float64, in_fields):
    """But for bound ones, whose width is the noise of the basis; to a tenth of the step."""
    current = photocurrent(in_fields, ENERGIES, lifetime=1e9, broadening=2.0)
    absorbed = absorption(in_fields, ENERGIES, broadening=2.0)
    above = ENERGIES > 1800
    np.testing.assert_allclose(current[2][above], absorbed[2][above], rtol=0.02, atol=4e-5)


@pytest.mark.release
def test_bound_excitons_give_none(float64, in_fields):
    at_1s = np.abs(ENERGIES - 1728.5) < 4
    current = photocurrent(in_fields, ENERGIES)[0][at_1s]
    assert (np.abs(current) < 0.02 * absorption(in_fields, ENERGIES)[0][at_1s]).all()


@pytest.mark.release
def test_2p_rises_against_2s_once_it_is_ionized(float64, in_fields):
    """What the conversion adds: eta of 2p grows from 0.16 at 2 V/um to 0.9 at 4 V/um."""
    share = dissociation_share(in_fields["2p"].width, 1.0)
    np.testing.assert_allclose(
        share, [0, 0.130 / (0.130 + HBAR), 6.529 / (6.529 + HBAR)], atol=2e-3
    )
    assert share[2] * in_fields["2p"].oscillator_strength[2] > 5 * (
        share[1] * in_fields["2p"].oscillator_strength[1]
    )


@pytest.mark.release
def test_bad_lifetimes_are_refused(float64, in_fields):
    with pytest.raises(ValueError, match="`lifetime` must be positive, got 0"):
        photocurrent(in_fields, ENERGIES, lifetime=0.0)


@pytest.mark.release
def test_no_current_below_the_gap_without_a_field(float64):
    """It rises within the broadening of the gap."""
    material = find("WSe2/hBN")
    spectrum = solve_exciton(material)
    energies = material.band_gap + np.array([-160.0, -37.0, -10.0, 0.0, 20.0])
    current = photocurrent(spectrum, energies, broadening=1.0) / free_step(material)
    assert np.all(current[:3] < 0.02)
    assert 0.5 < current[3] < current[4]
