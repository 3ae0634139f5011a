"""Adds the leading axis of learners to arrays, and removes it by averaging.

It needs no engine, so it also serves steps that the user maps with ``jax.shard_map`` or
``jax.pmap``. `annotations.restrict` keeps only the given mesh axes in a partition spec.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer

from ..guards import user_warnings
from ..jax_tools import annotations, global_arrays

AxisName = str | tuple[str, ...]  # Several axes number the learners in row-major order.


def axes_size(mesh: Any, axis_name: AxisName) -> int:
    """Returns the product of the sizes of some mesh axes; 0 if the mesh lacks one of them."""
    return math.prod(mesh.shape.get(axis, 0) for axis in annotations.as_axes(axis_name))


def list_other_axes(mesh: Any, axis_name: AxisName) -> tuple[str, ...]:
    """Lists the mesh axes that are not the learners'."""
    return tuple(axis for axis in mesh.axis_names if axis not in annotations.as_axes(axis_name))


def replicate(
    tree: Any, num_learners: int | jax.sharding.Mesh, *, axis_name: AxisName = "learner"
) -> Any:
    """Copies a pytree to every replica, so that decentralized training starts from equal values.

    Typed PRNG keys are split instead of copied, so each replica draws different dropout masks.
    Sharded arrays stay sharded. If an array's mesh has the axis `axis_name`, each copy is placed on
    the devices of its replica.

    Args:
        tree: a pytree of arrays, such as parameters or an optimizer state.
        num_learners: the number of replicas, or the mesh of a ``jax.shard_map`` step. With a mesh,
            each replica starts on its own devices, so that no device holds all of them, and the
            step compiles only once.
        axis_name: the replica axis of that mesh, or of the mesh of sharded arrays; a tuple names
            several. By default, a mesh without an axis "learner" gets one replica per device.

    Returns:
        The pytree with a leading axis [num_learners, ...] on every leaf.

    Example:
        >>> gossamer.replicate({"bias": jnp.zeros(3)}, 8)["bias"].shape
        (8, 3)
    """
    if isinstance(num_learners, jax.sharding.Mesh):
        return _replicate_on_mesh(tree, num_learners, axis_name)

    def copy(x):
        """Returns one leaf with a leading replica axis; a PRNG key is split instead of copied."""
        if _is_key(x):
            # `x` may be an array of keys; splitting each gives [x.size, num_learners].
            keys = jax.vmap(lambda key: jax.random.split(key, num_learners))(x.reshape(-1))
            return keys.T.reshape(num_learners, *x.shape)
        _check_is_array(x)
        # Only a sharded array whose mesh has the replica axis is copied to the replicas' devices.
        is_sharded = any(spec_of(x))
        mesh = getattr(x.sharding, "mesh", None) if is_sharded else None
        if mesh is None or axes_size(mesh, axis_name) != num_learners:
            return jnp.stack([x] * num_learners)
        return copy_to_learners(x, num_learners, mesh, axis_name, spec_of(x))

    return jax.tree.map(copy, tree)


def _replicate_on_mesh(tree: Any, mesh: jax.sharding.Mesh, axis_name: AxisName) -> Any:
    """Implements `replicate` for a mesh; no device ever holds another replica's weights."""
    if axis_name == "learner" and axis_name not in mesh.axis_names:
        axis_name = tuple(mesh.axis_names)
    num_learners = axes_size(mesh, axis_name)
    if not num_learners:
        raise ValueError(
            f"`axis_name` must name axes of the mesh {dict(mesh.shape)}, got {axis_name!r}. Omit "
            "it for one replica per device."
        )

    def copy(leaf: Any) -> jax.Array:
        """Returns one leaf with a leading replica axis that is sharded over the mesh."""
        _check_is_array(leaf)
        if _is_key(leaf):
            keys = replicate(leaf, num_learners)
            return global_arrays.put(keys, jax.NamedSharding(mesh, jax.P(axis_name)))
        # How the array is sharded within one replica.
        inside = annotations.restrict(spec_of(leaf), list_other_axes(mesh, axis_name))
        on_mesh = global_arrays.put(jnp.asarray(leaf), jax.NamedSharding(mesh, inside))
        return copy_to_learners(on_mesh, num_learners, mesh, axis_name, inside)

    return jax.tree.map(copy, tree)


