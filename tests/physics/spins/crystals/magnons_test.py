"""Bands against the dispersions of textbooks."""

import dataclasses

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from gossamer.physics.spins.crystals import Shell, _ground, magnon_bands, with_shells
from gossamer.physics.spins.model import applicability
from gossamer.physics.units import BOHR_MAGNETON, DIPOLE

from ....logs import logs, logs_nothing
from .magnets import bravais, cubic, everything, layer, spiral, sum_energy, with_biquadratic

Q = np.array([[0.0, 0.0, 0.0], [0.1, 0.0, 0.0], [0.13, 0.31, 0.0], [0.5, 0.25, 0.0]])
GAMMA = np.cos(2 * np.pi * Q[:, :2]).mean(1)  # of the square lattice
# Energies near zero are roots of curvatures, which are relaxed to 1e-8.
CLOSE = {"rtol": 1e-6, "atol": 1e-3}


@pytest.mark.slow
def test_a_ferromagnet_with_every_local_term():
    terms = {"moments": np.array([3.0]), "field": np.array([0, 0, 2.0]), "cubic": np.array([0.05])}
    crystal = with_biquadratic(layer("square", 2.0, axis=0.3, **terms), 0.4)
    expected = (4 * (2.0 + 2 * 0.4) * (1 - GAMMA) + 2 * 0.3 + 4 * 0.05) / 1.5
    expected += 2 * BOHR_MAGNETON * 2.0
    np.testing.assert_allclose(magnon_bands(crystal, Q).energies[:, 0], expected, rtol=1e-6)


@pytest.mark.slow
def test_an_antiferromagnet_splits_in_a_field():
    crystal = layer("square", -2.0, axis=0.3, moments=np.array([2.0]), field=np.array([0, 0, 1.0]))
    expected = np.sqrt((8 + 0.6) ** 2 - (8 * GAMMA) ** 2)[:, None]
    found = magnon_bands(crystal, Q).energies
    assert found.shape == (4, 4)  # in a cell of 2 x 2
    for branch in (expected - 2 * BOHR_MAGNETON, expected + 2 * BOHR_MAGNETON):
        assert (np.abs(found - branch).min(1) < 1e-6).all()


@pytest.mark.slow
def test_spins_at_120_degrees():
    crystal = layer("triangular", -1.0)
    steps = np.array([bond.cell for bond in crystal.bonds])
    gamma = np.cos(2 * np.pi * Q @ steps.T).mean(1)
    expected = 3 * np.sqrt((1 - gamma) * (1 + 2 * gamma))
    assert (np.abs(magnon_bands(crystal, Q).energies - expected[:, None]).min(1) < 1e-3).all()


@pytest.mark.slow
def test_the_bands_of_a_honeycomb_meet_at_k():
    bands = magnon_bands(layer("honeycomb", 2.0, moments=np.full(2, 3.0)))
    assert "".join(bands.labels.values()) == "ΓMKΓ"
    expected = 2.0 / 1.5 * np.array([[0, 6], [2, 4], [3, 3], [0, 6]])
    np.testing.assert_allclose(bands.energies[list(bands.labels)], expected, **CLOSE)


@pytest.mark.slow
def test_dipoles_give_the_resonance_of_a_film():
    """Kittel's sqrt(H (H + M)), with the lattice sum 9.0336 in the place of M."""
    terms = {"moments": np.array([3.0]), "field": np.array([0.5, 0, 0]), "dipoles": True}
    applied, shape = 3 * BOHR_MAGNETON * 0.5, 1.5 * 9.0336217 * DIPOLE * 9 / 0.33**3
    found = magnon_bands(layer("square", 2.0, **terms), Q[:1]).energies
    np.testing.assert_allclose(found, np.sqrt(applied * (applied + shape)) / 1.5, rtol=1e-6)


def test_waves_to_the_left_and_to_the_right_cost_what_their_cones_do():
    crystal = dataclasses.replace(
        with_shells("square", [Shell(2.0, dmi=0.1)]), moments=np.array([2.0]),
        field=np.array([0.0, 9.0, 0.0]),
    )  # fmt: skip
    tilt, costs = 1e-3, []
    for q in (0.25, -0.25, None):
        phases = -2 * np.pi * (q or 0) * np.arange(4)  # moments turn to the left around y
        size = tilt if q else 0
        spins = np.transpose(
            [size * np.sin(phases), [np.sqrt(1 - size**2)] * 4, size * np.cos(phases)]
        )
        costs.append(sum_energy(crystal, spins.reshape(1, 4, 1, 1, 1, 3))[0] / 4 / (tilt**2 / 2))
    found = magnon_bands(crystal, np.array([[0.25, 0, 0], [-0.25, 0, 0]])).energies[:, 0]
    np.testing.assert_allclose(found, np.subtract(costs[:2], costs[2]), rtol=1e-6)
    assert abs(found[0] - found[1]) == pytest.approx(0.4)


