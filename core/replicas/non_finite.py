"""Keeps one replica's NaN or infinite gradients from reaching the others."""

from typing import Any

import jax
import jax.numpy as jnp

from . import frozen


def leave_out_bad(updates: Any) -> Any:
    """Updates of one learner, or zeros if any of them is not finite.

    What learners exchange passes through it, so that one learner's bad batch harms nobody: its
    gradient counts as zero in that step, and its weights still take part in the averages.
    """
    # Frozen arrays decide nothing, so that their gradients need not even be computed.
    whole = frozen.where(lambda x: jnp.where(jnp.isfinite(x), x, 0), updates)
    updates = frozen.hide(updates)
    # x - x is zero, or else NaN. A sum needs no array of flags, and compiles to fewer kernels.
    finite = jnp.array([jnp.isfinite(jnp.sum(x - x)) for x in jax.tree.leaves(updates)], bool)

    # On a CPU XLA would fuse anything but a loop with each array's selection, and recompile it. It
    # starts from a value that varies over the learners, as the type checks of `shard_map` ask.
    def in_turn(finite: jax.Array) -> jax.Array:
        first = jnp.all(finite[:1])
        return jax.lax.scan(lambda so_far, leaf: (so_far & leaf, None), first, finite)[0]

    is_good = jax.lax.platform_dependent(finite, cpu=in_turn, default=jnp.all)
    # A zero that XLA does not know: for GPUs it would store a constant one, as large as `updates`.
    updates = jax.tree.map(lambda x: jnp.where(is_good, x, is_good.astype(x.dtype)), updates)
    return frozen.put_back(updates, whole)
