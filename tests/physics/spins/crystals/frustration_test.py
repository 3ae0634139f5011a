"""Magnets whose lowest modes are degenerate: those that order, and those that do not."""

import dataclasses

import numpy as np
import pytest

from gossamer.physics.spins.crystals import _tables, find_order, scan_transition
from gossamer.physics.spins.crystals._analysis import frustration
from gossamer.physics.spins.crystals._analysis.expectations import explain_disorder
from gossamer.physics.spins.crystals.order import (
    MOST_MODES,
    bound_modes,
    has_flat_band,
    has_flat_plane,
    is_too_degenerate,
    reduce_cell,
)
from gossamer.physics.spins.crystals.transition import choose_size
from gossamer.physics.units import BOLTZMANN

from .magnets import (
    bravais,
    cubic,
    fcc,
    kagome,
    layer,
    pyrochlore,
    with_biquadratic,
    with_bonds,
    with_dimers,
)

SMALL = {"sites": 60, "measurements": 300, "replicas": 2, "num": 5}
UP, AROUND = (0, 0, 1), [(1, 0, 0), (0, 1, 0), (1, -1, 0)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("crystal", "share", "is_flat", "is_liquid"),
    [
        (pyrochlore(-1.0), 1 / 3, True, True),
        (pyrochlore(1.0), 1, False, False),
        (pyrochlore(-1.0, ising=True), 1 / 3, True, False),
        (with_biquadratic(pyrochlore(-1.0), 0.2), 1 / 3, True, False),  # a nematic
        (kagome(-1.0), 1 / 2, True, False),
        (fcc(-1.0), 1 / 3, False, False),
        (cubic(-1.0), 1, False, False),
        (with_dimers(cubic(1.0), -9.0), 1, True, False),
        (with_dimers(fcc(-1.0), -5.0), 5 / 12, True, False),  # orders beside its dimers
        (layer("triangular", -1.0, ising=True), 1 / 2, False, False),
    ],
)
def test_what_the_couplings_tell(crystal, share, is_flat, is_liquid):
    assert frustration.satisfied_share(crystal) == pytest.approx(share)
    assert (frustration.explain_frustration(crystal) is None) == (share == 1)
    assert has_flat_band(crystal) == is_flat
    assert frustration.is_spin_liquid(crystal) == is_liquid


@pytest.mark.slow
def test_an_easy_axis_is_not_promised_to_order_kagome():
    assert "flat" in explain_disorder(kagome(-1.0))
    assert "flat" not in explain_disorder(kagome(1.0))


@pytest.mark.slow
def test_rounding_does_not_shape_the_blocks_of_a_flat_band():
    crystal = pyrochlore(-1.0, moments=np.ones(4))
    for terms in ({}, {"dipoles": True}):
        _, lengths = reduce_cell(dataclasses.replace(crystal, **terms))
        np.testing.assert_allclose(lengths, 0.5**0.5)