@pytest.mark.slow
def test_a_magnetic_cell_has_the_energy_and_derivatives_of_all_terms():
    crystal = everything()
    cell = _ground.MagneticCell(crystal, (3, 2, 1))
    spins, step = np.random.default_rng(0).normal(size=(2, 12, 3))
    energy, gradient = cell.energy(spins)
    assert energy == pytest.approx(
        sum_energy(crystal, spins.reshape(1, 3, 2, 1, 2, 3))[0], rel=1e-6
    )
    (up, rising), (down, falling) = (cell.energy(spins + x * step) for x in (1e-5, -1e-5))
    assert (up - down) / 2e-5 == pytest.approx(np.sum(gradient * step), rel=1e-6)
    curved = np.einsum("ijab,jb->ia", cell.hessian(spins, np.zeros(3)), step)
    np.testing.assert_allclose((rising - falling) / 2e-5, curved, rtol=1e-6)


FCC, BCC = 1 - np.eye(3), 1 - 2 * np.eye(3)
HEXAGONAL = np.array([[1, 0, 0], [0.5, 0.75**0.5, 0], [0, 0, 1.7]])


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("cell", "names", "first"),
    [
        (np.eye(3), "ΓXMΓRX", 0.5),
        (FCC / 2, "ΓXWKΓL", 1.0),
        (BCC / 2, "ΓHNΓPH", 1.0),
        (np.diag([2.3, 1, 1]), "ΓXMΓZRAZ", 0.5),
        (BCC / 2 * [1, 1, 2.6], "ΓXPNΓZ", 0.5**0.5),
        (np.diag([1, 1.2, 1.5]), "ΓXSYΓZURTZ", 0.5),
        (HEXAGONAL, "ΓMKΓALHA", 3**-0.5),
        (HEXAGONAL + np.outer([0, 0, 1], [0.5, 12**-0.5, 0]), "ΓMKΓZ", 3**-0.5),
    ],
)
def test_lattices_have_their_usual_path(cell, names, first):
    """However the cell is chosen and turned."""
    cell = cell @ Rotation.from_rotvec([0.3, 0.2, 0.9]).as_matrix()
    cell[2] += cell[0]
    bands = magnon_bands(bravais(cell, {(1, 0, 0): 1.0, (0, 1, 0): 1.0, (0, 0, 1): 1.0}))
    assert "".join(bands.labels.values()) == names
    assert bands.distances[list(bands.labels)[1]] == pytest.approx(2 * np.pi * first)
    np.testing.assert_allclose(
        bands.energies[:, 0], 2 * np.sum(1 - np.cos(2 * np.pi * bands.vectors), 1), **CLOSE
    )


@pytest.mark.slow
def test_other_lattices_have_their_points_named_by_coordinates():
    crystal = bravais([[1, 0, 0], [0.3, 1.2, 0], [0, 0, 5]], {(1, 0, 0): 1.0, (0, 1, 0): 1.0})
    names = ["Γ", "(0.5 0 0)", "(0.5 0.5 0)", "(0 0.5 0)", "Γ"]
    assert list(magnon_bands(crystal).labels.values()) == names


@pytest.mark.slow
def test_a_spiral_of_another_period_is_said():
    chain = bravais(np.eye(3), {(1, 0, 0): 1.0, (2, 0, 0): -0.8})
    with pytest.warns(UserWarning, match="not stable"):
        magnon_bands(chain)


def test_refusals():
    with pytest.raises(ValueError, match="no magnons"):
        magnon_bands(cubic(1.0, ising=True))
    with pytest.raises(ValueError, match="above zero"):
        magnon_bands(cubic(1.0, moments=np.zeros(1)))
    with pytest.raises(ValueError, match="shape"):
        magnon_bands(cubic(1.0), np.zeros(3))


@pytest.mark.parametrize(
    "period",
    [
        pytest.param(n, marks=pytest.mark.slow if n == 5 else pytest.mark.release)
        for n in range(3, 13)
    ],
)
def test_spirals_of_every_period(period):
    def cost(wave):
        """J(pitch) - J(wave)."""
        return 4 * (np.cos(2 * np.pi * wave) - np.cos(2 * np.pi / period)) ** 2

    waves = 0.037 + np.arange(period) / period
    exact = np.sqrt(cost(waves) * (cost(waves + 1 / period) + cost(waves - 1 / period)) / 2)
    found = magnon_bands(spiral(1 / period), [[0.037, 0, 0]]).energies[0]
    np.testing.assert_allclose(found, np.sort(exact), **CLOSE)


@pytest.mark.release
@pytest.mark.parametrize("pitch", [0.02, 1 / 13, 0.202])
def test_an_instability_warns_at_any_wave_vector(pitch):
    with pytest.warns(UserWarning, match="not stable") as caught:
        magnon_bands(spiral(pitch), Q[:1])
    assert caught[0].filename == __file__


@pytest.mark.release
def test_a_strong_axis_locks_a_spiral_into_four_cells():
    chain = spiral(2 / 9, anisotropy=np.diag([0.0, 0.0, 3.0])[None])
    assert magnon_bands(chain, Q).energies.shape == (4, 4)


@pytest.mark.slow
def test_single_ion_anisotropy_is_logged_for_spin_half():
    applicability._log_spin_half_once.cache_clear()
    with logs_nothing():
        magnon_bands(layer("square", 1.0, moments=[1.0]), Q)
    with logs(match="spin 1/2"):
        magnon_bands(layer("square", 1.0, axis=0.1, moments=[1.0]), Q)
