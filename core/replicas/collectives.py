"""Sums, gathers and permutations over the replicas, in few round trips between CPU processes.

JAX connects CPU processes by gloo, which sends an all-reduce around a ring: 2 (n - 1) round trips,
however small the array. Its all-to-all reaches all replicas in one. So small arrays take

    one round     every replica sends its array to all others, and sums what it receives
    two rounds    replica j receives and sums the j-th n-th of all arrays, and sends that to all

The second sends the bytes of a ring. Large arrays stay on the ring, because gloo uses a connection
in both directions at once only in an all-reduce: elsewhere, the notice that a replica is ready to
receive waits behind what it is sending. For the same reason two peers swap arrays by an all-reduce.

Simulated replicas, devices of one process, GPUs and TPUs get the collectives of JAX. On GPUs,
`keep_received` also stops the compiler from repeating an all-gather.

Simulated replicas are those of ``jax.vmap``. `shared_devices` runs several replicas on each device,
along `local_axes.LOCAL_AXIS`.
"""

import jax
import jax.numpy as jnp

from ..jax_tools import accelerators, annotations
from . import local_axes, surroundings

# About what a link of 100 Mbit/s carries in a round trip of 50 ms. Sending this much more, or
# waiting for as much to arrive, is worth a round trip there, and takes 4 ms at 1 Gbit/s.
ROUND_TRIP_BYTES = 2**19


def use_gloo(axis_name: str) -> bool:
    """Whether the replicas are CPU devices of a multi-process run, which JAX connects by gloo."""
    if not surroundings.have_devices(axis_name) or jax.process_count() == 1:
        return False
    return jax.default_backend() == "cpu"


def psum(x: jax.Array, axis_name: str) -> jax.Array:
    """Like ``jax.lax.psum``, in fewer round trips over gloo; all replicas get identical bits."""
    n = jax.lax.axis_size(axis_name)
    num_bytes = x.size * x.dtype.itemsize
    if not _may_replace_collectives(axis_name) or not num_bytes:
        return jax.lax.psum(x, axis_name)
    # A small array goes to all n - 1 peers in one round. In an all-to-all, two peers may take turns
    # to send, so here and below its bytes count twice.
    if 2 * (n - 1) * num_bytes <= ROUND_TRIP_BYTES:
        return jnp.sum(_send_to_all(x, axis_name), axis=0, dtype=x.dtype)
    # A large array stays on the ring: its bytes would cost more time than two rounds save.
    ring_round_trips = 2 * (n - 1)
    round_trips_saved = ring_round_trips - 2
    if 2 * num_bytes > round_trips_saved * ROUND_TRIP_BYTES:
        return jax.lax.psum(x, axis_name)
    # Otherwise, a reduce-scatter, in which replica j sums chunk j, and then an all-gather.
    padding = -x.size % n  # up to a multiple of n
    chunks = jnp.pad(x.ravel(), (0, padding)).reshape(n, -1)
    received = jax.lax.all_to_all(chunks, axis_name, split_axis=0, concat_axis=0)
    chunk_sum = jnp.sum(received, axis=0, dtype=x.dtype)
    padded_sum = _send_to_all(chunk_sum, axis_name).ravel()
    return padded_sum[: x.size].reshape(x.shape)


def all_gather(x: jax.Array, axis_name: str) -> jax.Array:
    """Gathers the arrays of all replicas, [num_replicas, ...], as ``jax.lax.all_gather`` does."""
    if not use_gloo(axis_name):
        return keep_received(jax.lax.all_gather(x, axis_name))
    if jax.lax.axis_size(axis_name) == 2:  # One swap is enough; then order the arrays by replica.
        other = receive(x, (1, 0), axis_name)
        is_first = jax.lax.axis_index(axis_name) == 0
        return jnp.where(is_first, jnp.stack([x, other]), jnp.stack([other, x]))
    # Only for small arrays do the round trips matter more than the bytes.
    if x.size * x.dtype.itemsize > ROUND_TRIP_BYTES:
        return jax.lax.all_gather(x, axis_name)
    return _send_to_all(x, axis_name)


