"""Means over the replicas, in few messages and with reproducible rounding."""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from . import collectives, shards
from .buckets import map_once, map_vectors
from .surroundings import have_devices


def mean_over_learners(tree: Any, axis_name: str, dtype: Any = None, groups: Any = None) -> Any:
    """The mean over the learners, sent in `dtype`; in float16 a sum would overflow before it."""

    def mean(x: jax.Array) -> jax.Array:
        sent = x.dtype if dtype is None else dtype
        number = len(groups[0]) if groups else jax.lax.axis_size(axis_name)
        if jnp.dtype(sent) == jnp.float16:
            return total((x / number).astype(sent)).astype(x.dtype)
        return (total(x.astype(sent)) / number).astype(x.dtype)

    def total(x: jax.Array) -> jax.Array:
        if groups is None:
            return collectives.psum(x, axis_name)
        return jax.lax.psum(x, axis_name, axis_index_groups=groups)

    if collectives.use_gloo(axis_name):  # where each array would wait for round trips of its own
        return map_vectors(mean, tree)
    return jax.tree.map(mean, tree)


def packed_mean(tree: Any, axis_name: str) -> Any:
    """Averages many small arrays as one message, of which each device of a learner sends a part."""
    if shards.inner_axes(axis_name):
        mean = functools.partial(mean_over_learners, axis_name=axis_name)
        return map_vectors(lambda x: shards.map_divided(mean, x, axis_name), tree)
    if not have_devices(axis_name) or collectives.use_gloo(axis_name):  # which packs any mean
        return mean_over_learners(tree, axis_name)
    return map_vectors(lambda x: mean_over_learners(x, axis_name), tree)


def divided_mean(tree: Any, axis_name: str, dtype: Any = None) -> Any:
    """`mean_over_learners`, of which no two devices of a node send the same element."""
    mean = functools.partial(mean_over_learners, axis_name=axis_name, dtype=dtype)
    return map_once(mean, tree, axis_name) if shards.inner_axes(axis_name) else mean(tree)


def rounded(x: jax.Array) -> jax.Array:
    """The value x, rounded to its dtype.

    XLA may contract a product and a following sum to one operation with a single rounding; whether
    it does depends on its fusions, which differ between engines.  A selection keeps the two apart.
    """
    return jnp.where(jnp.isnan(x), jnp.nan, x)
