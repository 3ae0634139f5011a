"""Weights behind `jax.lax.all_gather`, as fully sharded data parallelism (FSDP) has them.

A device's shard is a view of the whole weight, picked by the device's position. Gathering undoes
that pick, so the matmul uses the quantized values of the full weight, whatever the number of
devices.

If the `jax.shard_map` lies within the quantized function, `shards` makes that view. If it lies
around the function, the parameters are shards already: `find_specs` then tells from their gathers
how they were split, and `gather` fetches each full weight for its quantization.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import jaxprs_in_params
from jax.sharding import PartitionSpec

from .survey import Gather
from .views import View


def follow(view: View, options: Mapping[str, Any], shape: Sequence[int]) -> View | None:
    """Applies an `all_gather` to the view of a device's shard, so that it covers all shards.

    If four devices hold two rows each of a weight [8, 16], a shard starts at the flat index
    32 * (the device's position). The gather replaces that dynamic index by a static axis with the
    offsets 0, 32, 64 and 96.

    Args:
        view: the shard, as indices into the full weight.
        options: the params of the `all_gather` equation.
        shape: the shape of its result.

    Returns:
        The view of the result, or None if no view can express it.
    """
    # A dynamic index of unknown origin may differ among the devices.
    has_unknown_index = any(pick.mesh_axes is None for pick in view.picks)
    if options["axis_index_groups"] or has_unknown_index:
        return None
    if options["axis_size"] == 1:
        return view.reshape(shape)

    # Exactly one dynamic index must be the device's position along exactly the gathered mesh axes.
    mesh_axes = tuple(options["axis_name"])
    device_picks = [pick for pick in view.picks if set(mesh_axes) & set(pick.mesh_axes or ())]
    if len(device_picks) != 1 or device_picks[0].mesh_axes != mesh_axes:
        return None
    (device_pick,) = device_picks

    shard_offsets = np.arange(options["axis_size"]) * device_pick.stride
    axis = options["all_gather_dimension"]
    offsets = (*view.offsets[:axis], shard_offsets, *view.offsets[axis:])
    other_picks = tuple(pick for pick in view.picks if pick is not device_pick)
    return View(offsets, view.start, other_picks).reshape(shape)


def list_outer_axes(jaxpr: Any) -> set[Any]:
    """Lists the mesh axes that a jaxpr all-gathers over and that an outer `shard_map` binds."""
    names = set()
    for equation in jaxpr.eqns:
        if equation.primitive.name == "all_gather":
            names.update(equation.params["axis_name"])
        inner_axes = equation.params.get("newly_manual_axes", ())  # of a `shard_map`
        for body in jaxprs_in_params(equation.params):
            names |= list_outer_axes(body).difference(inner_axes)
    return names


def find_specs(
    gathers: Sequence[Gather],
    shapes: Mapping[str, Sequence[int]],
    outer_axes: Collection[Any],
    known: Mapping[str, PartitionSpec],
) -> dict[str, PartitionSpec]:
    """Infers the partition specs of sharded parameters from the `all_gather`s applied to them.

    For example, ``all_gather(w.T, "data", axis=0, tiled=True)`` shows that axis 1 of the matrix `w`
    is sharded, which gives ``PartitionSpec(None, "data")``.

    Args:
        gathers: the gathers that a `Survey` recorded, when the specs in `known` were assumed.
        shapes: the shape of each parameter on one device, by name.
        outer_axes: the mesh axes of the `shard_map` around the function.
        known: the previous result, which this call extends. A weight's second gather becomes
            visible only once its first is known.
    """
    specs = dict(known)
    for name, view, options in gathers:
        mesh_axes = tuple(options["axis_name"])
        spec = [*specs.get(name, [None] * len(shapes[name]))]
        # Skip a gather over an axis of an inner `shard_map`, or over one that the spec already has.
        if any(x not in outer_axes or x in jax.tree.leaves(spec) for x in mesh_axes):
            continue
        full_shape = whole_shape(shapes[name], known.get(name))
        axis = _find_parameter_axis(view, options["all_gather_dimension"], full_shape)
        if axis is not None and spec[axis] is None:
            spec[axis] = mesh_axes
            specs[name] = PartitionSpec(*spec)
    return specs


def _find_parameter_axis(view: View, view_axis: int, shape: Sequence[int]) -> int | None:
    """Returns which axis of a parameter of `shape` an axis of its view runs along, if any.

    Axis 0 of a transposed matrix gives 1. The two axes have the same offsets into the flat array.
    """
    # An untiled gather may append an axis, which then stands for the view's last.
    view_offsets = view.offsets[min(view_axis, len(view.offsets) - 1)]
    for axis, offsets in enumerate(View.whole(shape).offsets):
        if np.array_equal(offsets, view_offsets):
            return axis
    return None


def whole_shape(shape: Sequence[int], spec: PartitionSpec | None) -> tuple[int, ...]:
    """Returns the shape of the array of which each device has a shard of `shape`."""
    pairs = zip(shape, spec or [None] * len(shape), strict=True)
    return tuple(size * jax.lax.axis_size(names) if names else size for size, names in pairs)


def gather(shard: Any, spec: PartitionSpec | None) -> Any:
    """Returns the whole array on each device; without a spec, it is whole already."""
    for axis, names in enumerate(spec or ()):
        if names:
            shard = jax.lax.all_gather(shard, names, axis=axis, tiled=True)
    return shard
