"""How magnon energies change with the couplings, by first-order perturbation theory.

A magnon with the tilts u has the energy u^+ H u, where H is the Hessian of the classical energy on
the unit spheres. To first order u stays fixed, and H changes in two ways: with the couplings, and
with the ground state, which yields to their torque t by the tilts -H(0)^-1 t.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ...units import BOHR_MAGNETON
from ._ground import MagneticCell
from ._spin_waves import ZERO_MODE, SpinWaves
from .crystal import Crystal

_DEGENERATE = 1e-6  # relative difference of energies that the minimizer's error can cause


class _Pairs(NamedTuple):
    """The bonds of a magnetic cell, each from both ends."""

    sources: Any  # [pairs]
    targets: Any  # [pairs]
    phases: Any  # [num, pairs]: exp(i q R) at each wave vector
    exchange: Any  # [pairs, 3, 3], meV
    biquadratic: Any  # [pairs], meV


class _Sites(NamedTuple):
    """The single-site terms of a magnetic cell."""

    anisotropy: Any  # [spins, 3, 3], meV
    cubic: Any  # [spins], meV
    cubic_axes: Any  # [spins, 3, 3]
    moments: Any  # [spins], Bohr magnetons
    field: Any  # [spins, 3], T


def expect_energies(
    waves: SpinWaves, vectors: np.ndarray, energies: np.ndarray, crystal: Crystal
) -> jax.Array:
    """Returns an array ``[num, bands]`` with the first derivatives of the magnon energies.

    Args:
        waves: the expansion around the ground state, in the reduced cell.
        vectors: ``[num, 3]``, q in the reciprocal vectors of the reduced cell.
        energies: ``[num, bands]``, the magnon energies there, meV.
        crystal: the same crystal in the user's cell, with traced couplings.
    """
    cell = waves.cell
    # No torque turns the state along a symmetry, so zero modes are left out of the inverse.
    values, states = np.linalg.eigh(np.real(waves.curvature(np.zeros(3))))
    is_stiff = values > ZERO_MODE * waves.local_fields.max()
    directions = np.einsum("ntk,nta->nak", states.reshape(len(waves.spins), 2, -1), waves.frames)
    compliance = np.inner(directions / np.where(is_stiff, values, np.inf), directions)

    modes = np.array([waves.modes(vector) for vector in vectors])
    pairs, sites = _list_pairs(crystal, cell, vectors), _list_sites(crystal, cell)
    dipoles = _dipole_hessians(waves, [np.zeros(3), *vectors]) if crystal.dipoles else None
    expected = _expect(pairs, sites, dipoles, waves.spins, compliance, modes)

    # The modes of degenerate bands are arbitrary, but their mean derivative is not.
    is_degenerate = np.isclose(energies[:, :, None], energies[:, None], _DEGENERATE, atol=0)
    return jnp.einsum("qab,qb->qa", is_degenerate / is_degenerate.sum(2, keepdims=True), expected)


@jax.jit
def _expect(
    pairs: _Pairs, sites: _Sites, dipoles: Any, spins: Any, compliance: Any, modes: Any
) -> jax.Array:
    """Computes u^+ H u, ``[num, bands]``, around a ground state that follows the couplings.

    Args:
        pairs: the bonds.
        sites: the single-site terms.
        dipoles: the result of `_dipole_hessians` at q = 0 and at all wave vectors, or None.
        spins: ``[spins, 3]``, the ground state.
        compliance: ``[spins, 3, spins, 3]``, H(0)^-1, 1 / meV.
        modes: ``[num, bands, spins, 3]``, the tilts u.
    """
    if dipoles is not None:
        dipoles = dipoles * jnp.outer(sites.moments, sites.moments)[None, :, :, None, None]

    def on_pairs(function: Any, spins: jax.Array) -> Any:
        ends = spins[pairs.sources], spins[pairs.targets]
        return jax.vmap(function)(*ends, pairs.exchange, pairs.biquadratic)

    def energy(spins: jax.Array) -> jax.Array:
        total = jax.vmap(_site_energy)(spins, sites).sum() + on_pairs(_pair_energy, spins).sum() / 2
        if dipoles is not None:
            total += jnp.einsum("ia,ijab,jb", spins, dipoles[0].real, spins) / 2
        return total

    spins = spins - jnp.tensordot(compliance, jax.grad(energy)(spins), 2)
    # The tilts stay perpendicular to the spins, and their square goes as 1 / S.
    along_spins = jnp.sum(spins[None, None] * modes, axis=-1, keepdims=True)
    modes = modes - spins[None, None] * along_spins
    modes *= jnp.sqrt(jax.lax.stop_gradient(sites.moments) / sites.moments)[None, None, :, None]

    local_fields = -jnp.sum(spins * jax.grad(energy)(spins), 1)
    same_end, both_ends = on_pairs(jax.jacfwd(jax.grad(_pair_energy), (0, 1)), spins)
    on_site = jax.vmap(jax.hessian(_site_energy))(spins, sites).at[pairs.sources].add(same_end)
    on_site += local_fields[:, None, None] * jnp.eye(3)[None]
    shape = (len(modes), len(spins), len(spins), 3, 3)
    hessians = jnp.zeros(shape, modes.dtype) if dipoles is None else dipoles[1:]
    hopping = pairs.phases[:, :, None, None] * both_ends[None]
    hessians = hessians.at[:, pairs.sources, pairs.targets].add(hopping)
    diagonal = np.arange(len(spins))
    hessians = hessians.at[:, diagonal, diagonal].add(on_site[None])
    return jnp.einsum("qmia,qijab,qmjb->qm", modes.conj(), hessians, modes).real


def _pair_energy(
    here: jax.Array, there: jax.Array, exchange: jax.Array, biquadratic: jax.Array
) -> jax.Array:
    return -here @ exchange @ there - biquadratic * (here @ there) ** 2


def _site_energy(spin: jax.Array, site: _Sites) -> jax.Array:
    cubic = site.cubic * jnp.sum((site.cubic_axes @ spin) ** 4)
    zeeman = BOHR_MAGNETON * site.moments * site.field @ spin
    return -spin @ site.anisotropy @ spin - cubic - zeeman


def _list_pairs(crystal: Crystal, cell: MagneticCell, vectors: np.ndarray) -> _Pairs:
    """Repeats the bonds of a crystal for a magnetic cell that is built of its reduced cell."""
    reduced, num_sites = cell.crystal, len(crystal.positions)
    bonds = (*crystal.bonds, *crystal.biquadratic)
    sources, targets, steps = map(np.array, zip(*(bond[:3] for bond in bonds), strict=True))
    # The vector between the two ends of a bond is the same in both cells.
    across = (crystal.positions[targets] + steps - crystal.positions[sources]) @ crystal.cell
    within_cell = reduced.positions[targets] - reduced.positions[sources]
    steps = np.round(across @ np.linalg.inv(reduced.cell) - within_cell).astype(int)

    exchange = [bond.exchange for bond in crystal.bonds]
    exchange += [np.zeros((3, 3))] * len(crystal.biquadratic)
    biquadratic = [0.0] * len(crystal.bonds) + [bond.exchange for bond in crystal.biquadratic]
    origins, copies = cell.cells[:, None], len(cell.cells)
    return _Pairs(
        sources=(cell.locate(origins) * num_sites + sources).ravel(),
        targets=(cell.locate(origins + steps) * num_sites + targets).ravel(),
        phases=np.tile(np.exp(2j * np.pi * vectors @ steps.T), copies),
        exchange=jnp.tile(jnp.asarray(exchange), (copies, 1, 1)),
        biquadratic=jnp.tile(jnp.asarray(biquadratic), copies),
    )


def _list_sites(crystal: Crystal, cell: MagneticCell) -> _Sites:
    """Repeats the single-site terms of a crystal for a magnetic cell."""

    def repeat(value: Any, default: Any) -> jax.Array:
        shape = np.shape(default)
        value = default if value is None else value
        copies = jnp.broadcast_to(value, (len(cell.cells), len(crystal.positions), *shape))
        return copies.reshape(-1, *shape)

    return _Sites(
        anisotropy=repeat(crystal.anisotropy, np.zeros((3, 3))),
        cubic=repeat(crystal.cubic, 0.0),
        cubic_axes=repeat(crystal.cubic_axes, np.eye(3)),
        moments=repeat(crystal.moments, 2.0),  # S = 1
        field=repeat(crystal.field, np.zeros(3)),
    )


def _dipole_hessians(waves: SpinWaves, vectors: Sequence[np.ndarray]) -> np.ndarray:
    """Returns what dipoles of unit moments add to the Hessian, ``[num, spins, spins, 3, 3]``."""
    crystal, period = waves.cell.crystal, waves.cell.period.tolist()
    unit_moments = dataclasses.replace(crystal, moments=np.ones(len(crystal.positions)))
    full = MagneticCell(unit_moments, period)
    bare = MagneticCell(dataclasses.replace(crystal, dipoles=False), period)
    return np.array([full.hessian(waves.spins, q) - bare.hessian(waves.spins, q) for q in vectors])
