"""The Fourier transform of all terms that are quadratic in the spins.

    J(q)_ab = sum_R J(a in cell 0, b in cell R) exp(i q R)

Dipoles are summed over the whole crystal after Ewald: 1 / r is split into erfc(eta r) / r, which is
short in space, and a smooth rest, which is short in k.  At the q of a periodic block this is the
interaction with all images of the block.

References:
    P. P. Ewald, "Die Berechnung optischer und elektrostatischer Gitterpotentiale", Annalen der
        Physik 369, 253, 1921.
    D. E. Parry, "The electrostatic potential in the surface region of an ionic crystal", Surface
        Science 49, 433, 1975.
"""

import collections
import itertools

import numpy as np
from scipy.special import erfc, log_ndtr

from ...units import DIPOLE
from .crystal import Crystal

REACH = 4.5  # eta r and k / (2 eta), beyond which terms are below 1e-8
CHAIN = 1000  # cells to each side that are summed along a chain
TOUCHING = 1e-6  # nm


def transform(crystal: Crystal, vectors: np.ndarray, *, on_site: bool = True) -> np.ndarray:
    """The Fourier transform J(q) + 2 A of a crystal's couplings, ``[num, 3 sites, 3 sites]``, meV.

    `vectors` are the q, ``[num, 3]`` in reciprocal lattice vectors. J includes the dipoles; the
    anisotropy A is added only with `on_site`.
    """
    sites = len(crystal.positions)
    total = np.zeros((len(vectors), sites, 3, sites, 3), complex)
    by_pair = collections.defaultdict(list)
    for bond in crystal.bonds:
        by_pair[bond.source, bond.target].append(bond)
    for (source, target), bonds in by_pair.items():
        _, _, cells, exchange = map(np.array, zip(*bonds, strict=True))
        total[:, source, :, target] = np.tensordot(
            np.exp(2j * np.pi * (vectors @ cells.T)), exchange, 1
        )
    if crystal.dipoles:
        total += transform_dipoles(crystal, vectors)
    # Ising spins have only z components, and their anisotropy is a constant.
    if crystal.ising:
        total[:, :, :2] = total[..., :2] = 0
    elif on_site:
        for site in range(sites):
            total[:, site, :, site] += 2 * crystal.anisotropy[site]
    return total.reshape(len(vectors), 3 * sites, 3 * sites)


def transform_dipoles(crystal: Crystal, vectors: np.ndarray) -> np.ndarray:
    """What dipoles add to J(q), ``[num, sites, 3, sites, 3]``, meV, by Ewald's summation.

    1 / r is split into erfc(eta r) / r, summed over near cells, and a smooth rest, summed over wave
    vectors k. `vectors` are the q, ``[num, 3]`` in reciprocal lattice vectors.
    """
    assert crystal.moments is not None
    is_periodic = np.array(crystal.dimensions)
    basis, vectors = crystal.cell[is_periodic], vectors[:, is_periodic]
    vectors = vectors - np.round(vectors)
    places = crystal.positions @ crystal.cell
    across = places[None] - places[:, None]  # [source, target, 3]
    # Along a chain 1 / r^3 falls fast enough to be summed directly: eta = 0.
    if len(basis) < 2:
        total = _sum_near(basis, across, vectors, 0.0, np.full(len(basis), CHAIN))
    else:
        dual = np.linalg.pinv(basis).T
        volume = np.sqrt(np.linalg.det(basis @ basis.T))
        # This split makes both sums about equally long.
        eta = np.sqrt(np.pi) / volume ** (1 / len(basis))
        cells = REACH / eta * np.linalg.norm(dual, axis=1) + np.abs(across @ dual.T).max((0, 1))
        total = _sum_near(basis, across, vectors, eta, cells)
        waves = _list_steps(REACH * eta / np.pi * np.linalg.norm(basis, axis=1) + 0.5)
        for place, vector in enumerate(vectors):
            k = 2 * np.pi * (waves - vector) @ dual
            k = k[np.linalg.norm(k, axis=1) < 2 * REACH * eta]
            far = (
                _sum_bulk(k, across, eta)
                if is_periodic.all()
                else _sum_layer(k, across, eta, basis)
            )
            total[place] += far / volume
        sites = np.arange(len(places))  # a moment does not feel the smooth part of its own field
        total[:, sites, sites] += 4 * eta**3 / (3 * np.sqrt(np.pi)) * np.eye(3)
    strength = DIPOLE * np.outer(crystal.moments, crystal.moments)
    return (strength[:, :, None, None] * total).transpose(0, 1, 3, 2, 4)


