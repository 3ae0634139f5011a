"""What symmetry and the size of the couplings say of a transition, before any simulation."""

from collections.abc import Sequence
from typing import Literal

import numpy as np

from ....units import BOLTZMANN
from .._ground import zeeman
from .._symmetry import free_axes, has_field
from ..crystal import Crystal
from ..order import coarse_mean_field, find_order, has_flat_band
from ..saved_runs import Supercell
from .frustration import FLAT_BAND, is_spin_liquid

Kind = Literal["continuous", "first order", "Kosterlitz-Thouless", "crossover", "none", "unknown"]


def explain_disorder(crystal: Crystal) -> str | None:
    """Says why a crystal orders at no temperature above zero, if that is so."""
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
        ) + f". Even these may not order it, as {FLAT_BAND}" * has_flat_band(crystal)
    if is_spin_liquid(crystal):
        return (
            f"{FLAT_BAND}. Isotropic spins that are so frustrated form a classical spin liquid and "
            "do not order, as in the pyrochlore antiferromagnet (Moessner and Chalker). A real "
            "magnet may order by weaker terms: give further neighbors, an anisotropy or dipoles "
            "(`--dipoles`)"
        )
    return None


def count_directions(crystal: Crystal, size: Sequence[int], within: float) -> int:
    """Counts the directions among which the order of a layer turns at almost no cost.

    It is 1 for an easy axis, 2 for an easy plane and 3 for isotropic spins; 1 also where it is not
    known, as in the bulk or in a field.  Chiral and bond-dependent couplings leave no exact
    symmetry, but may cancel in the order.

    Args:
        crystal: the spins and their couplings.
        size: cells of a block along each lattice vector.
        within: the cost in energy that counts as none, relative to the energy of the order.
    """
    is_cubic = crystal.cubic is not None and crystal.cubic.any()
    is_held = is_cubic or crystal.ising or crystal.dipoles or has_field(crystal)
    if is_held or all(crystal.dimensions):
        return 1
    order = find_order(crystal, size, within=within)
    if len(np.unique(order.vectors, axis=0)) > 1:  # Choosing a q breaks a discrete symmetry.
        return 1
    # A direction in which the order can lie completely is an eigenvector of eigenvalue 1.
    weights = np.einsum("msa,msb->ab", order.shapes, order.shapes.conj())
    return max(1, int(np.sum(np.linalg.eigvalsh(weights) > 0.9)))


def expected_kind(crystal: Crystal, supercell: Supercell) -> Kind:
    """Returns the kind of transition that symmetry suggests; first order takes a simulation."""
    if supercell.is_polarized:
        return "crossover"
    if sum(crystal.dimensions) == 2 and len(axes := free_axes(crystal)):
        modes = np.asarray(supercell.tables.modes)
        # A layer whose order lies mostly across its axis of symmetry turns freely about it.
        if np.sum((modes @ axes[0]) ** 2) < np.sum(modes**2) / 2:
            return "Kosterlitz-Thouless"
    return "continuous"


def upper_bound(crystal: Crystal) -> float:
    """Returns a temperature above any transition, K.

    It is the mean-field temperature of Ising spins, three times that of vectors, plus the energies
    of a spin's biquadratic exchange and of the field.
    """
    biquadratic = sum(abs(float(bond.exchange)) for bond in crystal.biquadratic)
    biquadratic /= len(crystal.positions)  # for each spin
    further = (biquadratic + np.linalg.norm(zeeman(crystal), axis=1).max()) / BOLTZMANN
    return (1 if crystal.ising else 3) * coarse_mean_field(crystal) + float(further)
