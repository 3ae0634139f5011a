"""Monte Carlo of a block of cells, for many temperatures at a time.

A heat bath and over-relaxations are exact in the field that is linear in a spin.  The other terms
(anisotropies, biquadratic exchange) accept or reject what these propose.

Dipoles couple all spins, also those of one color.  As spins have unit length, a shift makes their
couplings a square, D = R R - shift, and

    exp(S R R S / 2 kT) = integral over x of exp((x R S - x x / 2) / kT)

(Hubbard and Stratonovich).  A sweep draws the Gaussian x for its spins, which then feel only the
field R x.  This is exact at any strength, and R is applied by fast Fourier transforms.

On a CPU a native kernel does the same with the same random numbers: XLA takes longer to start the
work on a color than to do it.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ....core.jax_tools import varying
from ....core.jax_tools.accelerators import precise
from ....core.kernels.choice import choose
from ...units import BOLTZMANN
from ..samplers.sampler import direction_in_field, dot, three_uniforms, threefry, words
from . import _native
from ._tables import Dipoles, Tables

MIRRORS = 3  # over-relaxations after each heat bath
FLIPS = 9  # sweeps of Metropolis that Ising spins take instead, in about the same time


class Measured(NamedTuple):
    """What is measured of each spin of a block."""

    energy: jax.Array  # [measurements, states], meV
    order: jax.Array  # [measurements, states], squared amplitude of what orders, 1 at most
    magnetization: jax.Array  # [measurements, states], its length, in the unit of the moments


@functools.partial(jax.jit, static_argnames="measurements")
@precise
def run(
    tables: Tables, spins: jax.Array, key: jax.Array, temperatures: jax.Array, *, measurements: int
) -> tuple[jax.Array, Measured]:
    """Continues spins ``[sites, components, states]`` at temperatures ``[states]`` in K."""
    beta = 1 / (BOLTZMANN * temperatures)
    moments = jnp.ones(len(spins), spins.dtype) if tables.moments is None else tables.moments
    native = _native.make_sweep(tables, FLIPS if spins.shape[1] == 1 else MIRRORS, spins, beta)
    plain = jax.tree_util.Partial(sweep, tables)

    def measure(state, key):
        spins, inner = state
        outer = _outer_field(tables, spins, jax.random.fold_in(key, 1), beta)
        operands = spins, words(key), beta, outer
        spins, change = choose(*operands, xla=plain, cpu=native)
        inner += change  # which spares a pass over all bonds
        energies = (inner + _outer_energy(tables, spins)) / len(spins)
        amplitudes = jnp.einsum("mnc,ncs->ms", tables.modes, spins)  # [modes, states]
        total = jnp.linalg.norm(jnp.einsum("n,ncs->cs", moments, spins), axis=0)
        return (spins, inner), Measured(energies, jnp.sum(amplitudes**2, 0), total / len(spins))

    start = spins, _inner_energy(tables, spins)
    (spins, _), measured = varying.scan(measure, start, jax.random.split(key, measurements))
    return spins, measured


def energy(tables: Tables, spins: jax.Array) -> jax.Array:
    """Returns a spin's mean energy in meV, ``[states]``, of ``[sites, components, states]``."""
    return (_inner_energy(tables, spins) + _outer_energy(tables, spins)) / len(spins)


def _inner_energy(tables: Tables, spins: jax.Array) -> jax.Array:
    """Returns the summed energy of the bonds and the anisotropies."""

    def add(total, color):
        here = _of_color(tables, spins, color)
        field = _field(tables, spins, color)
        # Terms of pairs are halved, since each pair is met from both its ends.
        gain = (here[0] * field[0] if len(here) == 1 else dot(here, field)) / 2
        gain += _on_site(tables, here, color) + _biquadratic(tables, spins, color)(here) / 2
        return total - jnp.sum(gain, 0), None

    colors = jnp.arange(len(tables.neighbors))
    return varying.scan(add, jnp.zeros(spins.shape[-1], spins.dtype), colors)[0]


def _outer_energy(tables: Tables, spins: jax.Array) -> jax.Array:
    """Returns the summed energy in the applied field, and of the dipoles."""
    total = jnp.zeros(spins.shape[-1], spins.dtype)
    if tables.zeeman is not None:
        total -= jnp.einsum("nc,ncs->s", tables.zeeman, spins)
    if tables.dipoles is not None:
        # The dipolar couplings are R R - shift, so S D S = |R S|^2 - shift N for N unit spins.
        square = jnp.sum(_convolve(tables.dipoles, spins) ** 2, (0, 1))
        total -= (square - tables.dipoles.shift * len(spins)) / 2
    return total


