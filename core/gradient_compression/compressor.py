"""The interface between `error_feedback` and a compression method; see docs/extending.md."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax


class Reduced(NamedTuple):
    """The result of `Compressor.reduce` on one replica. Each list has one entry per input array.

    Example:
        >>> from gossamer.core.gradient_compression import Reduced
        >>> def reduce(arrays, rates, memory, step, axis_name):  # sends everything
        ...     means = jax.lax.pmean(arrays, axis_name)
        ...     return Reduced(means, [jnp.zeros_like(x) for x in arrays], memory)
    """

    mean: list[jax.Array]
    """The mean over all replicas of what each has sent. It must be identical on all replicas, and
    have the shapes and dtypes of the input arrays."""
    rest: list[jax.Array]
    """The input arrays minus what this replica has sent. Error feedback sends it later."""
    memory: optax.OptState
    """The compressor's new state, with the structure, shapes and dtypes of the old state."""


class Compressor(NamedTuple):
    """A method that compresses arrays and averages them over the replicas, as three pure functions.

    `error_feedback`, `sparse_adamw` and `sparse_sgd` accept one. They call it with a flat list of
    one replica's arrays, and with a list of their compression ratios, which are Python floats above
    1. Arrays that are sent uncompressed are not in these lists.

    Example:
        >>> from gossamer.core.gradient_compression import Compressor, Reduced
        >>> def reduce(arrays, rates, memory, step, axis_name):
        ...     sent = [x.astype(jnp.bfloat16) for x in arrays]
        ...     means = [jax.lax.pmean(x, axis_name).astype(jnp.float32) for x in sent]
        ...     return Reduced(means, optax.tree.sub(arrays, sent), memory)
        >>> def traffic(arrays, rates, n):
        ...     return 2 * (n - 1) / n * sum(2 * x.size for x in arrays)
        >>> half = Compressor(lambda arrays, rates: (), reduce, traffic)
        >>> optimizer = gossamer.sparse_adamw(1e-3, rate=2, compressor=half)
    """

    init: Callable[[list[jax.Array], list[float]], Any]
    """``init(arrays, rates)`` returns the initial state: ``()`` if the compressor is stateless, or
    a **list** with one pytree per array. The entries of frozen arrays are left out when `reduce` is
    called. Any other pytree is passed on whole, so it must not depend on the arrays. Use only the
    shapes and dtypes of `arrays`, which may be empty. Store seeds instead of typed random keys,
    which `replicate` would split into a different key for each replica."""
    reduce: Callable[[list[jax.Array], list[float], optax.OptState, jax.Array, str], Reduced]
    """``reduce(arrays, rates, memory, step, axis_name)`` compresses and averages `arrays`, which
    are gradients plus residuals, in float32 or wider. It communicates with ``jax.lax`` collectives
    over `axis_name`. The scalar `step` is equal on all replicas. If a replica has several devices,
    a stateless compressor gets each device's shard separately; a stateful one gets whole arrays."""
    traffic: Callable[[list[jax.Array], list[float], int], float]
    """``traffic(arrays, rates, num_replicas)`` returns the bytes that one replica sends in a step,
    from the arrays' shapes. An all-reduce of b bytes sends 2 b (n - 1) / n. Warnings rely on
    this figure; `measure_traffic` counts the bytes of the compiled program."""
