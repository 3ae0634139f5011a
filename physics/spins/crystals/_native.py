"""The call of the native kernel that does a sweep of `_sweeps` on a CPU; see spins.cpp."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial

from ....core.kernels.cpp import calls
from ._tables import Tables

# (spins, seed, beta, outer field or None) -> (spins, the change of their energy without it)
Sweep = Callable[[jax.Array, jax.Array, jax.Array, jax.Array | None], tuple[jax.Array, jax.Array]]


def make_sweep(tables: Tables, turns: int, *arrays: jax.Array) -> Sweep | None:
    """Makes the sweep with `turns` after the heat bath; None without kernels, or in float64."""
    if not calls.register() or any(x.dtype != jnp.float32 for x in (tables.exchange, *arrays)):
        return None
    # An empty array tells the kernel that a term is absent.
    absent, (colors, bonds, per_color) = np.zeros(0, np.float32), tables.neighbors.shape

    def by_site(places: jax.Array) -> jax.Array:
        """Rearranges ``[colors, bonds, sites of a color]`` to ``[sites, bonds]``."""
        return places.swapaxes(1, 2).reshape(colors * per_color, places.shape[1]).astype(jnp.int32)

    exchange = tables.exchange
    if tables.crossed is not None:  # full 3 x 3 matrices in place of their diagonals
        exchange = (
            tables.crossed + exchange[..., None] * np.eye(3, dtype="f4")[None, None]
        ).reshape(colors, bonds, 9)
    partners, strengths = tables.biquadratic or (tables.neighbors[:, :0], absent)
    anisotropy = absent if tables.anisotropy is None else tables.anisotropy
    terms = by_site(tables.neighbors), exchange, anisotropy, *(tables.cubic or (absent, absent))
    terms += by_site(partners), strengths

    def sweep(terms, spins: jax.Array, seed: jax.Array, beta: jax.Array, outer: jax.Array | None):
        field = absent if outer is None else jnp.broadcast_to(outer, spins.shape).astype("f4")
        results = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in (spins, beta)]
        call = jax.ffi.ffi_call(calls.SWEEP, results, vmap_method="sequential")
        spins, changes = call(spins, *terms, field, beta, seed, turns=np.int32(turns))
        return spins, changes

    return Partial(sweep, terms)
