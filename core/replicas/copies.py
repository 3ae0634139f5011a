"""Averages the copies of an array that its sharding calls replicated, but that differ.

``jax.shard_map`` with ``check_vma=False`` and ``out_specs=P()`` returns each replica's weights as
if they were equal, and reading them gives the first device's. After gossip, that is a worse model
than the replicas' mean.
"""

import collections
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

# Devices that compute the same float32 update can differ by rounding errors, far below this.
_ROUNDING_ERROR = 1e-5


def average_copies(tree: Any) -> Any:
    """Replaces each array whose copies differ by their mean; other leaves are returned as they are.

    It does not communicate, so it sees only the copies on this process's devices.

    Raises:
        ValueError: if copies differ, and other processes have more of them.
    """
    with jax.ensure_compile_time_eval():  # A jitted function may close over the weights.
        return jax.tree.map(_average_leaf, tree)


def _average_leaf(leaf: Any) -> Any:
    """Averages each shard's copies across this process's devices, if any of them differ."""
    is_array = isinstance(leaf, jax.Array) and not isinstance(leaf, Tracer)
    if not is_array or not jnp.issubdtype(leaf.dtype, jnp.floating) or not leaf.size:
        return leaf
    if len(leaf.sharding.addressable_devices) < 2:
        return leaf
    copies = collections.defaultdict(list)  # of each shard, by its position
    for shard in leaf.addressable_shards:
        copies[_shard_offsets(shard.index)].append(shard.data)
    if not any(map(_copies_differ, copies.values())):
        return leaf
    # Other processes hold further copies, which cannot be averaged without communication.
    if not leaf.is_fully_addressable:
        raise ValueError(
            "the weights are marked as replicated, but differ between the replicas. Inside "
            "`jax.shard_map`, average them with `jax.lax.pmean` before you return them."
        )
    means = {index: _compute_mean(arrays) for index, arrays in copies.items()}
    return jax.make_array_from_callback(
        leaf.shape, leaf.sharding, lambda index: means[_shard_offsets(index)]
    )


def _shard_offsets(index: Any) -> tuple[int, ...]:
    """Returns a shard's start along each axis, as a key that all its copies share."""
    return tuple(part.start or 0 for part in index)


def _copies_differ(copies: list[jax.Array]) -> bool:
    """Whether any copy differs from the first beyond rounding error; NaN counts as equal."""
    if len(copies) < 2:
        return False
    first = _fetch(copies[0])
    tolerance = _ROUNDING_ERROR * np.abs(first).max()
    with np.errstate(invalid="ignore"):  # infinity minus infinity
        return any((np.abs(_fetch(copy) - first) > tolerance).any() for copy in copies[1:])


def _compute_mean(copies: list[jax.Array]) -> np.ndarray:
    total = sum(_fetch(copy).astype(np.float64) for copy in copies)
    return np.asarray(total / len(copies)).astype(copies[0].dtype)


def _fetch(copy: jax.Array) -> np.ndarray:
    """Copies a shard to the host through a duplicate, so that JAX caches no host copy of it."""
    duplicate = jax.device_put(copy, copy.sharding, may_alias=False)
    return np.asarray(duplicate, jnp.promote_types(copy.dtype, np.float32))
