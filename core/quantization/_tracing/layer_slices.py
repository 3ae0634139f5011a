"""Quantizes each layer of a stacked weight inside the `scan` or `jax.checkpoint` that uses it.

A stack that is quantized at the start of a call stays in memory, dequantized, until the backward
pass ends. So the reader also carries the float weights, slices them where the program slices the
stack, and quantizes the slice. Matrices are quantized independently, so the values are the same,
and the compiler drops the quantization of the whole stack.
"""

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ..granularity import TENSOR
from .float_weights import FloatWeight, FloatWeights
from .layouts import Axes, Layout
from .lora import Update
from .operands import WeightView, list_views, map_views
from .views import View


class _StackAxis(NamedTuple):
    """An axis of layers, located in the flattened parameter."""

    stride: int
    size: int

    def indices(self, view: View, axis: int) -> np.ndarray:
        """Returns the layer of each element along an axis of a view."""
        return (view.start + view.offsets[axis]) // self.stride % self.size

    def is_fixed_in(self, view: View) -> bool:
        """Tells whether a view lies in one layer, apart from its dynamic indices."""
        return not any(np.ptp(self.indices(view, axis)) for axis in range(len(view.shape)))

    def contains(self, stride: int) -> bool:
        """Tells whether a dynamic index with this stride selects layers."""
        return self.stride <= abs(stride) < self.stride * self.size

    def within_layer(self, view: View) -> View:
        """Makes a view that lies in one layer relative to that layer."""

        def relocate(flat: Any) -> Any:
            return flat // (self.stride * self.size) * self.stride + flat % self.stride

        start = relocate(view.start)
        offsets = tuple(relocate(view.start + axis) - start for axis in view.offsets)
        picks = tuple(
            x if abs(x.stride) < self.stride else x._replace(stride=x.stride // self.size)
            for x in view.picks
            if not self.contains(x.stride)
        )
        return View(offsets, start, picks)


def for_scan(
    weights: Mapping[str, FloatWeight], scanned: Sequence[Any], others: Sequence[Any]
) -> tuple[FloatWeights, dict[int, View]]:
    """Finds the weights of which each step of a scan uses one layer.

    Args:
        weights: by name.
        scanned: the operands that the scan slices.
        others: its constants and its carry.

    Returns:
        Those weights, to be scanned too; and for their positions in `scanned`, the view of a layer.
    """
    stacks, views_of_layer = {}, {}
    used_whole = {x.name for x in list_views(others)}
    for name, weight in weights.items():
        views = {
            place: x.view
            for place, x in enumerate(scanned)
            if isinstance(x, WeightView) and x.name == name
        }
        if not views or name in used_whole or weight.is_loop_constant:
            continue
        if any(view.picks for view in views.values()):
            continue
        steps = {place: View(view.offsets[1:], view.start) for place, view in views.items()}
        for axis in _list_stack_axes(weight, [*views.values()]):
            layers = axis.indices(next(iter(views.values())), 0)
            offsets = (layers - layers[0]) * axis.stride
            advances_by_layer = all(
                np.array_equal(view.offsets[0], offsets) and axis.indices(view, 0)[0] == layers[0]
                for view in views.values()
            )
            if advances_by_layer and all(map(axis.is_fixed_in, steps.values())):
                stacks[name] = _select(weight, axis, layers)
                views_of_layer |= {place: axis.within_layer(x) for place, x in steps.items()}
                break
    return stacks, views_of_layer


def for_checkpoint(
    weights: Mapping[str, FloatWeight], operands: Sequence[Any]
) -> tuple[FloatWeights, list[Any]]:
    """Returns the layers to quantize inside a checkpoint, and its operands as views of these."""
    layers, new_views = {}, {}
    for name, weight in weights.items():
        users = [x for x in list_views(operands) if x.name == name]
        if not users:
            continue
        layer, views = _narrow(weight, [x.view for x in users])
        is_used_whole = sum(math.prod(view.shape) for view in views) >= layer.values.size
        if is_used_whole and not layer.is_loop_constant:
            layers[name] = layer
            new_views |= dict(zip(users, views, strict=True))
    return layers, map_views(
        lambda x: dataclasses.replace(x, view=new_views[x]) if x in new_views else x, operands
    )


def as_loop_constants(weights: Mapping[str, FloatWeight]) -> FloatWeights:
    """Returns the weights as the body of a loop sees them."""
    return {name: dataclasses.replace(x, is_loop_constant=True) for name, x in weights.items()}


def _narrow(weight: FloatWeight, views: list[View]) -> tuple[FloatWeight, list[View]]:
    """Slices a weight along every stack axis on which all its views have the same index."""
    for axis in _list_stack_axes(weight, views):
        starts = {view.start // axis.stride % axis.size for view in views}
        picks = [pick for view in views for pick in view.picks if axis.contains(pick.stride)]
        if len(starts) > 1 or not all(map(axis.is_fixed_in, views)):
            continue
        if picks and (len(views) > 1 or any(pick.indices.ndim for pick in picks)):
            continue
        index = starts.pop() + sum(pick.indices * (pick.stride // axis.stride) for pick in picks)
        layer = _select(weight, axis, index)
        layer = dataclasses.replace(layer, is_loop_constant=weight.is_loop_constant and not picks)
        return _narrow(layer, [*map(axis.within_layer, views)])
    return weight, views


def _list_stack_axes(weight: FloatWeight, views: Sequence[View]) -> list[_StackAxis]:
    """Lists the axes along which a weight can be sliced without changing its quantized values."""
    layout = weight.recipe.layout
    is_one_unit = weight.recipe.quantizer.blocks == TENSOR or weight.recipe.float_kinds
    if is_one_unit or not all(map(layout.locate, views)):
        return []
    # JAX refuses to slice an axis that is sharded explicitly.
    spec = jax.typeof(weight.values).sharding.spec
    return [
        axis
        for axis in _stack_of(layout)
        if not spec[_find_position(weight.values.shape, axis)]
        if weight.update is None or axis in _stack_of(weight.update.layout)
    ]


def _stack_of(layout: Layout) -> list[_StackAxis]:
    shape = layout.shape
    return [_StackAxis(math.prod(shape[n + 1 :]), shape[n]) for n in layout.axes.stack]


def _find_position(shape: Sequence[int], axis: _StackAxis) -> int:
    """Returns the axis of a parameter that is, or contains, a stack axis."""
    return next(n for n in range(len(shape)) if math.prod(shape[n + 1 :]) <= axis.stride)


def _select(weight: FloatWeight, axis: _StackAxis, index: Any) -> FloatWeight:
    """Returns one layer; for a vector of indices, its arrays get a leading axis for `scan`."""
    is_all = isinstance(index, np.ndarray) and np.array_equal(index, range(axis.size))

    def take(array: jax.Array, position: int) -> jax.Array:
        layers_first = jnp.moveaxis(array, position, 0)
        return layers_first if is_all else layers_first[index]

    values, update = _take_from_parameter(weight.values, axis, take), weight.update
    if update is not None:
        position = _stack_of(update.layout).index(axis)
        factors = take(update.down, position), take(update.up, position)
        update = Update(*factors, _remove_axis(update.layout, axis), update.has_dropout)
    recipe = dataclasses.replace(weight.recipe, layout=_remove_axis(weight.recipe.layout, axis))
    return FloatWeight(values, update, recipe)


def _take_from_parameter(
    values: jax.Array, axis: _StackAxis, take: Callable[[jax.Array, int], jax.Array]
) -> jax.Array:
    """Applies `take` along a stack axis, which may be only a part of an axis of the parameter."""
    position = _find_position(values.shape, axis)
    before, after = values.shape[:position], values.shape[position + 1 :]
    inner = axis.stride // math.prod(after)
    outer = values.shape[position] // (axis.size * inner)
    before = (*before, outer) if outer > 1 else before
    after = (inner, *after) if inner > 1 else after
    return take(values.reshape(*before, axis.size, *after), len(before))


def _remove_axis(layout: Layout, axis: _StackAxis) -> Layout:
    removed = layout.axes.stack[_stack_of(layout).index(axis)]
    roles = (tuple(n - (n > removed) for n in role if n != removed) for role in layout.axes)
    return Layout(layout.shape[:removed] + layout.shape[removed + 1 :], Axes(*roles))
