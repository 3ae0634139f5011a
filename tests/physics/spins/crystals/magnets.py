"""Crystals that several tests share, and their energy by plain sums over pairs."""

import dataclasses
import itertools

import numpy as np
from scipy.spatial.transform import Rotation

from gossamer.physics.spins.crystals import Bond, Crystal, Shell, join_ends, with_shells
from gossamer.physics.units import BOHR_MAGNETON, DIPOLE


def bravais(cell, couplings, **terms):
    """One site, with an isotropic exchange for each step."""
    bonds = [Bond(0, 0, step, exchange * np.eye(3)) for step, exchange in couplings.items()]
    anisotropy = terms.pop("anisotropy", np.zeros((1, 3, 3)))
    return Crystal(np.array(cell, float), np.zeros((1, 3)), join_ends(bonds), anisotropy, **terms)


def cubic(first, second=0.0, **terms):
    """Simple cubic with 1 nm between first neighbors."""
    steps = [x for x in itertools.product((1, 0, -1), repeat=3) if x > (0, 0, 0) and not all(x)]
    couplings = {x: first if np.count_nonzero(x) == 1 else second for x in steps}
    return bravais(np.eye(3), couplings, **terms)


def layer(kind, *exchange, axis=0.0, constant=0.33, **terms):
    crystal = with_shells(kind, [Shell(each) for each in exchange], axis=axis, constant=constant)
    return dataclasses.replace(crystal, **terms)


def nearest_pairs(cell, positions, exchange, **terms):
    """Couples the nearest pairs by a number, or by the diagonal of a matrix."""
    cell, positions = np.array(cell, float), np.array(positions, float)
    sites, steps = range(len(positions)), itertools.product((-1, 0, 1), repeat=3)
    distances = {
        (a, b, step): np.linalg.norm((positions[b] + step - positions[a]) @ cell)
        for a, b, step in itertools.product(sites, sites, steps)
        if a != b or any(step)
    }
    nearest = [pair for pair, r in distances.items() if r < 1.001 * min(distances.values())]
    bonds = [Bond(*pair, np.eye(3) * exchange) for pair in nearest]
    return Crystal(cell, positions, join_ends(bonds), np.zeros((len(positions), 3, 3)), **terms)


def fcc(exchange, **terms):
    return nearest_pairs(0.5 - 0.5 * np.eye(3), np.zeros((1, 3)), exchange, **terms)


def pyrochlore(exchange, **terms):
    return nearest_pairs(0.5 - 0.5 * np.eye(3), [(0, 0, 0), *np.eye(3) / 2], exchange, **terms)


def kagome(exchange, **terms):
    cell = [(1, 0, 0), (0.5, 0.75**0.5, 0), (0, 0, 5)]
    return nearest_pairs(cell, [(0, 0, 0), (0.5, 0, 0), (0, 0.5, 0)], exchange, **terms)


def with_dimers(crystal, exchange):
    """Adds to a crystal of one site a pair of spins that are coupled only to each other."""
    return dataclasses.replace(
        crystal,
        positions=np.array([[0, 0, 0], [0.4, 0.5, 0], [0.6, 0.5, 0]]),
        bonds=join_ends([*crystal.bonds, Bond(1, 2, (0, 0, 0), exchange * np.eye(3))]),
        anisotropy=np.zeros((3, 3, 3)),
    )


def with_biquadratic(crystal, strength):
    pairs = tuple(bond._replace(exchange=np.array(strength)) for bond in crystal.bonds)
    return dataclasses.replace(crystal, biquadratic=pairs)


