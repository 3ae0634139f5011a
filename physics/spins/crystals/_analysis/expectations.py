"""What symmetry and the size of the couplings say of a transition, before any simulation."""

from collections.abc import Sequence
from typing import Literal

import numpy as np

from ....units import BOLTZMANN
from .._ground import zeeman
from .._symmetry import free_axes, has_field
from ..crystal import Crystal
from ..order import find_order, mean_field
from ..saved_runs import Supercell

Kind = Literal["continuous", "first order", "Kosterlitz-Thouless", "crossover", "none", "unknown"]


def explain_disorder(crystal: Crystal) -> str | None:
    """Why a crystal orders at no temperature above zero, if that is so."""
    if sum(crystal.dimensions) < 2:
        shape = "chains" if any(crystal.dimensions) else "clusters"
        return (
            f"the couplings join the spins only into {shape}, which have no order at any "
            "temperature above zero; add the couplings between them"
        )
    if sum(crystal.dimensions) == 2 and len(free_axes(crystal)) == 3:
        return (
            "isotropic spins of a layer have no magnetic order at any temperature above zero "
            "(Mermin and Wagner); give an easy axis (`--axis`) or dipoles (`--dipoles`)"
        )
    return None


def count_directions(crystal: Crystal, size: Sequence[int], within: float) -> int:
    """In how many directions the order of a layer turns at almost no cost; 1 if not known.

    Chiral and bond-dependent couplings leave no exact symmetry, but may cancel in the order.

    Args:
        crystal: the spins and their couplings.
        size: of a block.
        within: the cost that does not count, relative to the energy of the order.
    """
    is_cubic = crystal.cubic is not None and crystal.cubic.any()
    is_held = is_cubic or crystal.ising or crystal.dipoles or has_field(crystal)
    if is_held or all(crystal.dimensions):
        return 1
    order = find_order(crystal, size, within=within)
    if len(np.unique(order.vectors, axis=0)) > 1:  # The choice of one breaks a discrete symmetry.
        return 1
    weights = np.einsum("msa,msb->ab", order.shapes, order.shapes.conj())
    return max(1, int(np.sum(np.linalg.eigvalsh(weights) > 0.9)))


def expect(crystal: Crystal, supercell: Supercell) -> Kind:
    """The kind of transition as far as symmetry tells it."""
    if supercell.is_polarized:
        return "crossover"
    if sum(crystal.dimensions) == 2 and len(axes := free_axes(crystal)):
        modes = np.asarray(supercell.tables.modes)
        if np.sum((modes @ axes[0]) ** 2) < np.sum(modes**2) / 2:
            return "Kosterlitz-Thouless"
    return "continuous"


def bound(crystal: Crystal) -> float:
    """A temperature above any transition, K: the mean field of spins that have only one axis."""
    pairs = sum(abs(float(bond.exchange)) for bond in crystal.biquadratic) / len(crystal.positions)
    further = (pairs + np.linalg.norm(zeeman(crystal), axis=1).max()) / BOLTZMANN
    return (1 if crystal.ising else 3) * mean_field(crystal) + float(further)
