"""How anisotropy and moment of a magnet depend on the number of its layers."""

import dataclasses

import jax
import numpy as np
import pytest

from gossamer.physics.spins import energy, heat_bath
from gossamer.physics.spins.model.materials import LAWS, find

VANADIUM = find("VSe2")


def test_the_field_at_which_a_single_domain_turns_over():
    assert VANADIUM.switching_field() == pytest.approx(2 * 3.61 / 0.0578838)
    assert VANADIUM.switching_field(2) == pytest.approx(2 * 1.823 / 0.0578838)


def test_laws_of_thickness():
    laws = [[VANADIUM.anisotropy_of(n, law) for n in (1, 2, 1000)] for law in LAWS]
    np.testing.assert_allclose(laws[0], 3.61)
    np.testing.assert_allclose(laws[1], [3.61, 1.823, 0.036], atol=0.005)
    with pytest.raises(ValueError, match="`law` must be one of constant, surface"):
        VANADIUM.anisotropy_of(2, "linear")
    with pytest.raises(ValueError, match="`material` must be one of VSe2"):
        find("VS2")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bulk", "magnetic", "expected"),
    [
        (None, 1, [1, 1, 1, 1]),
        (0.0, 1, [1, 1 / 2, 1 / 3, 1 / 6]),
        (0.0, 2, [1, 1, 2 / 3, 1 / 3]),
        (0.4, 2, [1, 1, 0.8, 0.6]),
        (1.6, 1, [1, 1.3, 1.4, 1.5]),
    ],
)
def test_the_moment_of_a_film_is_the_mean_of_its_layers(bulk, magnetic, expected):
    magnet = dataclasses.replace(VANADIUM, bulk_moment=bulk, magnetic_layers=magnetic)
    np.testing.assert_allclose([magnet.moment_of(n) for n in (1, 2, 3, 6)], expected)


@pytest.mark.release
@pytest.mark.parametrize("law", LAWS)
def test_energies_follow_the_square_of_the_moment(law):
    """Hence Curie temperatures do, and fields that turn a domain over follow the moment."""
    thin = dataclasses.replace(VANADIUM, bulk_moment=0.0)
    films = [magnet.model(3, layers=2, law=law) for magnet in (VANADIUM, thin)]
    spins = heat_bath(films[0]).init(jax.random.key(0), 100.0).spins
    full, half = (float(energy(film, spins)) for film in films)
    assert half == pytest.approx(full / 4, rel=1e-5)
    assert films[1].moment == 0.5
    assert thin.switching_field(2) == pytest.approx(VANADIUM.switching_field(2) / 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "exchange", "out_of_plane_cost"),
    [("VSe2/2H", 78.612, 0.606), ("VSe2/1T", 25.924, 0.044)],
)
def test_published_sets_have_the_energies_of_c2db(name, exchange, out_of_plane_cost):
    """C2DB has spins of length 1/2, and three bonds for each atom."""
    model = find(name).model(3)
    along_x, _, along_z = (
        jax.jit(energy)(model, np.multiply.outer(axis, np.ones(model.lattice.shape))) / 9
        for axis in np.eye(3)
    )
    assert find(name).tag == "published"
    assert along_x == pytest.approx(-3 * exchange * 0.5**2)
    assert along_z - along_x == pytest.approx(out_of_plane_cost, abs=6e-5)  # 1e-6 of each energy
