import dataclasses
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.physics.spins.crystals import (
    Bond,
    Crystal,
    Shell,
    _sweeps,
    _tables,
    join_ends,
    with_shells,
)
from gossamer.physics.spins.crystals import block as blocks
from gossamer.physics.units import BOLTZMANN


def energy(block, spins):
    return _sweeps.energy(_tables.Tables(*block), spins)


def chain(exchange):
    bonds = join_ends([Bond(0, 0, (1, 0, 0), exchange * np.eye(3))])
    return Crystal(np.eye(3), np.zeros((1, 3)), bonds, np.zeros((1, 3, 3)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["triangular", "honeycomb", "square"])
def test_neighbors_have_other_colors(kind):
    crystal = with_shells(kind, [Shell(2.0), Shell(-1.0), Shell(0.5)])
    block = blocks.make_block(crystal, (6, 6, 1))
    each = block.neighbors.shape[2]
    for color, neighbors in enumerate(np.asarray(block.neighbors)):
        bonded = np.asarray(block.exchange)[color].any(1)
        assert color not in neighbors[bonded] // each


@pytest.mark.slow
def test_the_energy_is_the_sum_over_pairs():
    crystal = with_shells("triangular", [Shell(2.0, dmi=0.4), Shell(-1.0)], axis=0.3)
    size = (6, 6, 1)
    block = blocks.make_block(crystal, size)
    spins = jax.random.normal(jax.random.key(0), (36, 3, 2))
    cells = np.array(list(itertools.product(*map(range, size))))
    stored = np.argsort(blocks.find_colors(crystal, size), kind="stable")
    here = np.empty((*size, 3))
    here[tuple(cells[stored].T)] = np.asarray(spins)[:, :, 1]
    total = -0.3 * np.sum(here[..., 2] ** 2)
    for bond in crystal.bonds:
        there = np.roll(here, [-step for step in bond.cell], (0, 1, 2))
        total -= np.einsum("...a,ab,...b", here, bond.exchange, there).sum() / 2
    found = energy(block, spins)
    np.testing.assert_allclose(found[1], total / 36, rtol=1e-4)


@pytest.mark.release
@pytest.mark.parametrize("exchange", [1.0, -1.0])
def test_runs_begin_in_order(exchange):
    """Where it is collinear: neighbors of the square lattice are parallel or opposite."""
    block = blocks.make_block(with_shells("square", [Shell(exchange)], axis=0.1), (4, 4, 1))
    spins = blocks.start(block, 1)
    assert energy(block, spins)[0] == pytest.approx(-2.1)


def test_a_chain_has_its_exact_energy():
    """-J (coth K - 1 / K) for each bond, K = J / kT (Fisher 1964)."""
    couplings = np.array([0.5, 1.0, 2.0])
    block = blocks.make_block(chain(1.0), (60, 1, 1))
    temperatures = jnp.asarray(1 / (BOLTZMANN * couplings), jnp.float32)
    spins = blocks.start(block, 3)
    _, series = blocks.run(block, spins, jax.random.key(1), temperatures, measurements=2000)
    expected = 1 / couplings - 1 / np.tanh(couplings)
    np.testing.assert_allclose(np.mean(series.energy[200:], 0), expected, atol=5e-3)


@pytest.mark.release
def test_an_easy_axis_is_that_of_boltzmann():
    """Without coupling <z^2> is an integral over z."""
    crystal = with_shells("square", [Shell(1e-6)], axis=1.5)
    block = blocks.make_block(crystal, (8, 8, 1))
    temperatures = jnp.full(4, 1 / BOLTZMANN, jnp.float32)
    spins = blocks.start(block, 4)
    _, series = blocks.run(block, spins, jax.random.key(1), temperatures, measurements=400)
    z = np.linspace(0, 1, 2001)
    weight = np.exp(1.5 * z**2)
    expected = -1.5 * np.trapezoid(weight * z**2, z) / np.trapezoid(weight, z)
    np.testing.assert_allclose(np.mean(series.energy[50:]), expected, atol=5e-3)


@pytest.mark.slow
def test_terms_that_a_block_has_not_are_refused():
    crystal = dataclasses.replace(chain(1.0), cubic=np.ones(1))
    with pytest.raises(ValueError, match="scan_transition"):
        blocks.make_block(crystal, (4, 1, 1))


def test_blocks_that_are_too_small_are_refused():
    with pytest.raises(ValueError, match="see their own images"):
        blocks.find_colors(with_shells("square", [Shell(1.0)]), (1, 6, 1))
