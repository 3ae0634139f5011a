"""Whether the couplings of a crystal compete, and what a flat lowest band of J(q) means.

If all bonds can be satisfied at once, the largest eigenvalue of J(q) is that of the ferromagnet
with the same strengths of bonds.  Competing bonds lower it: to 1/2 of that in the triangular
antiferromagnet, and to 1/3 in those on the fcc and the pyrochlore lattice.

A flat band alone does not rule out order: anisotropy or thermal fluctuations may select among its
states.  But Maxwell's counting tells when there are too many of them.  With f flat bands for s
isotropic spins in a cell, a ground state meets 3 (s - f) constraints with 2 s angles.  For
f > s / 3 a share of all angles stays free, as in the pyrochlore antiferromagnet (f = s / 2), which
is a spin liquid at all temperatures.  Kagome and hyperkagome lattices are marginal (f = s / 3).

References:
    R. Moessner, J. T. Chalker, "Low-temperature properties of classical geometrically frustrated
        antiferromagnets", Physical Review B 58, 12049, 1998.
    G. H. Wannier, "Antiferromagnetism. The triangular Ising net", Physical Review 79, 357, 1950.
"""

import dataclasses
from collections.abc import Sequence

import numpy as np

from .._fourier import transform
from .._stiffness import as_ferromagnet
from .._symmetry import EXACT, free_axes
from ..crystal import Crystal
from ..order import coarse_mean_field, count_frustrated_directions, has_flat_band, has_flat_plane

# The share of the bonds' energy below which frustration is named.  It is chosen by hand, above the
# 1/2 of triangles and the 0.6 of a square lattice with J2 = J1 / 4.
_FRUSTRATED = 0.75
_MARGINAL = 1 / 3 + 1e-3  # a site's weight in the flat bands, up to which no angles stay free
_PROBES = 32  # random wave vectors at which a band must have one energy to be exactly flat
_THIN = 2  # cells of a side, along which a cell has the same neighbor in both directions

FLAT_BAND = (
    "the lowest band of the couplings is flat: modes of all wave vectors are degenerate, and the "
    "couplings select no order among them"
)
FLAT_PLANE = (
    "the lowest band of the couplings is flat in a plane of wave vectors, as that of frustrated "
    "layers is, and the couplings select no order within the layers"
)


def satisfied_share(crystal: Crystal) -> float:
    """Computes the energy of the best mode over that of all bonds satisfied; 1 if none compete."""
    exchange_only = dataclasses.replace(crystal, dipoles=False)
    # Mean-field temperatures stand for the largest eigenvalues of J(q).
    return coarse_mean_field(exchange_only) / coarse_mean_field(as_ferromagnet(crystal))


def is_spin_liquid(crystal: Crystal) -> bool:
    """Tells whether isotropic spins have so many flat bands that they stay disordered."""
    if crystal.biquadratic or len(free_axes(crystal)) < 3:
        return False
    vectors = np.random.default_rng(0).random((_PROBES, 3))
    values, states = np.linalg.eigh(transform(crystal, vectors, on_site=False))
    is_lowest = values > (1 - EXACT) * values.max()  # [q, bands]
    # Each site must be free: the bands may belong to dimers beside a network that orders.
    weights = np.einsum("qib,qb->i", np.abs(states) ** 2, is_lowest) / _PROBES
    is_free = is_lowest.any(1).all() and weights.min() > _MARGINAL
    # Clusters that are hardly coupled have nearly flat bands too, but order in the end.
    return bool(is_free and satisfied_share(crystal) < _FRUSTRATED)


def explain_frustration(crystal: Crystal) -> str | None:
    """Says why a crystal may fail to order; None if its couplings hardly compete."""
    share = satisfied_share(crystal)
    if share >= _FRUSTRATED:
        return None
    if has_flat_band(crystal) or has_flat_plane(crystal):
        example = "as in spin ice and on the kagome lattice"
    elif crystal.ising:
        example = "as in the triangular Ising antiferromagnet (Wannier)"
    else:
        example = "as in spiral spin liquids"
    return (
        f"Frustration is a likely cause: the couplings compete, and the best mode gains only "
        f"{share:.0%} of the energy of all bonds. Such a magnet may order far below its mean-field "
        f"temperature, or at none, {example}"
    )


def doubt_blocks(crystal: Crystal, size: Sequence[int]) -> str | None:
    """Says why frustration may spoil the temperature from a smaller block of `size` cells."""
    num_frustrated = count_frustrated_directions(crystal)
    sides = np.compress(crystal.dimensions, size)
    is_wide_and_stiff = sides.min() > _THIN and len(sides) - num_frustrated > 1
    if not num_frustrated or is_wide_and_stiff:
        return None
    where = "along one direction" if num_frustrated == 1 else "within a plane"
    return (
        f"frustration leaves the lowest band of the couplings flat, or nearly so, {where}. Many "
        "orders then compete, and the temperature may depend on the blocks by far more than its "
        "error. Compare with more `sites`"
    )
