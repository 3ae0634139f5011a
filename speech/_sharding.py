"""Helpers for array functions whose batch is sharded across devices.

JAX records in an array's type how it is sharded over explicit mesh axes. New arrays are not
sharded, but a loop's carry must keep its type, and `jax.vmap` needs equally sharded arguments. On
one device the casts here do nothing. For the axes of `jax.shard_map`, see `core.jax_tools.varying`.
"""

import functools
from collections.abc import Callable
from typing import Any, cast

import jax
import jax.numpy as jnp


def is_partitioned(x: jax.Array) -> bool:
    """Whether `x` is on a mesh over which the compiler may partition it."""
    mesh = jax.typeof(x).sharding.mesh
    return any(mesh.shape[axis] > 1 for axis in (*mesh.auto_axes, *mesh.explicit_axes))


def shard_like[Tree](tree: Tree, *batches: jax.Array) -> Tree:
    """Shards each leaf's first axis like the first of `batches` that is explicitly sharded."""
    shardings = (jax.typeof(batch).sharding for batch in batches)
    # `spec[0]` names the explicit mesh axes of the first array axis; it is None if there are none.
    sharding = next((sharding for sharding in shardings if sharding.spec[0]), None)
    if sharding is None:
        return tree

    def shard(leaf: jax.Array) -> jax.Array:
        """Reshards a leaf's first axis like the batch; other axes and scalars stay as they are."""
        if not jnp.ndim(leaf):
            return leaf
        _, *other_axes = jax.typeof(leaf).sharding.spec
        spec = jax.P(sharding.spec[0], *other_axes)
        return jax.sharding.reshard(leaf, jax.NamedSharding(sharding.mesh, spec))

    return jax.tree.map(shard, tree)


def on_automatic_axes[Tree, **Arguments](
    function: Callable[Arguments, Tree],
) -> Callable[Arguments, Tree]:
    """Runs `function` with explicit mesh axes made automatic, so that it may index freely.

    The first axis of each result, and of each sharded argument, must be the batch. The function
    must not call a user's networks, since the weights in their closures would stay explicit.
    """

    @functools.wraps(function)
    def wrapper(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Tree:
        """Calls `function`, under `auto_axes` if any argument is explicitly sharded."""
        leaves, structure = jax.tree.flatten((args, kwargs))
        arrays = {index: leaf for index, leaf in enumerate(leaves) if isinstance(leaf, jax.Array)}
        shardings = [jax.typeof(array).sharding for array in arrays.values()]
        explicit = [sharding for sharding in shardings if any(sharding.spec)]
        if not explicit:
            return function(*args, **kwargs)

        # Only the arrays pass through `auto_axes`; other arguments stay plain Python values.
        def call(arrays: dict[int, jax.Array]) -> Tree:
            merged = [arrays.get(index, leaf) for index, leaf in enumerate(leaves)]
            args, kwargs = jax.tree.unflatten(structure, merged)
            return cast(Any, function)(*args, **kwargs)

        mesh = explicit[0].mesh
        # The results are sharded along their first axis, like the first sharded argument.
        by_batch = jax.NamedSharding(mesh, jax.P(explicit[0].spec[0]))
        automatic: Any = jax.sharding.auto_axes(
            call, axes=mesh.explicit_axes, out_sharding=by_batch
        )
        return automatic(arrays)

    return wrapper


def per_example[Tree](function: Callable[..., Tree], *batches: jax.Array) -> Tree:
    """Maps `function` over the first axis of `batches`, which may be sharded or not."""
    return jax.vmap(function)(*shard_like(batches, *batches))


def take(values: jax.Array, *indices: jax.Array) -> jax.Array:
    """Returns ``values[b, indices[0][b], ...]`` for each example b of the batch.

    Indexing with ``arange(batch)`` would make every device gather the values of all examples.
    """
    return per_example(lambda example, *index: example[index], values, *indices)


def look_up(table: jax.Array, indices: jax.Array) -> jax.Array:
    """Returns ``table[indices]`` for ``indices [batch]``, sharded like them."""
    return take(jnp.broadcast_to(table, (len(indices), *table.shape)), indices)


def top_k(values: jax.Array, k: int) -> tuple[jax.Array, jax.Array]:
    """`jax.lax.top_k` of ``values [batch, n]``, without moving examples between devices."""
    if not is_partitioned(values):
        largest, indices = jax.lax.top_k(values, k)
        return largest, indices
    # XLA partitions a sort along the batch, but gathers the whole batch for its top-k operation.
    indices = jnp.argsort(-values, axis=1, stable=True)[:, :k].astype(jnp.int32)
    return take(values, indices), indices


def unshard_last_axis(x: jax.Array) -> jax.Array:
    """Gathers an explicitly sharded last axis, such as a tensor-parallel layer's vocabulary."""
    sharding = jax.typeof(x).sharding
    *other_axes, last_axis = sharding.spec
    if not last_axis:
        return x
    return jax.sharding.reshard(x, jax.NamedSharding(sharding.mesh, jax.P(*other_axes)))


def repeat_rows(x: jax.Array, times: int) -> jax.Array:
    """``jnp.repeat(x, times, axis=0)``, which itself does not accept an explicitly sharded axis."""
    repeated = jax.vmap(lambda row: jnp.broadcast_to(row, (times, *row.shape)))(x)
    return merge_rows(repeated)


def merge_rows(x: jax.Array) -> jax.Array:
    """Reshapes ``[batch, n, ...]`` to ``[batch * n, ...]``, and keeps the batch's sharding."""
    batch_axes, _, *other_axes = jax.typeof(x).sharding.spec
    return _reshape(x, (x.shape[0] * x.shape[1], *x.shape[2:]), jax.P(batch_axes, *other_axes))


def split_rows(x: jax.Array, batch: int) -> jax.Array:
    """Reshapes ``[batch * n, ...]`` to ``[batch, n, ...]``, and keeps the batch's sharding."""
    batch_axes, *other_axes = jax.typeof(x).sharding.spec
    return _reshape(x, (batch, len(x) // batch, *x.shape[1:]), jax.P(batch_axes, None, *other_axes))


def _reshape(x: jax.Array, shape: tuple[int, ...], spec: jax.P) -> jax.Array:
    sharding = jax.NamedSharding(jax.typeof(x).sharding.mesh, spec) if any(spec) else None
    return jnp.reshape(x, shape, out_sharding=sharding)
