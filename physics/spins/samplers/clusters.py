"""Cluster updates (Wolff, Swendsen-Wang) against critical slowing down.

Reflecting a spin at the plane across an axis r, S -> S - 2 (S . r) r, keeps the energy if a whole
cluster is reflected whose bonds were set with probability

    p = 1 - exp(-2 J_r (S_i . r)(S_j . r) / kT)         where the exponent is negative, else 0.

`wolff` reflects a fixed number of clusters, each that of a random spin (growing clusters until
enough spins were reflected would be biased); `swendsen_wang` reflects each cluster with probability
one half.  Clusters are found by handing on the smallest site number along the set bonds, and to the
site that labels a site, which then hands it to all that it labels (hooking and shortcutting, as in
FastSV): near a transition of 48 x 48 sites 8 rounds do, where neighbors alone took 50.

References:
    U. Wolff, "Collective Monte Carlo updating for spin systems", Physical Review Letters 62, 361,
        1989.
    R. H. Swendsen, J.-S. Wang, "Nonuniversal critical dynamics in Monte Carlo simulations",
        Physical Review Letters 58, 86, 1987.
    Y. Zhang, A. Azad, Z. Hu, "FastSV: a distributed-memory connected component algorithm with fast
        convergence", SIAM Conference on Parallel Processing for Scientific Computing, 2020.
"""

import functools
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from ....core.jax_tools import varying
from ..model.halo import exists, look, surround
from ..model.lattice import Bond, Lattice
from ..model.model import SpinModel, is_zero
from ._gradients import forbid_gradient
from .sampler import (
    Info,
    Sampler,
    State,
    check_local,
    inverse_temperature,
    make_init,
    three_uniforms,
    threefry,
    words,
)

Axis = Literal["z", "plane", "any"]


def wolff(model: SpinModel, *, clusters: int = 1, axis: Axis = "z") -> Sampler:
    """The cluster algorithm of Wolff: a step reflects the cluster of a random spin.

    Clusters decorrelate a magnet near its transition much faster than updates of single spins.

    Args:
        model: without field, Dzyaloshinskii-Moriya interaction and dipoles, which a reflection
            would change.
        clusters: number of them in a step.
        axis: "z"; "plane" for a random axis in the plane; "any" for a random one, of isotropic
            exchange without anisotropy.

    Returns:
        A sampler; `info.acceptance` is the part of the spins that was reflected.  Ergodic for Ising
        spins, and for isotropic ones with axis "any"; else `chain` it with a heat bath.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, wolff
        >>> sampler = wolff(SpinModel(Lattice("square", (4, 4)), spin="ising"))
        >>> state = sampler.init(jax.random.key(0), temperature=26.0)
        >>> state, info = jax.jit(sampler.step)(jax.random.key(1), state)
    """
    if clusters < 1:
        raise ValueError(f"`clusters` must be at least 1, got {clusters}.")
    draw_clusters = _reflecting(model, axis, "wolff")

    def step(key: jax.Array, state: State) -> tuple[State, Info]:
        def reflect_one(carry, subkey):
            draw, place = jax.random.split(subkey)
            labels, mirrored = draw_clusters(draw, carry)
            sites = np.flatnonzero(_occupied(model))
            chosen = jnp.asarray(sites)[jax.random.randint(place, (), 0, len(sites))]
            inside = labels == labels.ravel()[chosen]
            return _reflect("wolff", model, carry, mirrored, inside)

        state, infos = varying.scan(reflect_one, state, jax.random.split(key, clusters))
        return state, jax.tree.map(jnp.sum, infos)

    return Sampler(make_init(model), step, model, _ergodic(model, axis))