def _is_key(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _check_is_array(leaf: Any) -> None:
    """Raises if a leaf is a function, as in an unpartitioned Equinox module."""
    if callable(leaf):
        raise TypeError(
            f"`tree` must contain only arrays, got the function {getattr(leaf, '__name__', leaf)}. "
            "For an Equinox module, pass only the arrays from "
            "`eqx.partition(module, eqx.is_array)`."
        )


def average(params: Any) -> Any:
    """Averages parameters over the replicas, producing the model to evaluate.

    Average batch normalization statistics in the same way, just before evaluation. The mean of the
    per-replica variances omits the variance between the per-replica means. If the replicas see
    different data, re-estimate the statistics with a pass over the data using the averaged
    parameters.

    Args:
        params: a pytree of arrays of shape [num_learners, ...]. Counters and PRNG keys cannot be
            averaged, so the first replica's values are returned for them.

    Returns:
        The pytree without the leading axis. Sums are computed in at least float32, and dtypes are
        preserved. In a multi-process run, every process must call this function, and each receives
        the full result.

    Raises:
        ValueError: if the arrays have no leading replica axis. Parameters trained with
            `across_nodes` have no such axis; use `mean_model` for them.

    Example:
        >>> gossamer.average({"bias": jnp.array([[1.0, 2.0], [3.0, 6.0]])})["bias"].tolist()
        [2.0, 4.0]
    """
    _check_has_learners(jax.tree.leaves(params))

    def mean(x):
        if not jnp.issubdtype(x.dtype, jnp.inexact):
            return x[0]
        wide = jnp.promote_types(x.dtype, jnp.float32)
        return jnp.mean(x, axis=0, dtype=wide).astype(x.dtype)

    means = functools.partial(jax.tree.map, mean)
    multi_device = [x for x in jax.tree.leaves(params) if _is_multi_device(x)]
    if not multi_device:
        return means(params)
    if multi_device[0].is_fully_addressable:
        # Via the host: many separate cross-device means can starve the threads of a CPU.
        return means(jax.device_get(params))
    # The arrays span several processes, each of which needs a full copy of the result.
    replicated = jax.sharding.NamedSharding(
        multi_device[0].sharding.mesh, jax.sharding.PartitionSpec()
    )
    return jax.device_get(jax.jit(means, out_shardings=replicated)(params))


def copy_to_learners(
    array: jax.Array, num_learners: int, mesh: jax.sharding.Mesh, axis_name: AxisName, spec: Any
) -> jax.Array:
    """Broadcasts an array to [replicas, ...] on a mesh; no device holds more than its shard.

    Args:
        array: the value that every replica gets.
        num_learners: the number of replicas, a multiple of the size of the replica axis.
        mesh: a mesh that has the replica axis.
        axis_name: the name of the replica axis.
        spec: the partition spec of the array within one replica.
    """
    inside = annotations.restrict(spec, list_other_axes(mesh, axis_name))
    if mesh.explicit_axes and not isinstance(array, Tracer) and not _is_multi_device(array):
        # Outside `jax.set_mesh`, the jitted `_broadcast` runs on its input's devices, so the input
        # must be on the mesh already.
        array = global_arrays.put(array, jax.NamedSharding(mesh, inside))
    return _broadcast(array, num_learners, jax.NamedSharding(mesh, jax.P(axis_name, *inside)))


@functools.partial(jax.jit, static_argnames=("num_learners", "sharding"))
def _broadcast(array: jax.Array, num_learners: int, sharding: jax.NamedSharding) -> jax.Array:
    """Adds a leading replica axis, and shards the result."""
    copies = jnp.broadcast_to(array, (num_learners, *array.shape))
    if sharding.mesh.explicit_axes:
        return jax.reshard(copies, sharding)
    return jax.lax.with_sharding_constraint(copies, sharding)


def _check_has_learners(arrays: list[Any]) -> None:
    """Raises if the arrays lack a common leading replica axis; warns if that is doubtful.

    Averaging the weights of a single model would silently drop their first dimension.
    """
    remedy = (
        "If the parameters were trained with `across_nodes`, call `mean_model(params, opt_state)` "
        "instead. If they come from `jax.shard_map`, return each replica's arrays with a leading "
        "axis of size 1, and name the replicas' mesh axes in `out_specs`"
    )
    leading = {jnp.shape(array)[:1] for array in arrays}
    if len(leading) > 1 or () in leading:
        raise ValueError(
            "`average` needs a leading replica axis of the same size on all arrays in `params`, "
            f"got the first dimensions {sorted(map(list, leading))}. {remedy}."
        )
    # A single model of square matrices passes that check. A first dimension above the number of
    # devices hints at that, but `vmap` may simulate more replicas than devices, so this only warns.
    on_mesh = (array for array in arrays if _is_multi_device(array))
    placed = next((array for array in on_mesh if hasattr(array.sharding, "mesh")), None)
    if placed is None:
        return
    # `parallelize` shards the replica axis over its whole mesh, even with several per device.
    leading_axes = jax.tree.leaves(spec_of(placed)[:1])
    has_replica_axis = set(leading_axes) in ({"learner"}, set(placed.sharding.mesh.axis_names))
    if len(placed) > placed.sharding.mesh.size and not has_replica_axis:
        user_warnings.warn(
            f"`average` treats the first dimension of each array as {len(placed)} learners "
            f"(replicas), but the mesh {dict(placed.sharding.mesh.shape)} has fewer devices, so "
            f"the arrays may have no replica axis. {remedy}."
        )


def spec_of(leaf: Any) -> tuple[Any, ...]:
    """How an array is sharded over the axes of its mesh; empty if it has none."""
    sharding = None if isinstance(leaf, Tracer) else getattr(leaf, "sharding", None)
    return tuple(sharding.spec) if isinstance(sharding, jax.NamedSharding) else ()


def _is_multi_device(leaf: Any) -> bool:
    """Whether an array lies on more than one device."""
    is_array = isinstance(leaf, jax.Array) and not isinstance(leaf, Tracer)
    return is_array and len(leaf.sharding.device_set) > 1
