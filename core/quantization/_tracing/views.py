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
        """The identity view."""
        return cls(tuple(np.arange(n) * math.prod(shape[i + 1 :]) for i, n in enumerate(shape)))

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
        """The view sliced along each axis; None if that leaves no element."""
        # The first offset of each slice moves into `start`. Picks are sliced only where they vary.
        sliced_offsets = [offsets[part] for offsets, part in zip(self.offsets, parts, strict=True)]
        if not all(map(len, sliced_offsets)):
            return None
        picks = self._map_picks(
            lambda indices: indices[
                *(part if n > 1 else slice(1) for part, n in zip(parts, indices.shape, strict=True))
            ]
        )
        start = self.start + sum(int(offsets[0]) for offsets in sliced_offsets)
        return View(tuple(offsets - offsets[0] for offsets in sliced_offsets), start, picks)

    def reshape(self, shape: Sequence[int]) -> "View | None":
        """The view in another shape; None if offsets for each axis cannot express that."""
        picked = sorted(self.picked_axes)
        # Picked axes must not be split or merged. An axis survives if the new shape has one of its
        # size, with the same product of sizes before it.
        new_axis_by_position = {(math.prod(shape[:axis]), n): axis for axis, n in enumerate(shape)}
        old_axis_by_new = {
            new_axis_by_position.get((math.prod(self.shape[:axis]), self.shape[axis])): axis
            for axis in picked
        }
        if None in old_axis_by_new or 0 in shape:
            return None
        # Old axes are merged until a new one can be split off. That works if the merged offsets
        # are a sum of one term for the new axis and one for the rest. Each axis's first offset is
        # 0, so the table's first column and first row would be those terms.
        old_axes, merged, new_axes = list(self.offsets), np.zeros(1, int), []
        for size in shape:
            while len(merged) % size:
                merged = np.add.outer(merged, old_axes.pop(0)).ravel()
            table = merged.reshape(size, -1)
            if not np.array_equal(table, table[:, :1] + table[:1]):
                return None
            new_axes.append(table[:, 0])
            merged = table[0]
        picks = self._map_picks(
            lambda indices: indices.reshape(
                [
                    indices.shape[old_axis_by_new[axis]] if axis in old_axis_by_new else 1
                    for axis in range(len(shape))
                ]
            )
        )
        return View(tuple(new_axes), self.start, picks)

    def broadcast(self, shape: Sequence[int], places: Sequence[int]) -> "View":
        """The view repeated to `shape`, in which its own axes lie at `places`."""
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
        """A dynamic slice; None unless the elements of each sliced axis are equally spaced.

        `starts` are by axis: scalars, or arrays with the axes of the view. See `Pick` for the rest.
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
        first = self.cut([slice(size) for size in sizes])
        return first and first._replace(picks=(*first.picks, *picks))

    def gather(self, indices: jax.Array, dimensions: Any, sizes: Sequence[int]) -> "View | None":
        """Applies a `jax.lax.gather` with clipped indices; None if the result is not a view."""
        if self.picked_axes or dimensions.operand_batching_dims or 0 in indices.shape:
            return None
        # A gather is a dynamic slice for each index: put the indices' axes in front, and slice.
        batch, axes = indices.shape[:-1], range(len(sizes))
        with_batch = (*batch, *self.shape)
        repeated = self.broadcast(with_batch, range(len(batch), len(with_batch)))
        starts = {
            len(batch) + axis: indices[..., n].reshape(*batch, *[1] * len(axes))
            for n, axis in enumerate(dimensions.start_index_map)
        }
        picked = repeated.pick(starts, (*batch, *sizes))
        # Drop the collapsed axes, and move the slices' axes to the gather's `offset_dims`.
        slice_shape = [sizes[axis] for axis in axes if axis not in dimensions.collapsed_slice_dims]
        picked = picked and picked.reshape((*batch, *slice_shape))
        rank = len(batch) + len(slice_shape)
        result_axes = [
            *(n for n in range(rank) if n not in dimensions.offset_dims),
            *dimensions.offset_dims,
        ]
        return picked and picked.transpose(np.argsort(result_axes).tolist())

    def _map_picks(self, change: Any) -> tuple[Pick, ...]:
        """The picks with `change` applied to those indices that are arrays."""
        return tuple(
            pick._replace(indices=change(pick.indices)) if pick.indices.ndim else pick
            for pick in self.picks
        )


def follow(view: View, equation: Any, others: Sequence[Any]) -> list[View | None]:
    """Applies an equation to a view, its first operand; returns one view per result.

    `others` are the remaining operands. None means that the operation does more than rearrange or
    select elements, or that no view can express its result.
    """
    name, options = equation.primitive.name, equation.params
    full_slices = [slice(None)] * len(view.shape)
    if name in IDENTITIES and len(equation.outvars) == 1:
        return [view]
    if name == "convert_element_type" and jnp.issubdtype(options["new_dtype"], jnp.floating):
        return [view]
    if name == "transpose":
        return [view.transpose(options["permutation"])]
    if name in ("reshape", "squeeze"):
        # `lax.reshape` may transpose its operand first.
        order = options["dimensions"] if name == "reshape" else None
        return [(view.transpose(order) if order else view).reshape(equation.outvars[0].aval.shape)]
    if name == "broadcast_in_dim":
        return [view.broadcast(options["shape"], options["broadcast_dimensions"])]
    if name == "rev":
        flipped = options["dimensions"]
        return [
            view.cut(
                [slice(None, None, -1 if n in flipped else 1) for n in range(len(full_slices))]
            )
        ]
    if name == "slice":
        strides = options["strides"] or [1] * len(full_slices)
        return [
            view.cut([*map(slice, options["start_indices"], options["limit_indices"], strides)])
        ]
    if name in ("split", "unstack"):
        # `unstack` has no `sizes`: its parts have length 1, and the reshape drops their axis.
        axis, results = options["axis"], [variable.aval.shape for variable in equation.outvars]
        ends = itertools.pairwise(np.cumsum([0, *options.get("sizes", [1] * len(results))]))
        parts = (
            view.cut([*full_slices[:axis], slice(*end), *full_slices[axis + 1 :]]) for end in ends
        )
        return [part and part.reshape(shape) for part, shape in zip(parts, results, strict=True)]
    if name == "dynamic_slice":
        return [view.pick(dict(enumerate(map(jnp.asarray, others))), options["slice_sizes"])]
    if name == "gather":
        indices = jnp.asarray(others[0])
        return [view.gather(indices, options["dimension_numbers"], options["slice_sizes"])]
    return [None]


def gathers_any_number_of_rows(equation: Any) -> bool:
    """Tells whether an equation is a lookup whose indices have a symbolic shape, for an export."""
    if equation.primitive.name != "gather":
        return False
    is_symbolic = any(map(jax.export.is_symbolic_dim, equation.invars[1].aval.shape))
    # A lookup takes vectors, so at most one axis of its slices is longer than 1.
    return is_symbolic and sum(size != 1 for size in equation.params["slice_sizes"]) <= 1


def mark_fill(gathered: View, shape: Sequence[int], indices: Any, options: dict[str, Any]) -> View:
    """Adds a `Pick` that flags the out-of-bounds indices of a gather in fill mode.

    `shape` is the shape of the gather's operand. `fill` later writes the fill value at these flags.
    """
    if options["mode"] != jax.lax.GatherScatterMode.FILL_OR_DROP:
        return gathered
    dimensions, sizes = options["dimension_numbers"], options["slice_sizes"]
    # The highest valid start along each indexed axis.
    last_start = np.array([shape[axis] - sizes[axis] for axis in dimensions.start_index_map])
    inside = jnp.all(
        (indices >= 0) & (indices <= np.broadcast_to(last_start, indices.shape)), axis=-1
    )
    is_outside = jnp.expand_dims(~inside, dimensions.offset_dims) if inside.ndim else ~inside
    # With stride 0 it moves no element, and its two choices are inside (0) and outside (1).
    flag = Pick(is_outside.astype(jnp.int32), 0, 2, fill_value=float(options["fill_value"]))
    return gathered._replace(picks=(*gathered.picks, flag))


def fill(values: jax.Array, view: View) -> jax.Array:
    """Writes the fill values of a view into an array of its shape."""
    for flag in view.fills:
        values = jnp.where(flag.indices, jnp.asarray(flag.fill_value, values.dtype), values)
    return values
