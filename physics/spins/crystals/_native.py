"""Arranges a crystal's tables for the native kernel that does a sweep of `_sweeps` on a CPU."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial

from ....core.kernels.spins import cpu
from ....core.kernels.spins.cpu import ABSENT
from ._tables import Tables

# (spins, seed, beta, outer field or None) -> (spins, the change of their energy without it)
Sweep = Callable[[jax.Array, jax.Array, jax.Array, jax.Array | None], tuple[jax.Array, jax.Array]]


def make_sweep(tables: Tables, turns: int, *arrays: jax.Array) -> Sweep | None:
    """Makes the sweep with `turns` after the heat bath; None without kernels, or in float64."""
    if not cpu.supports(tables.exchange, *arrays):
        return None
    colors, bonds, per_color = tables.neighbors.shape

    def by_site(places: jax.Array) -> jax.Array:
        """Rearranges ``[colors, bonds, sites of a color]`` to ``[sites, bonds]``."""
        return places.swapaxes(1, 2).reshape(colors * per_color, places.shape[1]).astype(jnp.int32)

    exchange = tables.exchange
    if tables.crossed is not None:  # full 3 x 3 matrices in place of their diagonals
        exchange = (
            tables.crossed + exchange[..., None] * np.eye(3, dtype="f4")[None, None]
        ).reshape(colors, bonds, 9)
    partners, strengths = tables.biquadratic or (tables.neighbors[:, :0], ABSENT)
    anisotropy = ABSENT if tables.anisotropy is None else tables.anisotropy
    terms = by_site(tables.neighbors), exchange, anisotropy, *(tables.cubic or (ABSENT, ABSENT))
    terms += by_site(partners), strengths

    return Partial(functools.partial(cpu.sweep, turns=turns), terms)
