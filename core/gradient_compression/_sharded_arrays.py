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
    """Averages uncompressed arrays over the replicas.

    Packing all arrays into one message saves latency. But if a replica spans several devices,
    packing large arrays would undo their sharding, so each device then averages only its own part.
    """
    packed_mean = functools.partial(reductions.packed_mean, axis_name=axis_name)
    are_all_small = all(x.size < _SMALL_ARRAY_SIZE for x in arrays)
    # The inner axes are the automatic mesh axes that shard a replica over several devices.
    if are_all_small or not shards.inner_axes(axis_name):
        return packed_mean(arrays)
    if surroundings.are_nodes():  # The wrapper `across_nodes` has already sharded large arrays.
        return reductions.divided_mean(arrays, axis_name)
    mean_of_shards = shards.on_shards(packed_mean, (specs,), specs)
    return mean_of_shards(arrays)


def shard_by_shard(reduce: Reduce, specs: list[jax.P]) -> Reduce:
    """Wraps a stateless compressor's `reduce`, so that each device compresses only its shards.

    Compressing a sharded array as a whole would first gather it. With a kernel [1024, 64] split by
    rows over two devices, each device instead compresses its [512, 64], at the same ratio.
    """
    reduce = _in_chunks(reduce)  # splits arrays that are too large for int32 indices
    is_any_sharded = any(mesh_axis for spec in specs for mesh_axis in spec)
    if not is_any_sharded or jax.sharding.get_abstract_mesh().empty:
        return reduce

    def call(arrays, rates, memory, step, axis_name):
        """Runs `reduce` on each device's shards of the arrays; the state `memory` is empty."""

        def on_shards(arrays, step):
            mean, rest = reduce(arrays, rates, memory, step, axis_name)[:2]
            return mean, rest

        in_specs = specs, jax.P()  # The step is replicated.
        out_specs = specs, specs  # Both results are sharded like the arrays.
        mean, rest = shards.on_shards(on_shards, in_specs, out_specs)(arrays, step)
        return Reduced(mean, rest, memory)

    return call


def _in_chunks(reduce: Reduce) -> Reduce:
    """Wraps a stateless compressor's `reduce`, so that no array is too large for int32 indices.

    An array of 3e9 elements is passed as two vectors of 1.5e9, each at the array's compression
    ratio, and their results are joined again. Smaller arrays are passed as they are.
    """

    def split(array: jax.Array) -> list[jax.Array]:
        num_chunks = -(-array.size // _LARGEST_CHUNK)  # rounded up
        return jnp.array_split(array.ravel(), num_chunks) if num_chunks > 1 else [array]

    def call(arrays, rates, memory, step, axis_name):
        """Splits huge arrays into chunks, runs `reduce`, and reassembles its results."""
        chunks_by_array = [split(array) for array in arrays]
        chunks, grouping = jax.tree.flatten(chunks_by_array)
        chunk_rates = []
        for rate, array_chunks in zip(rates, chunks_by_array, strict=True):
            chunk_rates += [rate] * len(array_chunks)
        reduced = reduce(chunks, chunk_rates, memory, step, axis_name)

        def join(chunk_results: list[jax.Array]) -> list[jax.Array]:
            """Reassembles one result per chunk into one result per original array."""
            results_by_array = grouping.unflatten(chunk_results)
            return [
                jnp.concatenate(parts).reshape(array.shape) if len(parts) > 1 else parts[0]
                for parts, array in zip(results_by_array, arrays, strict=True)
            ]

        return Reduced(join(reduced.mean), join(reduced.rest), reduced.memory)

    return call
