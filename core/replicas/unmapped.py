"""Raises if a ``pmap`` or ``shard_map`` declares per-replica state as replicated.

With ``out_axes=None`` JAX believes, unchecked, that all devices have the same result. Each device
then keeps a residual or weights of its own, while a checkpoint holds only those of the first.

No type tells a traced function how its arguments are mapped, so that is read from the call stack.
Under a version of JAX whose frames look different, nothing is refused.

An argument is "mapped" if each replica gets its own slice, and "unmapped" if it is declared
replicated. "Own" arrays are those that differ between replicas. The "residual" is the
error-feedback memory of gradient compression. `diagnostics.optional(default)` makes a function
return `default` if such an inspection fails.
"""

import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ..guards import diagnostics, user_warnings
from ..jax_tools import annotations, trees
from . import chain_order, surroundings


class _Call(NamedTuple):
    """The call of a mapped function."""

    arguments: Any
    is_mapped: list[bool]  # for each leaf of the arguments
    maps_all_results: bool


def check(
    axis_name: str,
    state: Any,
    *,
    own_state: Any = None,
    own_weights: Any = None,
    synchronizes: bool = False,
) -> None:
    """Raises a ValueError if per-replica state or weights enter the mapped step as replicated.

    An example is ``jax.pmap(step, in_axes=(None, 0), out_axes=None)``, whose first argument holds
    the residual of a gradient compressor.

    Args:
        axis_name: the name of the replica axis.
        state: the state of the calling transform.
        own_state: the arrays in `state` that differ between replicas.
        own_weights: the weights, if they differ between replicas.
        synchronizes: whether some steps make the weights equal again, as after local steps.
    """
    # The mistake is possible only under a `pmap` or `shard_map` that the user has written.
    if surroundings.are_simulated(axis_name) or surroundings.are_nodes():
        return
    call = _find_call(axis_name)
    if call is None or call.maps_all_results:
        return
    # Find the state among the arguments by its type, since a `scan` or `jit` around the update
    # hides which argument an array was.
    states = trees.find(call.arguments, type(state))
    nnx_states = [] if states else _find_nnx_states(call.arguments)
    states += nnx_states
    if not states:  # the whole training is inside the mapped function
        return

    arguments = zip(jax.tree.leaves(call.arguments), call.is_mapped, strict=False)
    mapped_arrays = [array for array, is_mapped in arguments if is_mapped]
    mapped_ids = {id(array) for array in mapped_arrays}
    is_state_mapped = any(id(array) in mapped_ids for array in jax.tree.leaves(states))
    has_own_state = bool(jax.tree.leaves(own_state))
    state_is_unmapped = has_own_state and not is_state_mapped

    # Weights have no type by which to find them. They must be unmapped if one has a size that
    # occurs among the arguments, but in no mapped one.
    all_sizes = {array.size for array in jax.tree.leaves(call.arguments)}
    unmapped_sizes = all_sizes - {array.size for array in mapped_arrays}
    weights_are_unmapped = any(x.size in unmapped_sizes for x in jax.tree.leaves(own_weights))
    if not state_is_unmapped and not weights_are_unmapped:
        return
    what = "the optimizer's state" if own_weights is None else "the weights and their optimizer"
    message = (
        f"{what} must be mapped over {axis_name!r}, because the values differ between replicas; "
        "otherwise a checkpoint would contain only one replica's values. Add a leading replica "
        "axis with `gossamer.replicate`, then use 0 in `in_axes` and `out_axes`, or "
        f'P("{axis_name}") in the `in_specs` and `out_specs` of `shard_map`.'
    )
    if nnx_states and synchronizes:  # A call may run all local steps, and end with equal weights.
        user_warnings.log(f"{message} Ignore this message if each call ends with an outer step.")
    else:
        raise ValueError(message)


def _find_nnx_states(arguments: Any) -> list[Any]:
    """Finds the variables of an ``nnx.Optimizer``; NNX's maps strip the types of optax's states."""
    nnx = sys.modules.get("flax.nnx")
    return [] if nnx is None else trees.find(arguments, nnx.OptState)


