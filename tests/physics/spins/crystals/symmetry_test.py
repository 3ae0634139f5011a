import dataclasses

import numpy as np
import pytest

from gossamer.physics.spins.crystals import Bond, Crystal, Shell, join_ends, with_shells
from gossamer.physics.spins.crystals._symmetry import free_axes, isolate
from gossamer.physics.spins.crystals.order import reduce_cell

from .magnets import bravais, layer, with_biquadratic


def test_a_layer_oblique_to_its_cell_is_one():
    crystal = bravais(np.eye(3), dict.fromkeys([(1, -1, 0), (0, 1, -1), (-1, 0, 1)], 1.0))
    assert (sum(crystal.dimensions), sum(isolate(crystal).dimensions)) == (3, 2)
    assert isolate(crystal).shells() == crystal.shells()


def test_a_layer_across_the_border_of_its_cell_is_one():
    bonds = [Bond(0, 1, (i, j, -1), np.eye(3)) for i in (0, -1) for j in (0, -1)]
    positions = np.array([[0, 0, 0.02], [0.5, 0.5, 0.98]])
    crystal = Crystal(np.diag([1.0, 1, 5]), positions, join_ends(bonds), np.zeros((2, 3, 3)))
    reduced, _ = reduce_cell(crystal)
    assert reduced.dimensions == (True, True, False)
    assert reduced.shells() == crystal.shells()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("crystal", "number"),
    [
        (with_biquadratic(layer("square", 1.0), 0.3), 3),
        (layer("square", 1.0, axis=1e-4), 1),
        (layer("square", 1.0, moments=np.ones(1), field=np.ones(3)), 1),
        (layer("square", 1.0, axis=0.1, moments=np.ones(1), field=np.ones(3)), 0),
        (layer("square", 1.0, moments=np.ones(1), dipoles=True), 0),
        (layer("square", 1.0, cubic=np.ones(1)), 0),
        (layer("square", 1.0, ising=True), 0),
        (with_shells("square", [Shell(1.0, dmi=0.1)]), 0),
    ],
)
def test_free_rotations(crystal, number):
    assert len(free_axes(crystal)) == number


def test_the_free_axis_is_that_of_the_anisotropy():
    axis = np.array([1, 2, 2]) / 3
    crystal = dataclasses.replace(layer("square", 1.0), anisotropy=-np.outer(axis, axis)[None])
    np.testing.assert_allclose(np.abs(free_axes(crystal)), [axis])
