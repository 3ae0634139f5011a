"""Moves arrays between the host and devices that may belong to several processes.

Under ``jax.distributed`` a process can address only its own shards of a global array, so
``jax.device_put`` and ``np.asarray`` do not suffice.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils


def gather(leaf: Any) -> np.ndarray:
    """Gathers an array to the host of every process; all must call it."""
    if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
        return np.asarray(multihost_utils.process_allgather(leaf, tiled=True))
    return np.asarray(leaf)


def gather_missing(tree: Any) -> Any:
    """Gathers each array of which this process lacks a shard; if there is any, all must call it."""
    return jax.tree.map(lambda leaf: gather(leaf) if _lacks_shards(leaf) else leaf, tree)


def _lacks_shards(leaf: Any) -> bool:
    """Whether some shard of an array has no copy on this process's devices."""
    if not isinstance(leaf, jax.Array) or leaf.is_fully_addressable:
        return False
    held = [shard.index for shard in leaf.addressable_shards]
    return any(
        index not in held for index in leaf.sharding.devices_indices_map(leaf.shape).values()
    )


def local(leaf: Any) -> Any:
    """This process's first shard of a multi-process array; anything else unchanged."""
    if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
        return leaf.addressable_shards[0].data
    return leaf


def put(leaf: Any, sharding: jax.sharding.Sharding) -> jax.Array:
    """Puts an array or typed random key on devices, which may belong to several processes.

    All processes pass the same value; an array that is already distributed is returned unchanged.
    """
    if sharding.is_fully_addressable:
        return jax.device_put(leaf, sharding)
    if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
        return leaf
    if jnp.issubdtype(jnp.result_type(leaf), jax.dtypes.prng_key):
        data = put(jax.random.key_data(leaf), sharding)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(leaf))
    values = np.asarray(leaf)
    # Each process transfers only the shards of its own devices.
    return jax.make_array_from_callback(values.shape, sharding, lambda index: values[index])