def receive(x: jax.Array, sources: tuple[int, ...], axis_name: str) -> jax.Array:
    """Returns, on replica i, the `x` of replica ``sources[i]``; `sources` is a permutation."""
    are_pairs = all(sources[source] == i for i, source in enumerate(sources))
    # Over gloo, only an all-reduce sends both ways at once, so pairs swap large arrays by one.
    if (
        are_pairs
        and x.size * x.dtype.itemsize > ROUND_TRIP_BYTES
        and _may_replace_collectives(axis_name)
    ):
        return _swap(x, sources, axis_name)
    return jax.lax.ppermute(x, axis_name, [(source, i) for i, source in enumerate(sources)])


def keep_received(message: jax.Array) -> jax.Array:
    """Returns a collective's result, and keeps a GPU from receiving it twice.

    Short of memory, XLA recomputes an array for its second reader, even if that repeats a
    collective over a slow link. Here the only reader is a barrier, which XLA cannot repeat.
    """
    is_on_gpu = accelerators.find_platform() == "gpu"
    return jax.lax.optimization_barrier(message) if is_on_gpu else message


def _may_replace_collectives(axis_name: str) -> bool:
    """Whether our own gloo exchanges may replace ``psum`` and ``ppermute``.

    They may not if ``jax.shard_map`` checks types: it knows that ``psum`` gives a replicated
    result, but not that ours does. Replicas that share a device send least by ``psum``, which first
    adds up their arrays.
    """
    if not use_gloo(axis_name) or local_axes.are_shared():
        return False
    # The replica's index has a type that varies over the axis exactly if types are checked.
    return axis_name not in jax.typeof(jax.lax.axis_index(axis_name)).manual_axis_type.varying


def _send_to_all(x: jax.Array, axis_name: str) -> jax.Array:
    """All-gathers in a single round trip, as an all-to-all of one copy per replica."""
    copies = jnp.broadcast_to(x, (jax.lax.axis_size(axis_name), *x.shape))
    return jax.lax.all_to_all(copies, axis_name, 0, 0)


def _swap(x: jax.Array, partners: tuple[int, ...], axis_name: str) -> jax.Array:
    """Swaps arrays within pairs of replicas, by an all-reduce, which sends both ways at once.

    Each pair sums its bit patterns as wrapping integers, and each replica subtracts its own.
    """
    groups = [sorted({i, partner}) for i, partner in enumerate(partners) if i <= partner]
    # A sum of floats would round; a sum of integers can be undone exactly.
    bits = jax.lax.bitcast_convert_type(x, jnp.dtype(f"uint{8 * x.dtype.itemsize}"))
    total = jax.lax.psum(bits, axis_name, axis_index_groups=groups)
    index = jax.lax.axis_index(axis_name)
    # A replica that is its own partner has summed only its own bits, and keeps them.
    is_alone = jnp.asarray(partners)[index] == index
    return jax.lax.bitcast_convert_type(jnp.where(is_alone, bits, total - bits), x.dtype)


def share_step(step: jax.Array, axis_name: str) -> jax.Array:
    """Returns the step counter in a form that is unbatched under ``jax.vmap``; sends nothing.

    All replicas have the same step, so their maximum equals it. With a batched step, ``jax.vmap``
    would compute every step-dependent branch for every replica.
    """
    mapped_axes = local_axes.list_local_axes()
    # A ``jax.vmap`` of the user's may bind the axis too.
    mapped_axes += tuple(
        axis
        for axis in annotations.as_axes(axis_name)
        if surroundings.are_simulated(axis) and axis not in mapped_axes
    )
    return jax.lax.pmax(step, mapped_axes) if mapped_axes else step
