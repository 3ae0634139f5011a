"""Runs `error_feedback`'s communication on arrays that are sharded over a replica's devices.

A compressor's ``reduce(arrays, rates, memory, step, axis_name)`` compresses arrays at the
compression ratios `rates`, and averages them over the replicas. It returns a `Reduced`: the means,
the unsent `rest` of each array, and the compressor's state, `memory`. `specs` are the arrays'
partition specs within a replica, and `shards.on_shards` is a ``shard_map`` over the mesh axes
within a replica. `packed_mean` averages all arrays in one message; in `divided_mean`, the devices
of a replica send different elements.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp

from ..replicas import reductions, shards, surroundings
from .compressor import Reduced

Reduce = Callable[..., Reduced]  # the signature of `Compressor.reduce`

# Each device of a replica may hold a full copy of an array with fewer elements.
_SMALL_ARRAY_SIZE = 2**16
_LARGEST_CHUNK = 2**31 - 1  # elements; an index into a larger array would overflow int32


def dense_mean(arrays: list[jax.Array], specs: list[jax.P], axis_name: str) -> list[jax.Array]:
    """Averages uncompressed arrays. Small arrays share one message; large arrays stay sharded."""
    mean = functools.partial(reductions.packed_mean, axis_name=axis_name)
    # Without inner axes, no automatic mesh axis shards a replica over several devices.
    if all(x.size < _SMALL_ARRAY_SIZE for x in arrays) or not shards.inner_axes(axis_name):
        return mean(arrays)
    if surroundings.are_nodes():  # `across_nodes` has already sharded the large arrays.
        return reductions.divided_mean(arrays, axis_name)
    return shards.on_shards(mean, (specs,), specs)(arrays)


def shard_by_shard(reduce: Reduce, specs: list[jax.P]) -> Reduce:
    """Wraps a stateless compressor's `reduce`, so that each device compresses only its shards."""
    reduce = _in_chunks(reduce)
    # Nothing is sharded, or there is no mesh.
    if not any(axis for spec in specs for axis in spec) or jax.sharding.get_abstract_mesh().empty:
        return reduce

    def call(arrays, rates, memory, step, axis_name):
        """Runs `reduce` on each device's shards of the arrays."""

        def on_shards(arrays, step):
            # Only the mean and the unsent rest; `memory`, the compressor's state, is empty.
            return reduce(arrays, rates, memory, step, axis_name)[:2]

        mean, rest = shards.on_shards(on_shards, (specs, jax.P()), (specs, specs))(arrays, step)
        return Reduced(mean, rest, memory)

    return call


def _in_chunks(reduce: Reduce) -> Reduce:
    """Wraps a stateless compressor's `reduce`, so that it gets a huge array as several vectors."""

    def split(array: jax.Array) -> list[jax.Array]:
        num_chunks = -(-array.size // _LARGEST_CHUNK)
        return jnp.array_split(array.ravel(), num_chunks) if num_chunks > 1 else [array]

    def call(arrays, rates, memory, step, axis_name):
        """Splits huge arrays into chunks, runs `reduce`, and reassembles its results."""
        groups = list(map(split, arrays))
        chunks, structure = jax.tree.flatten(groups)
        chunk_rates = [rate for rate, group in zip(rates, groups, strict=True) for _ in group]
        reduced = reduce(chunks, chunk_rates, memory, step, axis_name)

        def join(results: list[jax.Array]) -> list[jax.Array]:
            """Reassembles one result per chunk into one result per original array."""
            pairs = zip(structure.unflatten(results), arrays, strict=True)
            return [
                jnp.concatenate(parts).reshape(like.shape) if len(parts) > 1 else parts[0]
                for parts, like in pairs
            ]

        return Reduced(join(reduced.mean), join(reduced.rest), reduced.memory)

    return call
