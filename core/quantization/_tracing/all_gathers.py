"""Weights behind `jax.lax.all_gather`, as fully sharded data parallelism (FSDP) has them.

A device's shard is a view of the whole weight, picked by the device's position. Gathering undoes
that pick, so the matmul uses the quantized values of the full weight, whatever the number of
devices.

If the `jax.shard_map` lies within the quantized function, `shards` makes that view. If it lies
around the function, the parameters are shards already: `find_specs` then tells from their gathers
how they were split, and `gather` fetches each full weight for its quantization.

Terms:

    view    a rearranged or sliced parameter, as indices into its flattened elements: `start`, plus
            static `offsets` for each axis, plus picks
    pick    a dynamic index of a view, such as the layer of a scan, the tokens of a lookup or the
            position of a device
    survey  the record, from an abstract evaluation of a jaxpr, of how it uses each parameter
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
    """Applies an `all_gather` to a shard's view; returns the gathered view of `shape`, or None.

    The gather replaces the dynamic index by the device's position with a static axis over all
    devices.
    """
    # `options` are the gather's parameters. A pick is a dynamic index into the weight; its
    # `mesh_axes` name the axes along which it is the device's position.
    # An index of unknown origin may differ among the devices.
    if options["axis_index_groups"] or any(pick.mesh_axes is None for pick in view.picks):
        return None
    names, axis = tuple(options["axis_name"]), options["all_gather_dimension"]
    shard_picks = [pick for pick in view.picks if {*names} & {*(pick.mesh_axes or ())}]
    if options["axis_size"] == 1:
        return view.reshape(shape)
    # Exactly one pick must select the shard, by exactly the gathered mesh axes.
    if [pick.mesh_axes for pick in shard_picks] != [names]:
        return None
    # Where each device's shard begins in the flattened weight. These offsets form the new axis.
    shard_offsets = np.arange(options["axis_size"]) * shard_picks[0].stride
    offsets = (*view.offsets[:axis], shard_offsets, *view.offsets[axis:])
    other_picks = tuple(pick for pick in view.picks if pick is not shard_picks[0])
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

    Args:
        gathers: the gathers that a `Survey` recorded, when the specs in `known` were assumed.
        shapes: the shape of each parameter on one device, by name.
        outer_axes: the result of `list_outer_axes`.
        known: the previous result, which this call extends. A weight's second gather becomes
            visible only once its first is known.
    """
    specs = dict(known)
    for name, view, options in gathers:
        names, shape = tuple(options["axis_name"]), shapes[name]
        spec = [*specs.get(name, [None] * len(shape))]
        # Skip a gather over an axis of an inner `shard_map`, or over one that the spec already has.
        if any(x not in outer_axes or x in jax.tree.leaves(spec) for x in names):
            continue
        full_view = View.whole(whole_shape(shape, known.get(name)))
        # The sharded axis of the parameter is the one whose offsets the gathered axis has.
        gathered_offsets = view.offsets[min(options["all_gather_dimension"], len(view.offsets) - 1)]
        axes = [
            n
            for n, offsets in enumerate(full_view.offsets)
            if np.array_equal(offsets, gathered_offsets)
        ]
        if axes and spec[axes[0]] is None:
            spec[axes[0]] = names
            specs[name] = PartitionSpec(*spec)
    return specs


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
