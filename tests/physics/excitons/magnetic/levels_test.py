"""Levels against hydrogen in a magnetic field, Landau levels, a grid and measured shifts."""

import jax
import numpy as np
import pytest
import scipy.linalg
import scipy.special

from gossamer.physics.excitons import Basis, Material, find, solve_magnetoexciton
from gossamer.physics.excitons.magnetic.levels import diamagnetic_coefficient
from gossamer.physics.units import BOHR, BOHR_MAGNETON, COULOMB, HARTREE, hbar_squared_over_mass

HYDROGEN = Material(0.2, 0.0, 4.5)
ENERGY, LENGTH = HARTREE * 0.2 / 4.5**2, BOHR * 4.5 / 0.2  # its units, meV and nm
ATOMIC = ENERGY * 0.2 / (2 * BOHR_MAGNETON)  # T: where the cyclotron energy is its unit


@pytest.fixture(autouse=True)
def _(float64):
    pass


@pytest.mark.release
def test_hydrogen_in_a_weak_field():
    """Perturbation of exp(-2 r) by b^2 r^2 / 8 with polynomials: 3/64 b^2 - 159/65536 b^4."""
    field = np.array([0.1, 0.2])
    levels = solve_magnetoexciton(HYDROGEN, np.append(0, field) * ATOMIC, states=("1s",))
    energy = levels["1s"].energy / ENERGY
    expected = 3 / 64 * field**2 - 159 / 65536 * field**4
    np.testing.assert_allclose(energy[1:] - energy[0], expected, rtol=1e-4)  # b^6 is left out
    radius = float(levels["1s"].radius[0])
    assert radius == pytest.approx(np.sqrt(3 / 8) * LENGTH, rel=1e-6)
    coefficient = float(diamagnetic_coefficient(HYDROGEN, radius)) * ATOMIC**2 / ENERGY
    assert coefficient == pytest.approx(3 / 64, rel=1e-6)


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize(("state", "field", "energy"), [("2s", 4.0, 4.0), ("3p", 4 / 3, 2.0)])
def test_hydrogen_in_fields_with_a_closed_solution(state, field, energy):
    """r^m (1 - 2 r / (2 m + 1)) exp(-b r^2 / 4) solves it if b = 4 / (2 m + 1)."""
    basis = Basis(radial=40, decay=3.0)
    levels = solve_magnetoexciton(HYDROGEN, field * ATOMIC, states=(state,), basis=basis)
    for level in levels.values():
        assert float(level.energy) / ENERGY == pytest.approx(energy, abs=1e-5)


@pytest.mark.slow
def test_landau_levels():
    """Without attraction, and with a hole so heavy that the electron alone turns."""
    free = Material(0.2, 0.0, 1e6)
    basis = Basis(radial=40, decay=0.4 * BOHR * 1e6 / 0.2)  # 0.4 / nm
    levels = solve_magnetoexciton(
        free, 20.0, states=("1s", "4s", "2p", "4d"), electron_mass=0.2, g_factor=0.0, basis=basis
    )
    quantum = 2 * BOHR_MAGNETON * 20.0 / 0.2
    numbers = {"1s": 0, "4s": 3, "2p-": 0, "2p+": 1, "4d-": 1, "4d+": 3}
    for name, number in numbers.items():
        energy = float(levels[name].energy)
        assert energy / quantum == pytest.approx(number + 0.5, abs=1e-4), name


def grid_energies(material, field, m, step, num):
    """Finite differences of (1/r) d/dr r d/dr between the points, with the potential of SciPy."""
    r = (np.arange(round(70.0 / step)) + 0.5) * step
    kinetic = float(hbar_squared_over_mass(material)) / 2
    z = material.dielectric * r / material.screening_length
    attraction = np.pi / 2 * COULOMB / material.screening_length
    potential = -attraction * (scipy.special.struve(0, z) - scipy.special.y0(z))
    potential += (BOHR_MAGNETON * field * r / material.reduced_mass) ** 2 / (4 * kinetic)
    diagonal = kinetic * (2 / step**2 + m**2 / r**2) + potential
    beside = -kinetic / step**2 * (r[:-1] + step / 2) / np.sqrt(r[:-1] * r[1:])
    return scipy.linalg.eigh_tridiagonal(
        diagonal, beside, eigvals_only=True, select="i", select_range=(0, num - 1)
    )


