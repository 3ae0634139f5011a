import numpy as np
import pytest

from gossamer.physics.spins.crystals import (
    Bond,
    Crystal,
    Shell,
    find_order,
    join_ends,
    mean_field,
    with_shells,
)
from gossamer.physics.spins.crystals.order import find_period, reduce_cell
from gossamer.physics.units import BOLTZMANN

from .magnets import spiral


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "exchange", "period"),
    [
        ("triangular", [1.0], (1, 1, 1)),
        ("triangular", [-1.0], (3, 3, 1)),  # spins at 120 degrees
        ("square", [-1.0], (2, 2, 1)),
        ("honeycomb", [-1.0], (1, 1, 1)),  # both sublattices are in a cell
        ("square", [-1.0, -1.0], (1, 2, 1)),  # stripes
    ],
)
def test_known_orders(kind, exchange, period):
    crystal = with_shells(kind, [Shell(each) for each in exchange])
    assert sorted(find_period(crystal)) == sorted(period)


def test_energies_and_the_mean_field():
    """Of a ferromagnet all neighbors add up; an axis leaves one direction of three."""
    free = with_shells("triangular", [Shell(2.0)])
    assert find_order(free, (6, 6, 1)).eigenvalue == pytest.approx(12.0)
    assert mean_field(free) == pytest.approx(12.0 / 3 / BOLTZMANN)
    assert len(find_order(free, (6, 6, 1)).vectors) == 3
    easy = find_order(with_shells("triangular", [Shell(2.0)], axis=0.5), (6, 6, 1))
    assert easy.eigenvalue == pytest.approx(13.0)
    np.testing.assert_allclose(np.abs(easy.shapes), [[[0, 0, 1]]], atol=1e-12)


def test_weak_bonds_are_long_to_fluctuations():
    strengths = zip(np.eye(3, dtype=int).tolist(), (4.0, 4.0, -1.0), strict=True)
    bonds = [Bond(0, 0, tuple(steps), exchange * np.eye(3)) for steps, exchange in strengths]
    crystal = Crystal(np.eye(3), np.zeros((1, 3)), join_ends(bonds), np.zeros((1, 3, 3)))
    _, lengths = reduce_cell(crystal)
    np.testing.assert_allclose(lengths / lengths[0], [1, 1, 2], rtol=1e-6)


@pytest.mark.slow
def test_layers_are_found_in_a_cell_that_leads_across_them():
    cell = np.array([[2, 0, 6], [-1, 3**0.5, 6], [-1, -(3**0.5), 6]], float)
    bonds = [Bond(0, 0, steps, 10.0 * np.eye(3)) for steps in ((1, -1, 0), (0, 1, -1), (-1, 0, 1))]
    bonds += [Bond(0, 0, tuple(row), -0.1 * np.eye(3)) for row in np.eye(3, dtype=int).tolist()]
    crystal = Crystal(cell, np.full((1, 3), 0.5), join_ends(bonds), np.zeros((1, 3, 3)))
    reduced, _ = reduce_cell(crystal)
    assert find_period(crystal) == (2, 2, 2)
    assert sorted(find_period(reduced)) == [1, 1, 2]
    assert reduced.shells() == crystal.shells()
    assert mean_field(reduced) == pytest.approx(mean_field(crystal))


@pytest.mark.slow
@pytest.mark.parametrize("periods", [*((n, 1, 1) for n in range(2, 13)), (5, 7, 1), (7, 3, 5)])
def test_spirals_of_every_period(periods):
    pitches = np.array([1 / period for period in periods if period > 1])
    assert find_period(spiral(*pitches)) == periods
    largest = np.sum(4 * np.cos(2 * np.pi * pitches) ** 2 + 2)
    assert mean_field(spiral(*pitches)) == pytest.approx(largest / 3 / BOLTZMANN, rel=1e-10)


def test_the_mean_field_warns_of_an_easy_plane():
    with pytest.warns(UserWarning, match="easy plane in two dimensions"):
        mean_field(with_shells("square", [Shell(1.0)], axis=-0.1))
    mean_field(with_shells("square", [Shell(1.0)], axis=0.1))
