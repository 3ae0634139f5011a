"""Views: a parameter after operations that only rearrange or select its elements.

The element at (i, j, ...) of a view is the one of the flattened parameter at

    start + offsets[0][i] + offsets[1][j] + ... + sum of pick.indices[i, j, ...] * pick.stride,

whatever transposes, reshapes, flips, splits and slices led to it. Offsets are static; picks, such
as the layer of a scan or the tokens of a lookup, are dynamic indices.

A gather may return a fill value for an index that is out of bounds. The view then has the clipped
index, and a further pick of stride 0 that marks the elements to replace.

A `View` holds only these indices, not values. It lets the jaxpr interpreter tell which elements of
a quantized weight an operation reads.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

# Operations that leave each element where it is.
IDENTITIES = (
    "copy",
    "name",
    "stop_gradient",
    "sharding_constraint",
    "pvary",
    "reshard",
    "device_put",
)


class Pick(NamedTuple):
    """A dynamic index into equally spaced elements."""

    indices: jax.Array  # [], or with the axes of the view, of size 1 where it does not vary
    stride: int
    choices: int  # indices are below this
    # Those along which it is a device's position; none for the step of a scan; None if unknown.
    mesh_axes: tuple[Any, ...] | None = None
    fill_value: float | None = None  # if given, it replaces the elements whose index is 1


class View(NamedTuple):
    """Indices into a flattened parameter; see the module docstring."""

    offsets: tuple[np.ndarray, ...]  # for each axis; the first of each is 0
    start: int = 0
    picks: tuple[Pick, ...] = ()

    @classmethod
    def whole(cls, shape: Sequence[int]) -> "View":
        """The view of a whole parameter; for [2, 3], its offsets are [0, 3] and [0, 1, 2]."""
        offsets = []
        for axis, size in enumerate(shape):
            stride = math.prod(shape[axis + 1 :])
            offsets.append(np.arange(size) * stride)
        return cls(tuple(offsets))

    @property
    def shape(self) -> tuple[int, ...]:
        """Sizes of the axes."""
        return tuple(map(len, self.offsets))

    @property
    def picked_axes(self) -> set[int]:
        """The axes along which picks vary."""
        return {axis for pick in self.picks for axis, n in enumerate(pick.indices.shape) if n > 1}

    @property
    def repeats(self) -> bool:
        """Whether the view repeats its elements along some axis, as after a broadcast."""
        return any(len(offsets) > 1 and not offsets.any() for offsets in self.offsets)

    @property
    def fills(self) -> list[Pick]:
        """The picks that mark elements as out of bounds, in the order of their gathers."""
        return [pick for pick in self.picks if pick.fill_value is not None]

    def transpose(self, order: Sequence[int]) -> "View":
        """The view with its axes in another order, as `jnp.transpose` gives it."""
        picks = self._map_picks(lambda indices: indices.transpose(order))
        return View(tuple(self.offsets[axis] for axis in order), self.start, picks)

    def cut(self, parts: Sequence[slice]) -> "View | None":
        """Slices the view, with one of `parts` for each axis; None if that leaves no element.

        The first offset of each axis stays 0, so what a slice skips moves into `start`: ``[1:]``
        turns the offsets [0, 3, 6] into [0, 3], and adds 3 to `start`.
        """
        sliced_offsets = [offsets[part] for offsets, part in zip(self.offsets, parts, strict=True)]
        if any(len(offsets) == 0 for offsets in sliced_offsets):
            return None

        def slice_indices(indices: jax.Array) -> jax.Array:
            # An axis of size 1 is broadcast, and must stay as it is.
            pairs = zip(parts, indices.shape, strict=True)
            return indices[tuple(part if size > 1 else slice(1) for part, size in pairs)]

        picks = self._map_picks(slice_indices)
        start = self.start + sum(int(offsets[0]) for offsets in sliced_offsets)
        return View(tuple(offsets - offsets[0] for offsets in sliced_offsets), start, picks)

    def reshape(self, shape: Sequence[int]) -> "View | None":
        """The view in another shape; None if no view can express that.

        That is so if the reshape splits or merges an axis along which a dynamic index varies, or if
        the elements' positions would not be a sum of one offset for each axis.
        """
        old_axis_by_new = {}
        for old_axis in sorted(self.picked_axes):
            new_axis = _find_same_axis(self.shape, old_axis, shape)
            if new_axis is None:
                return None
            old_axis_by_new[new_axis] = old_axis
        if 0 in shape:
            return None
        offsets = _reshape_offsets(self.offsets, shape)
        if offsets is None:
            return None

        def reshape_indices(indices: jax.Array) -> jax.Array:
            new_shape = [1] * len(shape)
            for new_axis, old_axis in old_axis_by_new.items():
                new_shape[new_axis] = indices.shape[old_axis]
            return indices.reshape(new_shape)

        return View(offsets, self.start, self._map_picks(reshape_indices))

    def broadcast(self, shape: Sequence[int], places: Sequence[int]) -> "View":
        """Repeats the view to `shape`, like `jax.lax.broadcast_in_dim`; its axes go to `places`.

        An axis that repeats has offsets of zero, so that all its positions read the same elements.
        """
        offsets_by_axis = dict(zip(places, self.offsets, strict=True))
        offsets = (
            np.broadcast_to(offsets_by_axis.get(axis, 0), size) for axis, size in enumerate(shape)
        )
        new_axes = [axis for axis in range(len(shape)) if axis not in offsets_by_axis]
        picks = self._map_picks(lambda indices: jnp.expand_dims(indices, new_axes))
        return View(tuple(offsets), self.start, picks)

    def pick(
        self,
        starts: dict[int, jax.Array],
        sizes: Sequence[int],
        mesh_axes: tuple[Any, ...] | None = None,
    ) -> "View | None":
        """Takes a dynamic slice; None unless the elements of each sliced axis are equally spaced.

        Row i of a parameter [4, 8] is ``pick({0: i}, (1, 8))``: the view of row 0, plus a `Pick`
        that adds i times the stride 8. As in `jax.lax.dynamic_slice`, starts are clipped to fit.

        Args:
            starts: the traced start by axis, as a scalar or an array with the axes of the view.
            sizes: the slice's size along every axis.
            mesh_axes: if the starts are this device's position, the mesh axes along which.
        """
        picks = []
        for axis, start in starts.items():
            # `choices` is the number of possible starts; with only one, the slice is static.
            offsets, choices = self.offsets[axis], self.shape[axis] - sizes[axis] + 1
            if choices == 1:
                continue
            stride = int(offsets[1])
            if axis in self.picked_axes or np.any(np.diff(offsets) != stride):
                return None
            indices = jnp.clip(start.astype(jnp.int32), 0, choices - 1)
            picks.append(Pick(indices, stride, choices, mesh_axes))
        # The slice at start 0, which the new picks then shift.
        first_slice = self.cut([slice(size) for size in sizes])
        if first_slice is None:
            return None
        return first_slice._replace(picks=(*first_slice.picks, *picks))

    def gather(self, indices: jax.Array, dimensions: Any, sizes: Sequence[int]) -> "View | None":
        """Applies a `jax.lax.gather` with clipped indices; None if the result is not a view.

        A gather is one dynamic slice for each index. To look up 5 tokens in a table [100, 8], the
        view is repeated to [5, 100, 8], sliced at the tokens to [5, 1, 8], and reshaped to [5, 8].
        `dimensions` are the gather's dimension numbers, and `sizes` its slice sizes.
        """
        if self.picked_axes or dimensions.operand_batching_dims or 0 in indices.shape:
            return None
        batch_shape = indices.shape[:-1]  # the last axis holds the coordinates of one start
        batch_rank, slice_rank = len(batch_shape), len(sizes)
        repeated_shape = (*batch_shape, *self.shape)
        repeated = self.broadcast(repeated_shape, range(batch_rank, len(repeated_shape)))

        starts = {}
        for coordinate, axis in enumerate(dimensions.start_index_map):
            start = indices[..., coordinate]
            starts[batch_rank + axis] = start.reshape(*batch_shape, *[1] * slice_rank)
        sliced = repeated.pick(starts, (*batch_shape, *sizes))
        if sliced is None:
            return None

        collapsed_axes = dimensions.collapsed_slice_dims
        slice_shape = [size for axis, size in enumerate(sizes) if axis not in collapsed_axes]
        collapsed = sliced.reshape((*batch_shape, *slice_shape))
        if collapsed is None:
            return None

        # In the result, the slice's axes lie at `offset_dims`, and the batch axes at the others.
        result_axes = range(batch_rank + len(slice_shape))
        batch_axes = [axis for axis in result_axes if axis not in dimensions.offset_dims]
        destinations = [*batch_axes, *dimensions.offset_dims]
        return collapsed.transpose(np.argsort(destinations).tolist())

    def _map_picks(self, change: Any) -> tuple[Pick, ...]:
        """The picks with `change` applied to those indices that are arrays."""
        return tuple(
            pick._replace(indices=change(pick.indices)) if pick.indices.ndim else pick
            for pick in self.picks
        )


def _find_same_axis(old_shape: Sequence[int], axis: int, new_shape: Sequence[int]) -> int | None:
    """Returns where a reshape puts an axis; None if it splits the axis or merges it with another.

    The new axis must have the same size, and the same product of sizes before it. From [6, 5] to
    [2, 3, 5], axis 1 becomes axis 2, and axis 0 is split.
    """
    outer_size = math.prod(old_shape[:axis])
    for new_axis, size in enumerate(new_shape):
        if size == old_shape[axis] and math.prod(new_shape[:new_axis]) == outer_size:
            return new_axis
    return None


def _reshape_offsets(
    offsets: Sequence[np.ndarray], shape: Sequence[int]
) -> tuple[np.ndarray, ...] | None:
    """Returns offsets for the axes of `shape` that give the same elements in the same order.

    The single axis [0, 1, 2, 3, 4, 5] becomes [0, 3] and [0, 1, 2] for the shape [2, 3]. The
    elements [0, 3, 1, 4, 2, 5] of a transposed matrix have no such offsets, which gives None.
    """
    remaining_axes = list(offsets)
    merged = np.zeros(1, int)  # the flattened offsets of the old axes taken so far
    new_offsets = []
    for size in shape:
        # Merge old axes until the new one can be split off.
        while len(merged) % size:
            merged = np.add.outer(merged, remaining_axes.pop(0)).ravel()
        table = merged.reshape(size, -1)
        # Each axis's first offset is 0. So if the table is a sum of offsets for the new axis and
        # offsets for the rest, these are its first column and its first row.
        first_column, first_row = table[:, 0], table[0]
        if not np.array_equal(table, np.add.outer(first_column, first_row)):
            return None
        new_offsets.append(first_column)
        merged = first_row
    return tuple(new_offsets)


def follow(view: View, equation: Any, others: Sequence[Any]) -> list[View | None]:
    """Applies an equation to a view, its first operand; returns one view per result.

    `others` are the remaining operands. None means that the operation does more than rearrange or
    select elements, or that no view can express its result.
    """
    name, options = equation.primitive.name, equation.params
    rank = len(view.shape)
    if name in IDENTITIES and len(equation.outvars) == 1:
        return [view]
    if name == "convert_element_type" and jnp.issubdtype(options["new_dtype"], jnp.floating):
        return [view]
    if name == "transpose":
        return [view.transpose(options["permutation"])]
    if name in ("reshape", "squeeze"):
        if name == "reshape" and options["dimensions"]:  # `lax.reshape` may transpose first
            view = view.transpose(options["dimensions"])
        return [view.reshape(equation.outvars[0].aval.shape)]
    if name == "broadcast_in_dim":
        return [view.broadcast(options["shape"], options["broadcast_dimensions"])]
    if name == "rev":
        steps = [-1 if axis in options["dimensions"] else 1 for axis in range(rank)]
        return [view.cut([slice(None, None, step) for step in steps])]
    if name == "slice":
        steps = options["strides"] or [1] * rank
        slices = [*map(slice, options["start_indices"], options["limit_indices"], steps)]
        return [view.cut(slices)]
    if name in ("split", "unstack"):
        return _split(view, equation)
    if name == "dynamic_slice":
        starts = {axis: jnp.asarray(start) for axis, start in enumerate(others)}
        return [view.pick(starts, options["slice_sizes"])]
    if name == "gather":
        indices = jnp.asarray(others[0])
        return [view.gather(indices, options["dimension_numbers"], options["slice_sizes"])]
    return [None]


def _split(view: View, equation: Any) -> list[View | None]:
    """Applies a `split` or `unstack` equation to a view; returns the view of each part, or None."""
    axis = equation.params["axis"]
    result_shapes = [result.aval.shape for result in equation.outvars]
    # `unstack` has no `sizes`: its parts have length 1, and the reshape drops their axis.
    sizes = equation.params.get("sizes", [1] * len(result_shapes))
    bounds = itertools.pairwise(np.cumsum([0, *sizes]))
    parts = []
    for (start, stop), shape in zip(bounds, result_shapes, strict=True):
        slices = [slice(None)] * len(view.shape)
        slices[axis] = slice(start, stop)
        part = view.cut(slices)
        parts.append(None if part is None else part.reshape(shape))
    return parts


def gathers_any_number_of_rows(equation: Any) -> bool:
    """Whether an equation is an embedding lookup whose number of tokens is symbolic.

    That happens under `jax.export` with polymorphic shapes. A `View` needs static sizes.
    """
    if equation.primitive.name != "gather":
        return False
    is_symbolic = any(map(jax.export.is_symbolic_dim, equation.invars[1].aval.shape))
    # A lookup takes vectors, so at most one axis of its slices is longer than 1.
    long_axes = [size for size in equation.params["slice_sizes"] if size != 1]
    return is_symbolic and len(long_axes) <= 1


def mark_fill(gathered: View, shape: Sequence[int], indices: Any, options: dict[str, Any]) -> View:
    """Adds a `Pick` that flags the out-of-bounds indices of a gather in fill mode.

    For the indices [2, 9] into a table of 4 rows, `gathered` is the view of rows 2 and 3, and the
    flags are [0, 1]. `fill` later writes the gather's fill value where a flag is 1. `shape` is that
    of the gather's operand, and `options` are the equation's params.
    """
    if options["mode"] != jax.lax.GatherScatterMode.FILL_OR_DROP:
        return gathered
    dimensions, sizes = options["dimension_numbers"], options["slice_sizes"]
    # The highest valid start along each indexed axis.
    last_start = np.array([shape[axis] - sizes[axis] for axis in dimensions.start_index_map])
    inside = jnp.all(
        (indices >= 0) & (indices <= np.broadcast_to(last_start, indices.shape)), axis=-1
    )
    is_outside = ~inside
    if is_outside.ndim:  # One flag covers a whole slice, whose axes are `offset_dims`.
        is_outside = jnp.expand_dims(is_outside, dimensions.offset_dims)
    # As a pick, the flags follow later transposes and slices. With stride 0 they move nothing.
    fill_value = float(options["fill_value"])
    flag = Pick(is_outside.astype(jnp.int32), stride=0, choices=2, fill_value=fill_value)
    return gathered._replace(picks=(*gathered.picks, flag))


def fill(values: jax.Array, view: View) -> jax.Array:
    """Writes the fill values of a view into an array of its shape."""
    for flag in view.fills:
        values = jnp.where(flag.indices, jnp.asarray(flag.fill_value, values.dtype), values)
    return values