def _list_steps(most: np.ndarray) -> np.ndarray:
    return np.array(list(itertools.product(*(range(-n, n + 1) for n in most.astype(int)))))


def _sum_near(
    basis: np.ndarray, across: np.ndarray, vectors: np.ndarray, eta: float, cells: np.ndarray
) -> np.ndarray:
    """The short-range part of Ewald's sum, ``[num, source, target, 3, 3]``, nm^-3.

    It sums the second derivatives of erfc(eta r) / r, with the phases of the wave `vectors`, over
    `cells` to each side along `basis`. `across` holds the vectors between the sites of a cell.
    """
    steps = _list_steps(cells)
    r = across + (steps @ basis)[:, None, None]
    length = np.linalg.norm(r, axis=-1)
    if np.sum(length < TOUCHING) > len(across):
        raise ValueError("`dipoles` need sites at different places; correct their `positions`.")
    # A site does not act on itself: at this distance its term vanishes.
    length = np.where(length < TOUCHING, 1e6, length)[..., None, None]
    x = eta * length
    bell = 2 * x / np.sqrt(np.pi) * np.exp(-(x**2))
    tensors = (3 * erfc(x) + (3 + 2 * x**2) * bell) / length**5 * r[..., None] * r[..., None, :]
    tensors -= (erfc(x) + bell) / length**3 * np.eye(3)
    return np.tensordot(np.exp(2j * np.pi * vectors @ steps.T), tensors, 1)


def _sum_bulk(k: np.ndarray, across: np.ndarray, eta: float) -> np.ndarray:
    """The smooth part times the volume; without k = 0, which is the demagnetizing field."""
    k = k[np.linalg.norm(k, axis=1) > 1e-9]
    square = np.sum(k**2, 1)
    weights = -4 * np.pi * np.exp(-square / (4 * eta**2)) / square
    return np.tensordot(np.exp(1j * across @ k.T) * weights, k[:, :, None] * k[:, None], 1)


def _sum_layer(k: np.ndarray, across: np.ndarray, eta: float, basis: np.ndarray) -> np.ndarray:
    """The long-range part of Ewald's sum in a layer, times its cell's area.

    It sums over the wave vectors `k` ``[waves, 3]`` in the plane of `basis`, for the vectors
    `across` ``[source, target, 3]`` between sites at any height: ``[source, target, 3, 3]``.
    """
    normal = np.cross(*basis) / np.linalg.norm(np.cross(*basis))
    size, z = np.linalg.norm(k, axis=1), (across @ normal)[..., None]
    along = k / np.maximum(size, 1e-12)[:, None]
    # exp(+-k z) erfc(k / (2 eta) +- eta z), whose first factor alone may overflow
    up, down = (
        2 * np.exp(size * height + log_ndtr(-np.sqrt(2) * (size / (2 * eta) + eta * height)))
        for height in (z, -z)
    )
    bell = 4 * eta / np.sqrt(np.pi) * np.exp(-((size / (2 * eta)) ** 2) - (eta * z) ** 2)
    phases = np.pi * np.exp(1j * across @ k.T)
    # The second derivatives: both in the plane, one along the normal, and both along it.
    flat = np.tensordot(-phases * size * (up + down), along[:, :, None] * along[:, None], 1)
    mixed = ((1j * phases * (up - down)) @ k)[..., None] * normal
    upright = np.sum(phases * (size * (up + down) - bell), -1)[..., None, None]
    return flat + mixed + mixed.swapaxes(-1, -2) + upright * np.outer(normal, normal)
