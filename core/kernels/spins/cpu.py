"""The call of the native kernel for a sweep over all spins; see cpp/spins.cpp."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..cpp import calls

ABSENT = np.zeros(0, np.float32)  # tells the kernel that the Hamiltonian lacks a term


def supports(*arrays: jax.Array) -> bool:
    """Whether the kernel is available, and takes the dtypes of these arrays."""
    return calls.register() and all(array.dtype == jnp.float32 for array in arrays)


def sweep(
    terms: Sequence[Any],
    spins: jax.Array,
    seed: jax.Array,
    beta: jax.Array,
    outer: jax.Array | None,
    *,
    turns: int,
) -> tuple[jax.Array, jax.Array]:
    """Gives all spins a heat bath, and then `turns` over-relaxations or Metropolis steps.

    Args:
        terms: the tables of the Hamiltonian, in the order of cpp/spins_call.h.
        spins: ``[sites, components, states]``.
        seed: two words of uint32.
        beta: ``[states]``, the inverse temperatures.
        outer: a further field on each spin, if any.
        turns: how many updates of each spin follow the heat bath.

    Returns:
        The spins, and the change of their energy ``[states]`` without the `outer` field.
    """
    field = ABSENT if outer is None else jnp.broadcast_to(outer, spins.shape).astype(jnp.float32)
    results = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in (spins, beta)]
    call = jax.ffi.ffi_call(calls.SWEEP, results, vmap_method="sequential")
    spins, changes = call(spins, *terms, field, beta, seed, turns=np.int32(turns))
    return spins, changes