@pytest.mark.release
@pytest.mark.parametrize("field", [0.0, 65.0])
def test_against_a_grid(field):
    material = find("WSe2/hBN")
    levels = solve_magnetoexciton(material, field, states=("1s", "2s", "3s", "2p", "3p", "3d"))
    for m, names in enumerate((("1s", "2s", "3s"), ("2p+", "3p+"), ("3d+",))):
        coarse, fine = (
            grid_energies(material, field, m, step, len(names)) for step in (0.01, 0.005)
        )
        expected = fine + (fine - coarse) / 3  # of second order
        found = [float(levels[name].energy) for name in names]
        np.testing.assert_allclose(found, expected, atol=1e-3)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "state", "radius", "coefficient"),
    [
        ("WS2/SiO2", "1s", (1.5, 1.6), (0.31, 0.33)),  # arXiv:1510.07022: 1.53 nm, 0.32 ueV/T^2
        ("WS2/hBN", "2s", (5.0, 8.0), (0.0, np.inf)),  # arXiv:1808.07786: 5 to 8 nm
        ("WSe2/hBN", "1s", (1.6, 1.8), (0.29, 0.33)),  # Stier et al. 2018, from memory
    ],
)
def test_measured_radii_and_shifts(name, state, radius, coefficient):
    material = find(name)
    found = float(solve_magnetoexciton(material, 0.0, states=(state,))[state].radius)
    assert radius[0] < found < radius[1]
    shift = 1e3 * float(diamagnetic_coefficient(material, found))
    assert coefficient[0] < shift < coefficient[1]


@pytest.mark.release
def test_terms_of_valleys_and_turns():
    material, field = find("WSe2/hBN"), np.array([0.0, 10.0])
    levels = solve_magnetoexciton(
        material, field, states=("1s", "2p"), electron_mass=0.36, g_factor=-4.2, p_splitting=8.0
    )
    zeeman = BOHR_MAGNETON * field
    splitting = {name: level.sigma_plus - level.sigma_minus for name, level in levels.items()}
    np.testing.assert_allclose(splitting["1s"], -4.2 * zeeman, atol=1e-12)
    np.testing.assert_allclose(splitting["2p+"], -4.2 * zeeman + 8, atol=1e-12)
    np.testing.assert_allclose(splitting["2p-"], -4.2 * zeeman - 8, atol=1e-12)
    moment = 1 / 0.36 - (1 / 0.2 - 1 / 0.36)
    turned = levels["2p+"].energy - levels["2p-"].energy
    np.testing.assert_allclose(turned, 2 * moment * zeeman, atol=1e-12)
    assert not levels["2p+"].oscillator_strength.any()


@pytest.mark.slow
def test_it_traces_and_differentiates():
    """The derivative by B is the diamagnetic moment, 2 sigma B of the radius in the field."""
    material = find("WSe2/hBN")

    def energy(field):
        return solve_magnetoexciton(material, field, states=("2s",))["2s"].energy

    radius = solve_magnetoexciton(material, 30.0, states=("2s",))["2s"].radius
    expected = 60.0 * diamagnetic_coefficient(material, radius)
    assert float(jax.jit(jax.grad(energy))(30.0)) == pytest.approx(float(expected), rel=1e-9)


@pytest.mark.parametrize(
    ("options", "match"),
    [
        ({"electron_mass": 0.1}, "`electron_mass` must be at least the reduced mass"),
        ({"states": ("2p+",)}, "`states` are named like 1s, 2p, 3d; got '2p\\+'"),
        ({"states": ()}, "`states` must name at least one state"),
        ({"magnetic_field": np.inf}, "`magnetic_field` must be finite, in T"),
    ],
)
def test_bad_arguments_are_refused(options, match):
    with pytest.raises(ValueError, match=match):
        solve_magnetoexciton(find("WSe2/hBN"), **{"magnetic_field": 1.0} | options)


@pytest.mark.slow
def test_small_bases_are_reported():
    with pytest.warns(UserWarning, match=r"1s is converged to .* meV only; raise `radial`"):
        solve_magnetoexciton(find("WSe2/hBN"), 1.0, states=("1s",), basis=Basis(radial=6))


def test_float32_is_refused():
    with jax.enable_x64(False), pytest.raises(ValueError, match="need float64"):
        solve_magnetoexciton(find("WSe2/hBN"), 1.0)