def sweep(
    tables: Tables, spins: jax.Array, seed: jax.Array, beta: jax.Array, outer: jax.Array | None
) -> tuple[jax.Array, jax.Array]:
    """Sweeps once over spins ``[sites, components, states]`` at `beta` ``[states]``.

    All sites get a heat bath, then `MIRRORS` over-relaxations, or `FLIPS` Metropolis steps if they
    are Ising spins. Sites of one color are not coupled, and are updated together.

    Returns:
        The spins, and the change of their summed energy ``[states]`` without the `outer` field.
    """
    sites_per_color, (_, components, states) = tables.neighbors.shape[2], spins.shape
    site = jax.lax.broadcasted_iota(jnp.uint32, (sites_per_color, states), 0)
    state = jax.lax.broadcasted_iota(jnp.uint32, (sites_per_color, states), 1)
    is_linear = all(term is None for term in (tables.anisotropy, tables.cubic, tables.biquadratic))

    def draw(color, turn):
        """Draws three uniform numbers for each site of a color and state; each turn has its own."""
        low = site + (color * sites_per_color).astype(jnp.uint32)
        return three_uniforms(*threefry(seed, low, state + turn * np.uint32(states)))

    def update(spins, color, turn, propose):
        old, field = _of_color(tables, spins, color), _field(tables, spins, color)
        if outer is not None:
            field += _of_color(tables, outer, color)
        # Left to itself, XLA would compute the field anew for each of its uses.
        field = jax.lax.optimization_barrier(beta[None, None] * field)
        new = propose(old, field, functools.partial(draw, color, turn))
        # The proposal is exact for the field alone; Metropolis's rule adds the other terms.
        if not is_linear:
            pairs = _biquadratic(tables, spins, color)
            after, before = (_on_site(tables, here, color) + pairs(here) for here in (new, old))
            is_taken = draw(color, turn)[2] < jnp.exp(beta[None] * (after - before))
            new = jnp.where(is_taken[None], new, old)
        return jax.lax.dynamic_update_slice_in_dim(
            spins, jnp.moveaxis(new, 0, 1), color * sites_per_color, 0
        )

    def all_colors(spins, turn, propose):
        def update_color(spins, color):
            return update(spins, color, turn, propose), None

        return varying.scan(update_color, spins, jnp.arange(len(tables.neighbors)))[0]

    heat_bath, follow_up, turns = (
        (_ising_heat_bath, _ising_metropolis, FLIPS)
        if components == 1
        else (_heat_bath, _over_relax, MIRRORS)
    )
    swept = varying.scan(
        lambda spins, turn: (all_colors(spins, turn, follow_up), None),
        all_colors(spins, np.uint32(0), heat_bath),
        jnp.arange(1, 1 + turns, dtype=jnp.uint32),
    )[0]
    return swept, _inner_energy(tables, swept) - _inner_energy(tables, spins)


# The proposals: each makes new spins ``[components, sites, states]`` from the old ones, their field
# over kT, and a function that draws uniform numbers.


def _heat_bath(old: jax.Array, field: jax.Array, uniforms: Callable) -> jax.Array:
    del old
    height, turns, _ = jax.lax.optimization_barrier(uniforms())
    return direction_in_field(height, turns, field)


def _over_relax(old: jax.Array, field: jax.Array, uniforms: Callable) -> jax.Array:
    del uniforms
    # Mirror each spin at its field, which keeps the energy in that field.
    along = 2 * dot(field, old) / jnp.maximum(dot(field, field), 1e-20)
    new = along[None] * field - old
    return new / jnp.sqrt(dot(new, new))[None]  # rounding would add up


def _ising_heat_bath(old: jax.Array, field: jax.Array, uniforms: Callable) -> jax.Array:
    return jnp.where(uniforms()[0][None] < jax.nn.sigmoid(2 * field), 1, -1).astype(old.dtype)


def _ising_metropolis(old: jax.Array, field: jax.Array, uniforms: Callable) -> jax.Array:
    return jnp.where(uniforms()[0][None] < jnp.exp(-2 * field * old), -old, old)


def _of_color(tables: Tables, spins: jax.Array, color: jax.Array) -> jax.Array:
    """Returns the spins of a color, ``[components, sites of the color, states]``."""
    sites_per_color = tables.neighbors.shape[2]
    return jnp.moveaxis(
        jax.lax.dynamic_slice_in_dim(spins, color * sites_per_color, sites_per_color, 0), 1, 0
    )


