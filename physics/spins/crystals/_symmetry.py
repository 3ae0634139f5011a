"""What decides whether a crystal can order: its dimension, and the rotations of its spins."""

import dataclasses

import numpy as np

from .crystal import Bond, Crystal

EXACT = 1e-6  # of the largest exchange; smaller anisotropies are the rounding of a file


def change_cell(crystal: Crystal, rows: np.ndarray, cells: np.ndarray) -> Crystal:
    """The same crystal with other lattice vectors.

    Args:
        crystal: the spins and their couplings.
        rows: ``[3, 3]``, whole numbers, the new vectors in terms of the old ones.
        cells: ``[sites, 3]``, the new cells from which sites move into the first one.
    """
    back = np.round(np.linalg.inv(rows)).astype(int)

    def move(bond: Bond) -> Bond:
        i, j, k = (np.array(bond.cell) @ back + cells[bond.target] - cells[bond.source]).tolist()
        return bond._replace(cell=(i, j, k))

    return dataclasses.replace(
        crystal,
        cell=rows @ crystal.cell,
        positions=crystal.positions @ back - cells,
        bonds=tuple(map(move, crystal.bonds)),
        biquadratic=tuple(map(move, crystal.biquadratic)),
    )


def isolate(crystal: Crystal) -> Crystal:
    """The crystal in a cell whose `dimensions` are the true ones.

    A layer may lie across the border of its cell, or oblique to all lattice vectors.
    """
    bonds = (*crystal.bonds, *crystal.biquadratic)
    reached = _follow_bonds(bonds, len(crystal.positions))
    loops = np.array([reached[bond.source] + bond.cell - reached[bond.target] for bond in bonds])
    if np.linalg.matrix_rank(loops) == sum(crystal.dimensions):
        return crystal
    # Euclid's algorithm on columns, until the loops have as few of them as their rank.
    back, unused = np.eye(3, dtype=int), [0, 1, 2]
    for loop in np.unique(loops, axis=0):
        while len(left := [axis for axis in unused if loop @ back[:, axis]]) > 1:
            small, large = sorted(left, key=lambda axis: abs(loop @ back[:, axis]))[:2]
            back[:, large] -= (loop @ back[:, large]) // (loop @ back[:, small]) * back[:, small]
        unused = [axis for axis in unused if axis not in left]
    rows = np.round(np.linalg.inv(back)).astype(int)
    return change_cell(crystal, rows, -(reached @ back) * np.isin(np.arange(3), unused))


def free_axes(crystal: Crystal) -> np.ndarray:
    """Axes ``[0, 1 or 3, 3]`` around which all spins turn together at no cost."""
    if crystal.ising or crystal.dipoles or (crystal.cubic is not None and crystal.cubic.any()):
        return np.zeros((0, 3))
    matrices = np.array([*(bond.exchange for bond in crystal.bonds), *crystal.anisotropy])
    # A rotation keeps the energy if its generator commutes with every coupling matrix, and leaves
    # the field alone.
    generators = np.cross(np.eye(3)[:, None], np.eye(3)[None])
    changes = np.array(
        [(generator @ matrices - matrices @ generator).ravel() for generator in generators]
    )
    changes = changes / np.abs(matrices).max()
    if has_field(crystal):
        assert crystal.field is not None
        changes = np.hstack([changes, generators @ crystal.field / np.linalg.norm(crystal.field)])
    # The free axes are the combinations of the three generators that change nothing.
    axes, costs, _ = np.linalg.svd(changes, full_matrices=False)
    return axes.T[costs < EXACT]


def has_field(crystal: Crystal) -> bool:
    """Whether a field acts on the spins."""
    return crystal.field is not None and bool(crystal.field[2 * crystal.ising :].any())


def _follow_bonds(bonds: tuple[Bond, ...], sites: int) -> np.ndarray:
    """The cell in which each site is met first along bonds, ``[sites, 3]``."""
    reached: dict[int, np.ndarray] = {}
    for first in range(sites):
        waiting = [] if first in reached else [first]
        reached.setdefault(first, np.zeros(3, int))
        for site in waiting:
            for bond in bonds:
                if bond.source == site and bond.target not in reached:
                    reached[bond.target] = reached[site] + bond.cell
                    waiting.append(bond.target)
    return np.array([reached[site] for site in range(sites)])