@diagnostics.optional(None)
def _find_call(axis_name: str) -> _Call | None:
    """Reads the innermost ``pmap`` or ``shard_map`` over an axis from JAX's stack frames.

    Returns its arguments as one device sees them, which of their leaves are mapped over the axis,
    and whether all results are; or None if no such call can be read.
    """
    for frame in chain_order.callers():
        module = frame.f_globals.get("__name__")
        if module not in ("jax._src.pmap", "jax._src.shard_map"):
            continue
        # These modules have many frames. The one that knows the call has these local variables.
        frame_locals = frame.f_locals
        if {"args", "kwargs", "in_axes_flat", "out_axes"} <= set(frame_locals):
            return _read_pmap(frame_locals)
        if {"args", "in_specs_flat", "out_specs", "which_dyn", "axis_names"} <= set(frame_locals):
            if axis_name not in frame_locals["axis_names"]:
                continue
            return _read_shard_map(frame_locals, axis_name)
    return None


def _read_pmap(frame_locals: Mapping[str, Any]) -> _Call:
    """Describes a call of ``pmap`` from the local variables of JAX's frame.

    In its `in_axes` and `out_axes`, None stands for an unmapped argument or result.
    """
    is_mapped = [axis is not None for axis in frame_locals["in_axes_flat"]]
    out_axes = jax.tree.leaves(frame_locals["out_axes"], is_leaf=lambda axis: axis is None)
    arguments = frame_locals["args"], frame_locals["kwargs"]
    return _Call(arguments, is_mapped, maps_all_results=None not in out_axes)


def _read_shard_map(frame_locals: Mapping[str, Any], axis_name: str) -> _Call | None:
    """Describes a call of ``shard_map`` from the local variables of JAX's frame.

    The frame holds global arrays, whereas the transform sees one device's shards. So each argument
    is replaced by its shard's shape: [8, 3] under ``P(axis_name)`` on 8 devices becomes [1, 3].
    """

    def spec_has_axis(spec: jax.P | None) -> bool:
        return spec is not None and any(annotations.restrict(spec, (axis_name,)))

    if not all(frame_locals["which_dyn"]):  # Some arguments are static, and have no specs.
        return None
    global_arrays, structure = jax.tree.flatten(frame_locals["args"])
    in_specs = frame_locals["in_specs_flat"]
    shards = []
    for array, spec in zip(global_arrays, in_specs, strict=True):
        shape = jax.NamedSharding(frame_locals["mesh"], spec).shard_shape(jnp.shape(array))
        shards.append(jax.ShapeDtypeStruct(shape, jnp.float32))  # Only sizes are compared.
    is_mapped = [spec_has_axis(spec) for spec in in_specs]
    maps_all_results = all(map(spec_has_axis, jax.tree.leaves(frame_locals["out_specs"])))
    return _Call(structure.unflatten(shards), is_mapped, maps_all_results)


def check_own(params: Any, axis_name: str) -> None:
    """Raises if the replica axis is unbound, or if `params` are replicated over it.

    Under ``jax.shard_map`` with its type checks, ``check_vma=True``, the gradient with respect to
    parameters that all devices share is silently the sum over the devices.  Those checks' types
    reveal which arrays are shared; without them gradients are local, and nothing is refused.
    """
    surroundings.check(axis_name)
    if not _varies(jax.lax.axis_index(axis_name), axis_name):
        return  # With `check_vma=True`, the type of the replica's index would say that it varies.
    for path, leaf in jax.tree_util.tree_leaves_with_path(params):
        if not _varies(leaf, axis_name):
            raise ValueError(
                "`params` must be a separate copy on each data-parallel replica, but the "
                f"array at {jax.tree_util.keystr(path) or 'the root'} is replicated over the axis "
                f"{axis_name!r}. Under `jax.shard_map` with `check_vma=True`, its gradient is then "
                "already the sum over the replicas instead of a local gradient. Add a leading axis "
                "of replicas to the parameters, compute the gradients at "
                f'`jax.lax.pcast(params, "{axis_name}", to="varying")`, or use '
                "`gossamer.parallelize`."
            )


def _varies(x: Any, axis_name: str) -> bool:
    return axis_name in jax.typeof(x).manual_axis_type.varying