def _field(tables: Tables, spins: jax.Array, color: jax.Array) -> jax.Array:
    """Returns the exchange field on a color, sum of J S over neighbors, meV.

    Its shape is ``[components, sites of the color, states]``.
    """
    if tables.crossed is not None:
        matrices = tables.crossed[color] + jax.vmap(jnp.diag)(tables.exchange[color])
        return _field_of_matrices(spins, tables.neighbors[color], matrices)
    # With diagonal J, a bond only scales its neighbors' rows of components and states.
    rows = spins.reshape(len(spins), -1)
    diagonal = jnp.repeat(tables.exchange[color], spins.shape[-1], axis=1)

    def add(total, bond):
        neighbors, exchange = bond
        return total + exchange[None] * rows[neighbors], None

    total = jnp.zeros((tables.neighbors.shape[2], rows.shape[1]), spins.dtype)
    total, _ = varying.scan(add, total, (tables.neighbors[color], diagonal))
    return jnp.moveaxis(total.reshape(-1, *spins.shape[1:]), 1, 0)


def _field_of_matrices(spins: jax.Array, neighbors: jax.Array, matrices: jax.Array) -> jax.Array:
    """Sums J S over neighbors for full matrices J, to ``[3, sites of a color, states]``, meV.

    It goes bond by bond, since one product would first copy all neighbors.
    """

    def add(total, bond):
        there, matrix = spins[bond[0]], bond[1]
        return total + sum(matrix[None, :, b, None] * there[:, None, b] for b in range(3)), None

    total = jnp.zeros((neighbors.shape[1], *spins.shape[1:]), spins.dtype)
    return jnp.moveaxis(varying.scan(add, total, (neighbors, matrices))[0], 1, 0)


def _outer_field(
    tables: Tables, spins: jax.Array, key: jax.Array, beta: jax.Array
) -> jax.Array | None:
    """Returns the applied field plus the dipoles' auxiliary one, meV, shaped like the spins."""
    applied = None if tables.zeeman is None else tables.zeeman[..., None]
    if tables.dipoles is None:
        return applied
    # The auxiliary x is Gaussian, with the mean R S and the variance kT. The spins feel R x.
    noise = jax.random.normal(key, spins.shape, spins.dtype) / jnp.sqrt(beta)[None, None]
    field = _convolve(tables.dipoles, _convolve(tables.dipoles, spins) + noise)
    return field if applied is None else field + applied


def _convolve(dipoles: Dipoles, values: jax.Array) -> jax.Array:
    """Applies R, the root of the shifted dipolar couplings, to values shaped like the spins."""
    waves = jnp.fft.rfftn(values[dipoles.places], axes=(0, 1, 2))
    # ijk: wave vector; a, b: sites of the cell; c, d: components; s: state.
    waves = jnp.einsum("ijkacbd,ijkbds->ijkacs", dipoles.root, waves)
    convolved = jnp.fft.irfftn(waves, s=dipoles.places.shape[:3], axes=(0, 1, 2))
    return jnp.zeros_like(values).at[dipoles.places].set(convolved, unique_indices=True)


def _on_site(tables: Tables, here: jax.Array, color: jax.Array) -> jax.Array | float:
    """Returns minus the energy of both anisotropies, ``[sites of the color, states]``, meV."""
    total = 0.0
    if tables.anisotropy is not None:
        total += dot(here, jnp.einsum("ab,bns->ans", tables.anisotropy[color], here))
    if tables.cubic is not None:
        strength, axes = tables.cubic
        total += strength[color] * sum(dot(edge, here) ** 4 for edge in axes[color])
    return total


def _biquadratic(
    tables: Tables, spins: jax.Array, color: jax.Array
) -> Callable[[jax.Array], jax.Array | float]:
    """Returns the sum over neighbors of B (S . S')^2 as a function of the spins S of a color."""
    if tables.biquadratic is None:
        return lambda here: 0.0
    partners, strengths = tables.biquadratic

    def function(here: jax.Array) -> jax.Array:
        def add(total, bond):
            there = jnp.moveaxis(spins[bond[0]], 1, 0)
            return total + bond[1] * dot(here, there) ** 2, None

        return varying.scan(add, jnp.zeros_like(here[0]), (partners[color], strengths[color]))[0]

    return function