def everything():
    """An oblique, buckled layer of two sites in which every term is about 1 meV."""
    generator = np.random.default_rng(0)
    steps = [(0, 0, 0), (-1, 0, 0), (0, -1, 0)]
    anisotropy = 0.3 * generator.normal(size=(2, 3, 3))
    return Crystal(
        np.array([[0.3, 0.0, 0.02], [0.1, 0.35, 0.0], [0.0, 0.0, 2.0]]),
        np.array([[0.0, 0.0, 0.0], [0.4, 0.5, 0.05]]),
        join_ends([Bond(0, 1, step, 0.4 * generator.normal(size=(3, 3))) for step in steps]),
        anisotropy + anisotropy.swapaxes(1, 2),
        biquadratic=join_ends([Bond(0, 1, (-1, -1, 0), np.array(0.9))]),
        cubic=np.array([1.2, -0.8]),
        cubic_axes=Rotation.from_rotvec(generator.normal(size=(2, 3))).as_matrix(),
        moments=np.array([5.0, 7.0]),
        field=np.array([1.0, -0.5, 2.0]),
        dipoles=True,
    )


def sum_dipoles(crystal, size, reach=40):
    """Couplings ``[spins, 3, spins, 3]`` of a layer's block with all its images, meV.

    What lies beyond n images is a / n + b / n^3, which three sums take out to 1e-8.
    """
    places = (np.array(list(np.ndindex(*size)))[:, None] + crystal.positions).reshape(-1, 3)
    moments = np.resize(crystal.moments, len(places))
    images = np.array(list(itertools.product(range(-reach, reach + 1), repeat=2)))
    r = (places - places[:, None])[:, :, None] + np.pad(images, ((0, 0), (0, 1))) * size
    r = r @ crystal.cell
    length = np.linalg.norm(r, axis=-1)[..., None, None]
    length = np.where(length > 0, length, np.inf)
    tensors = 3 * r[..., None] * r[..., None, :] / length**5 - np.eye(3) / length**3
    ends = np.array([reach // 2, 3 * reach // 4, reach])
    weights = np.linalg.inv((ends[:, None] + 0.5) ** -np.array([0.0, 1.0, 3.0]))[0]
    weights = weights @ (np.abs(images).max(1) <= ends[:, None])
    return DIPOLE * np.einsum("i,j,n,ijnab->iajb", moments, moments, weights, tensors)


def sum_energy(crystal, spins):
    """Of spins ``[states, cells along three vectors, sites, 3]``, meV."""
    size, total = spins.shape[1:4], 0.0

    def ends(bond):
        there = np.roll(spins[..., bond.target, :], [-step for step in bond.cell], (1, 2, 3))
        return spins[..., bond.source, :], there

    for bond in crystal.bonds:
        here, there = ends(bond)
        total -= np.sum(here @ bond.exchange * there, (1, 2, 3, 4)) / 2
    for bond in crystal.biquadratic:
        total -= bond.exchange * np.sum(np.sum(np.multiply(*ends(bond)), -1) ** 2, (1, 2, 3)) / 2
    if not crystal.ising:
        total -= np.einsum("sijkna,nab,sijknb->s", spins, crystal.anisotropy, spins)
    if crystal.cubic is not None:
        edges = np.einsum("nab,sijknb->sijkna", crystal.cubic_axes, spins)
        total -= np.einsum("n,sijkna->s", crystal.cubic, edges**4)
    if crystal.field is not None:
        total -= BOHR_MAGNETON * np.einsum("n,a,sijkna->s", crystal.moments, crystal.field, spins)
    if crystal.dipoles:
        flat = spins.reshape(len(spins), -1)
        total -= np.sum(flat @ sum_dipoles(crystal, size).reshape(flat.shape[1], -1) * flat, 1) / 2
    return total


def with_bonds(crystal, exchange, *steps, sites=None):
    """Couples each of `sites`, by default all, to its own images some `steps` of cells away."""
    pairs = itertools.product(sites or range(len(crystal.positions)), steps)
    bonds = [Bond(site, site, step, exchange * np.eye(3)) for site, step in pairs]
    return dataclasses.replace(crystal, bonds=join_ends([*crystal.bonds, *bonds]))


def spiral(*pitches, **terms):
    """Couples first and second neighbors along each axis for a pitch, in turns per cell."""
    couplings = {}
    for step, pitch in zip(np.eye(3, dtype=int), pitches, strict=False):
        couplings[tuple(step)] = 4 * np.cos(2 * np.pi * pitch)
        couplings[tuple(2 * step)] = -1.0
    return bravais(np.eye(3), couplings, **terms)