@pytest.mark.slow
def test_the_modes_of_a_block_are_bounded():
    assert len(_tables.list_waves(pyrochlore(-1.0), (4, 4, 4), 1e-4)) == MOST_MODES
    # The lines of minima of fcc stay whole, but not the planes of a block of 32,768 spins.
    assert not is_too_degenerate(find_order(fcc(-1.0), (12, 12, 12)), (12, 12, 12))
    chains = bravais(np.eye(3), {(1, 0, 0): 1.0, (0, 1, 0): 1e-6, (0, 0, 1): 1e-6})
    size = (32, 32, 32)
    planes = find_order(chains, size)
    assert len(planes.vectors) == 3 * 32**2
    assert len(bound_modes(planes, size).vectors) == MOST_MODES


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_kagome_ising_spins_freeze_without_a_transition(key):
    """Kano and Naya 1953; each triangle of a ground state has one parallel pair: E = -2/3 J."""
    scan = scan_transition(kagome(-1.0, ising=True), key=key, **SMALL)
    assert scan.kind == "unknown"
    assert "flat" in scan.reason
    assert "Frustration" in scan.reason
    np.testing.assert_allclose(scan.values["energy"][:, 0], -2 / 3, atol=1e-3)
    assert scan.sublattices[1].max() < 2 / 8  # 64 independent spins have a mean of about 1 / 8


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.filterwarnings("ignore:the order remembers")  # as so few measurements may
def test_the_flat_band_of_dimers_does_not_hide_the_order_of_onsager(key):
    scan = scan_transition(with_dimers(layer("square", 1.0, ising=True), -5.0), key=key, **SMALL)
    found, exact = scan.transition, 2.269185 / BOLTZMANN
    assert abs(found.temperature - exact) < 3 * found.error + 0.02 * exact
    assert found.error < 0.03 * exact


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.filterwarnings("ignore:the order remembers")  # as spins of a liquid may
def test_kagome_with_an_easy_axis_orders_in_spite_of_its_flat_band(key):
    """A small net moment appears at 0.078 J for Jz = 2 J (Kuroda and Miyashita; recalled)."""
    found = scan_transition(kagome([-1.0, -1.0, -2.0]), key=key).transition
    assert found.period == (1, 1, 1)
    assert found.temperature * BOLTZMANN == pytest.approx(0.078, abs=3 * found.error * BOLTZMANN)
    assert found.error < 0.05 * found.temperature


@pytest.mark.sampled(0, 2)
@pytest.mark.parametrize(
    ("crystal", "size", "is_flat", "is_doubted"),
    [
        (with_bonds(kagome(-1.0), 0.3, UP), (4, 4, 4), True, True),
        (with_bonds(kagome(-1.0), -0.01, UP), (10, 10, 2), True, True),
        (with_bonds(with_bonds(kagome(-1.0), 0.002, *AROUND), 0.3, UP), (4, 4, 4), False, True),
        (with_bonds(kagome(1.0), 0.3, UP), (4, 4, 4), False, False),
        (fcc(-1.0), (6, 6, 6), False, False),
        # Chains that are hardly coupled need long blocks, and are not frustrated.
        (bravais(np.eye(3), {UP: 1.0, (1, 0, 0): 1e-3, (0, 1, 0): 1e-3}), (2, 2, 64), False, False),
    ],
)
def test_frustrated_layers_get_wide_blocks_and_a_warning(crystal, size, is_flat, is_doubted):
    crystal, lengths = reduce_cell(crystal)
    assert choose_size(crystal, (1, 1, 1), 200, lengths, nearest=True) == size
    assert has_flat_plane(crystal) == is_flat
    assert bool(frustration.doubt_blocks(crystal, size)) == is_doubted


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_stacked_kagome_ising_spins_get_no_temperature(key):
    """They freeze into columns, each layer in one ground state: E = -2/3 J - J'."""
    stack = with_bonds(kagome(-1.0, ising=True), 0.3, UP)
    scan = scan_transition(stack, key=key, **SMALL | {"sites": 200})
    assert scan.kind == "unknown"
    assert "flat in a plane" in scan.reason
    assert "Frustration" in scan.reason
    # A cooling this fast leaves a few broken columns.
    np.testing.assert_allclose(scan.values["energy"][:, 0], -2 / 3 - 0.3, atol=0.05)


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.filterwarnings("ignore:the order remembers")  # as so few measurements may
def test_a_flat_plane_does_not_hide_the_order_of_a_cubic_ising_magnet(key):
    stack = with_bonds(kagome(-3.0, ising=True), 0.9, UP)
    positions = np.vstack([stack.positions, [0.5, 0.5, 0.5]])
    both = dataclasses.replace(stack, positions=positions, anisotropy=np.zeros((4, 3, 3)))
    both = with_bonds(both, 1.0, UP, *AROUND[:2], sites=[3])
    with pytest.warns(UserWarning, match="frustration leaves the lowest band"):
        found = scan_transition(both, key=key, **SMALL | {"sites": 250}).transition
    exact = 4.5115 / BOLTZMANN
    assert abs(found.temperature - exact) < 3 * found.error + 0.02 * exact
    assert found.error < 0.03 * exact