def swendsen_wang(model: SpinModel, *, axis: Axis = "z") -> Sampler:
    """The cluster algorithm of Swendsen and Wang: each cluster is reflected with probability 1/2.

    Args:
        model: without field, Dzyaloshinskii-Moriya interaction and dipoles, which a reflection
            would change.
        axis: the spin component that is reflected: "z"; "plane" for a random axis in the plane;
            "any" for a random one, of isotropic exchange without anisotropy.

    Returns:
        A sampler.  It is ergodic for Ising spins, and for isotropic ones with axis "any"; else
        `chain` it with a heat bath.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, swendsen_wang
        >>> sampler = swendsen_wang(SpinModel(Lattice("square", (4, 4)), spin="ising"))
        >>> state = sampler.init(jax.random.key(0), temperature=26.0)
        >>> state, info = jax.jit(sampler.step)(jax.random.key(1), state)
    """
    draw_clusters = _reflecting(model, axis, "swendsen_wang")

    def step(key: jax.Array, state: State) -> tuple[State, Info]:
        draw, flips = jax.random.split(key)
        labels, mirrored = draw_clusters(draw, state)
        seed = words(flips)
        bits, _ = threefry(seed, labels.astype(jnp.uint32), jnp.zeros_like(labels, jnp.uint32))
        return _reflect("swendsen_wang", model, state, mirrored, (bits >> np.uint32(31)) == 1)

    return Sampler(make_init(model), step, model, _ergodic(model, axis))


def _reflecting(model: SpinModel, axis: Axis, name: str):
    """Checks a model, and makes ``(key, state) -> (cluster labels, all spins reflected)``."""
    _check(model, axis, name)
    neighbor_ids = _neighbor_ids(model.lattice)

    def draw(key: jax.Array, state: State) -> tuple[jax.Array, jax.Array]:
        turn, bonds = jax.random.split(key)
        direction = _direction(turn, model, axis)
        along = jnp.tensordot(direction, state.spins, 1, precision="highest")  # S . r
        mirrored = state.spins - 2 * direction[:, None, None, None, None] * along[None]
        set_bonds = _set_bonds(model, axis, words(bonds), along, state, neighbor_ids)
        return label_clusters(model.lattice, set_bonds), mirrored

    return draw


def _set_bonds(model, axis, seed, along, state, neighbor_ids) -> list[list[jax.Array]]:
    """For each color and bond, whether it is set; the same from both of its ends."""
    lattice = model.lattice
    around = surround(along, lattice)
    ids = _ids(lattice)
    ends, pulls = [], []
    for color, bonds in enumerate(lattice.bonds):
        for bond, there in zip(bonds, neighbor_ids[color], strict=True):
            ends.append((np.minimum(ids[color], there), np.maximum(ids[color], there)))
            pull = _coupling(model, axis, color, bond) * along[color] * look(around, bond, lattice)
            kept = exists(color, bond, lattice, None, lattice.size[1])
            pulls.append(pull if kept is None else jnp.where(kept, pull, 0.0))
    # All bonds in one array: one kernel to compile instead of one for each.
    low, high = np.stack(ends, 1)
    uniform = three_uniforms(*threefry(seed, jnp.asarray(low), jnp.asarray(high)))[0]
    pull = 2 * inverse_temperature(state) * jnp.stack(pulls)
    are_set = iter(jax.lax.optimization_barrier(uniform < -jnp.expm1(-jnp.maximum(pull, 0.0))))
    return [[next(are_set) for _ in bonds] for bonds in lattice.bonds]


def label_clusters(lattice: Lattice, set_bonds: list[list[jax.Array]]) -> jax.Array:
    """The smallest site number in the cluster of each site.

    Args:
        lattice: the lattice.
        set_bonds: for each color and each of `lattice.bonds` of that color, booleans
            ``[depth, rows, cells]`` whether the bond is set, the same from both of its ends.

    Returns:
        Labels ``[colors, depth, rows, cells]`` int32, in the order of storage.
    """
    start = jnp.asarray(_ids(lattice).astype(np.int32))
    last = np.int32(start.size)

    def spread(labels: jax.Array) -> jax.Array:
        around = surround(labels, lattice)
        rows = []
        for color, bonds in enumerate(lattice.bonds):
            best = labels[color]
            for bond, is_set in zip(bonds, set_bonds[color], strict=True):
                best = jnp.minimum(best, jnp.where(is_set, look(around, bond, lattice), last))
            rows.append(best)
        best = jnp.stack(rows).ravel()
        best = best.at[labels.ravel()].min(best)  # The site that labels it learns of it, ...
        return best[best].reshape(labels.shape)  # ... and so do all that this site labels.

    def grow(carry):
        labels, _ = carry
        new = spread(labels)
        return new, jnp.any(new != labels)

    return varying.while_loop(lambda carry: carry[1], grow, (start, jnp.asarray(True)))[0]


