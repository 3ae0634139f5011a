import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.physics.spins import Lattice, SpinModel, energy
from gossamer.physics.spins.crystals import Bond, Crystal, Shell, join_ends, with_shells
from gossamer.physics.spins.crystals.crystal import cross_matrix


def energy_of(crystal, size, spiral):
    """Of a block of cells, by a sum over all pairs, for spins that are a function of place."""
    total = 0.0
    for cell in np.ndindex(*size):
        here = [spiral((place + cell) @ crystal.cell) for place in crystal.positions]
        for site, spin in enumerate(here):
            total -= spin @ crystal.anisotropy[site] @ spin
        for source, target, step, exchange in crystal.bonds:
            place = (crystal.positions[target] + cell + step) @ crystal.cell
            total -= here[source] @ exchange @ spiral(place) / 2
    return total


@pytest.mark.release
@pytest.mark.parametrize("kind", ["triangular", "honeycomb", "square"])
def test_energies_are_those_of_the_lattice_model(kind):
    size, constant = (6, 6), 0.4
    lattice = Lattice(kind, size, constant=constant)
    model = SpinModel(lattice, exchange=3.0, anisotropy=0.7, exchange_anisotropy=1.2, dmi=0.5)
    crystal = with_shells(kind, [Shell(3.0, axis=0.6, dmi=0.5)], axis=0.7, constant=constant)
    wave = 2 * np.pi * np.linalg.inv(crystal.cell) @ (1 / 6, 2 / 6, 0)  # fits into the lattice

    def spiral(place):
        phase = place @ wave
        return np.array([0.8 * np.cos(phase), 0.6, 0.8 * np.sin(phase)])

    places = np.moveaxis(lattice.positions, 0, -1)
    spins = jnp.asarray(np.moveaxis(np.apply_along_axis(spiral, -1, places), -1, 0), jnp.float32)
    expected = energy_of(crystal, (*size, 1), spiral)
    np.testing.assert_allclose(energy(model, spins), expected, rtol=2e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "numbers"),
    [("triangular", (3, 3, 3)), ("honeycomb", (3, 6, 3)), ("square", (2, 2, 2))],
)
def test_shells_have_their_neighbors(kind, numbers):
    crystal = with_shells(kind, [Shell(3.0), Shell(2.0), Shell(1.0)])
    assert [shell[1] for shell in crystal.shells()] == list(numbers)
    assert [shell[2] for shell in crystal.shells()] == [3.0, 2.0, 1.0]


def test_an_interaction_of_a_vector():
    a, b, d = np.random.default_rng(0).normal(size=(3, 3))
    assert a @ cross_matrix(d) @ b == pytest.approx(d @ np.cross(a, b))


def test_pairs_may_come_from_one_end_or_both():
    exchange = np.arange(9.0).reshape(3, 3)
    once = join_ends([Bond(0, 1, (1, 0, 0), exchange)])
    both = join_ends([Bond(0, 1, (1, 0, 0), exchange), Bond(1, 0, (-1, 0, 0), exchange.T)])
    for bonds in (once, both):
        assert {bond[:3] for bond in bonds} == {(0, 1, (1, 0, 0)), (1, 0, (-1, 0, 0))}
        for bond in bonds:
            np.testing.assert_array_equal(
                bond.exchange, exchange if bond.source == 0 else exchange.T
            )
    with pytest.raises(ValueError, match="way back"):
        join_ends([Bond(0, 1, (1, 0, 0), exchange), Bond(1, 0, (-1, 0, 0), exchange)])
    with pytest.raises(ValueError, match="coupled to itself"):
        join_ends([Bond(0, 0, (0, 0, 0), exchange)])


def test_refusals():
    bonds = join_ends([Bond(0, 0, (1, 0, 0), np.eye(3))])
    good = np.zeros((1, 3, 3))
    with pytest.raises(ValueError, match="at least one pair"):
        Crystal(np.eye(3), np.zeros((1, 3)), (), good)
    with pytest.raises(ValueError, match="no volume"):
        Crystal(np.ones((3, 3)), np.zeros((1, 3)), bonds, good)
    with pytest.raises(ValueError, match="finite numbers of the shape"):
        Crystal(np.eye(3), np.zeros((1, 3)), bonds, np.zeros(3))
    with pytest.raises(ValueError, match="from site 0 to 3 of 1"):
        Crystal(np.eye(3), np.zeros((1, 3)), (Bond(0, 3, (1, 0, 0), np.eye(3)),), good)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("terms", "message"),
    [
        ({"cubic": np.ones(2)}, "`cubic` must be finite numbers of the shape"),
        ({"field": np.full(3, np.nan)}, "`field` must be finite"),
        ({"cubic_axes": np.ones((1, 3, 3))}, "orthonormal"),
        ({"moments": -np.ones(1)}, "not be negative"),
        ({"field": np.ones(3)}, "need `moments`"),
        ({"dipoles": True}, "need `moments`"),
        ({"biquadratic": (Bond(0, 0, (1, 0, 0), np.eye(3)),)}, "one number"),
        ({"ising": True}, "z components"),
    ],
)
def test_further_terms_are_checked(terms, message):
    bonds = join_ends([Bond(0, 0, (1, 0, 0), np.diag([1.0, 1.0, 0.0]))])
    with pytest.raises(ValueError, match=message):
        Crystal(np.eye(3), np.zeros((1, 3)), bonds, np.zeros((1, 3, 3)), **terms)
