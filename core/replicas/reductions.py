"""Means over the replicas, in few messages and with reproducible rounding.

A replica (a "learner" in identifiers) is one data-parallel worker. It may be a node of several
devices, along the mesh axes that `shards.inner_axes` lists, or be simulated by ``jax.vmap``. A
message is one collective; `map_vectors` concatenates all arrays of a dtype into one. gloo is the
library that connects CPU processes.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from . import collectives, shards
from .buckets import map_once, map_vectors
from .surroundings import have_devices


def mean_over_learners(tree: Any, axis_name: str, dtype: Any = None, groups: Any = None) -> Any:
    """Averages a pytree over the replicas, or within each of the `axis_index_groups` `groups`.

    Messages have `dtype`. In float16, values are divided before the sum, which could overflow.
    """

    def mean(x: jax.Array) -> jax.Array:
        """Averages one array, sent in the message dtype, and casts it back."""
        message_dtype = x.dtype if dtype is None else dtype
        num_replicas = len(groups[0]) if groups else jax.lax.axis_size(axis_name)
        if jnp.dtype(message_dtype) == jnp.float16:
            return sum_over_replicas((x / num_replicas).astype(message_dtype)).astype(x.dtype)
        return (sum_over_replicas(x.astype(message_dtype)) / num_replicas).astype(x.dtype)

    def sum_over_replicas(x: jax.Array) -> jax.Array:
        if groups is None:
            return collectives.psum(x, axis_name)
        return jax.lax.psum(x, axis_name, axis_index_groups=groups)

    if collectives.use_gloo(axis_name):  # where each array would wait for round trips of its own
        return map_vectors(mean, tree)
    return jax.tree.map(mean, tree)


def packed_mean(tree: Any, axis_name: str) -> Any:
    """Averages many small arrays in one message, split among the devices of each replica."""
    if shards.inner_axes(axis_name):  # Each replica has several devices.
        mean = functools.partial(mean_over_learners, axis_name=axis_name)
        return map_vectors(lambda x: shards.map_divided(mean, x, axis_name), tree)
    # Simulated replicas send nothing, and over gloo `mean_over_learners` packs the arrays itself.
    if not have_devices(axis_name) or collectives.use_gloo(axis_name):
        return mean_over_learners(tree, axis_name)
    return map_vectors(lambda x: mean_over_learners(x, axis_name), tree)


def divided_mean(tree: Any, axis_name: str, dtype: Any = None) -> Any:
    """Like `mean_over_learners`, but no two devices of a node send the same element."""
    mean = functools.partial(mean_over_learners, axis_name=axis_name, dtype=dtype)
    return map_once(mean, tree, axis_name) if shards.inner_axes(axis_name) else mean(tree)


def rounded(x: jax.Array) -> jax.Array:
    """Returns `x` unchanged, but forces XLA to round it to its dtype at this point.

    XLA may fuse a multiplication and the following addition, with a single rounding. Whether it
    does differs between ``vmap``, ``shard_map`` and ``pmap``. The select keeps the two apart.
    """
    return jnp.where(jnp.isnan(x), jnp.nan, x)
