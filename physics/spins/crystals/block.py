"""Monte Carlo of a block of a crystal's cells with exchange and anisotropy, step by step.

Spins are stored ``[sites, 3, states]``, by colors of sites that are not coupled.  For all terms of
a `Crystal`, and for averages with errors, see `transition.scan_transition`.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from . import _sweeps
from ._sweeps import MIRRORS as MIRRORS
from ._tables import MOST_COLORS as MOST_COLORS
from ._tables import PHASE as PHASE
from ._tables import Tables, list_waves, make_tables, start_in_order
from ._tables import find_colors as find_colors
from .crystal import Crystal
from .order import EQUAL


class Block(NamedTuple):
    """A periodic block of cells as tables by color; sites of one color are not coupled."""

    neighbors: jax.Array  # [colors, bonds, sites of a color], places in storage
    exchange: jax.Array  # [colors, bonds, 3], the diagonals of J, meV
    crossed: jax.Array | None  # [colors, bonds, 3, 3], the rest of J; None where there is none
    anisotropy: jax.Array | None  # [colors, 3, 3], meV; None where there is none
    modes: jax.Array  # [2 modes, sites, 3]: real and imaginary parts of what orders

    @property
    def num_sites(self) -> int:
        """Number of spins."""
        return self.neighbors.shape[0] * self.neighbors.shape[2]


class Series(NamedTuple):
    """What is measured, ``[measurements, states]``."""

    energy: jax.Array  # of a spin, meV
    order: jax.Array  # squared amplitude of what orders, 1 where all spins do


def make_block(crystal: Crystal, size: Sequence[int], *, within: float = EQUAL) -> Block:
    """Builds the tables of a periodic block of `size` cells along the lattice vectors.

    Modes whose energy is relatively `within` the lowest one count toward the order parameter.
    """
    tables = make_tables(crystal, size, list_waves(crystal, size, within))
    further = (tables.biquadratic, tables.cubic, tables.zeeman, tables.dipoles)
    if crystal.ising or any(term is not None for term in further):
        raise ValueError(
            "`crystal` of a `Block` may have only exchange and anisotropy of vector spins; take "
            "`scan_transition` for the other terms."
        )
    return Block(tables.neighbors, tables.exchange, tables.crossed, tables.anisotropy, tables.modes)


def start(block: Block, states: int) -> jax.Array:
    """Spins in order, ``[sites, 3, states]``.

    From there a block is soon in equilibrium, below the transition and above; one that is cooled
    from disorder keeps domains.
    """
    return jnp.repeat(start_in_order(block.modes)[..., None], states, axis=2)


def run(
    block: Block,
    spins: jax.Array,
    key: jax.Array,
    temperatures: jax.Array,
    *,
    measurements: int,
) -> tuple[jax.Array, Series]:
    """Continues spins and measures them.

    Args:
        block: see `make_block`.
        spins: ``[sites, 3, states]``.
        key: random key.
        temperatures: ``[states]``, K.
        measurements: how many, each after a heat bath and over-relaxations of all spins.
    """
    spins, measured = _sweeps.run(
        Tables(*block), spins, key, temperatures, measurements=measurements
    )
    return spins, Series(measured.energy, measured.order)