def _reflect(name, model, state, mirrored, inside) -> tuple[State, Info]:
    """Takes the `mirrored` spins where `inside`; the acceptance is the share of those sites."""
    spins = jnp.where(inside[None], mirrored, state.spins)
    part = jnp.sum(inside & jnp.asarray(_occupied(model)), dtype=jnp.float32)
    spins, part = forbid_gradient(name, (spins, part), (model, state))
    return state._replace(spins=spins), Info(part / model.lattice.num_sites)


def _direction(key: jax.Array, model: SpinModel, axis: Axis) -> jax.Array:
    """The unit vector along which spins are reflected: z, or random in the plane or in space."""
    if axis == "z":
        return jnp.zeros(model.components).at[-1].set(1.0)
    if axis == "plane":
        angle = 2 * np.pi * jax.random.uniform(key)
        return jnp.stack([jnp.cos(angle), jnp.sin(angle), jnp.zeros(())])
    vector = jax.random.normal(key, (3,))
    return vector / jnp.linalg.norm(vector)


def _coupling(model: SpinModel, axis: Axis, color: int, bond: Bond) -> jax.Array:
    """The exchange of a bond, ``[depth, 1, 1]`` in meV, for spin components along `axis`."""
    if bond.across:
        return model.gap_by_depth(color, bond.direction[2] > 0)
    scale = model.exchange_anisotropy if axis == "z" else 1.0
    return model.by_depth(model.exchange, color) * scale


def _ids(lattice: Lattice) -> np.ndarray:
    """The number of each site in storage."""
    return np.arange(np.prod(lattice.shape), dtype=np.uint32).reshape(lattice.shape)


@functools.lru_cache(16)
def _neighbor_ids(lattice: Lattice) -> list[list[Any]]:
    """For each color and bond, the number of the neighbor of every site, as constants."""
    with jax.ensure_compile_time_eval():
        around = jax.jit(surround, static_argnums=1)(_ids(lattice), lattice)
    around: Any = np.asarray(around)
    return [[look(around, bond, lattice) for bond in bonds] for bonds in lattice.bonds]


def _occupied(model: SpinModel) -> np.ndarray:
    return np.broadcast_to(model.lattice.occupied[:, :, None, None], model.lattice.shape)


def _ergodic(model: SpinModel, axis: Axis) -> bool:
    return model.spin == "ising" or axis == "any"


def _check(model: SpinModel, axis: Axis, name: str) -> None:
    """Refuses models whose energy the sampler `name` cannot keep by reflections along `axis`."""
    check_local(model, name)
    if axis not in ("z", "plane", "any"):
        raise ValueError(f"`axis` must be z, plane or any, got {axis!r}.")
    if model.spin == "ising" and axis != "z":
        raise ValueError(f"`axis` of Ising spins must be z, got {axis!r}.")
    if not (is_zero(model.field) and is_zero(model.dmi)):
        raise ValueError(
            f"`{name}` needs a model without `field` and `dmi`, whose energy a reflection changes; "
            "take `heat_bath`. A traced value counts as nonzero, so keep both out of the arguments "
            "of `jax.jit`."
        )
    isotropic = is_zero(model.anisotropy) and is_zero(model.exchange_anisotropy - 1)
    if axis == "any" and not isotropic:
        raise ValueError(
            f"`{name}` with axis 'any' needs isotropic exchange and no `anisotropy`; take 'z', or "
            "'plane' for an easy plane."
        )
