"""Layouts, which arrange a parameter as matrices ``[..., in, out]`` and locate views in them.

Terms:

    view   a rearranged or sliced parameter, as indices into its flattened elements: `start`, plus
           static `offsets` for each axis, plus picks
    pick   a dynamic index of a view, such as the layer of a scan, the tokens of a lookup or the
           position of a device
    stack  the leading axes, which index the matrices, such as layers or experts
    role   whether an axis belongs to the stack, the inputs (rows) or the outputs (columns)
"""

import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from .views import View


class Axes(NamedTuple):
    """The axes of a view or a reshaped parameter, grouped by their role in a matmul."""

    stack: tuple[int, ...]
    inputs: tuple[int, ...]
    outputs: tuple[int, ...]


@dataclasses.dataclass(frozen=True)
class Layout:
    """Reshapes a parameter to `shape`, then transposes and merges the axes by role."""

    shape: tuple[int, ...]
    axes: Axes

    @classmethod
    def of_table(cls, shape: Sequence[int]) -> "Layout":
        """An embedding table: each row is an output, as in a tied output projection."""
        return cls((math.prod(shape[:-1]), *(shape[-1:] or [1])), Axes((), (1,), (0,)))

    @classmethod
    def of_columns(cls, shape: Sequence[int], view: View) -> "Layout | None":
        """A table whose embeddings are its columns; None unless a lookup takes columns."""
        last = len(shape) - 1
        # The parameter's axes that a dynamic index (a pick) selects along, such as that of the
        # tokens.
        picked = {_picked_axis(shape, pick.stride) for pick in view.picks if pick.stride}
        # The axes that the view steps through statically lie within one embedding; they are the
        # inputs.
        displacements = [
            _coordinate_offsets(shape, view.start, offsets) for offsets in view.offsets
        ]
        inputs = tuple(
            n
            for n in range(len(shape))
            if any(displacement[n].any() for displacement in displacements)
        )
        if last not in picked or last in inputs or not inputs:
            return None
        stack = tuple(n for n in range(last) if n not in inputs)
        return cls(tuple(shape), Axes(stack, inputs, (last,)))

    @classmethod
    def of_matrices(cls, shape: Sequence[int]) -> "Layout":
        """A parameter that is ``[..., in, out]`` already."""
        last = len(shape) - 1
        return cls(tuple(shape), Axes(tuple(range(last - 1)), (last - 1,), (last,)))

    @classmethod
    def of_product(cls, shape: Sequence[int], view: View, axes: Axes) -> "Layout | None":
        """Infers a parameter's layout from a matmul that uses `view` with `axes`, or None."""
        # Split the parameter's axes where the view does, so that each part can have a single role.
        sizes = _split_axes(shape, view)
        displacements = [
            _coordinate_offsets(sizes, view.start, offsets) for offsets in view.offsets
        ]

        def moved_by(view_axes: Sequence[int]) -> list[int]:
            """The parameter's axes that change along some axes of the view, each once."""
            moved = [np.flatnonzero(displacements[axis].any(1)).tolist() for axis in view_axes]
            return [*dict.fromkeys(itertools.chain(*moved))]

        stack, inputs, outputs = map(moved_by, axes)
        if len({*stack, *inputs, *outputs}) < len(stack + inputs + outputs):  # an axis in two roles
            return None
        # The axes that a dynamic index (a pick) selects along, such as the layer of a scan.
        picked = {_picked_axis(sizes, pick.stride) for pick in view.picks if pick.stride}
        # Axes that the view holds fixed, such as that of layers, join the stack.
        fixed_axes = [n for n in range(len(sizes)) if n not in (*stack, *inputs, *outputs)]
        if not outputs:  # with a single column, the remaining axes are outputs, not a stack
            outputs, fixed_axes = (
                [n for n in fixed_axes if n not in picked],
                [n for n in fixed_axes if n in picked],
            )
        layout = cls(tuple(sizes), Axes((*fixed_axes, *stack), tuple(inputs), tuple(outputs)))
        # The inference holds only if the view consists of submatrices of this layout.
        return layout if layout.find(view, axes) else None

    @property
    def matrices(self) -> tuple[int, ...]:
        """The shape ``[..., in, out]``."""
        stack, inputs, outputs = ([self.shape[axis] for axis in role] for role in self.axes)
        return *stack, math.prod(inputs), math.prod(outputs)

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    def in_parameter_order(self) -> "Layout":
        """Returns the layout with each role's axes in the parameter's order, not the matmul's."""
        return Layout(self.shape, Axes(*(tuple(sorted(role)) for role in self.axes)))

    def arrange(self, parameter: Any) -> Any:
        """Rearranges a parameter into its stack of matrices ``[..., in, out]``."""
        return parameter.reshape(self.shape).transpose(sum(self.axes, ())).reshape(self.matrices)

    def restore(self, matrices: Any) -> Any:
        """Undoes `arrange`, up to a reshape."""
        order = sum(self.axes, ())
        return matrices.reshape([self.shape[axis] for axis in order]).transpose(np.argsort(order))

    def locate(self, view: View) -> list[View] | None:
        """Returns the matrix index, row index and column index of each element of a view.

        Each of the three is itself a `View`, whose flat indices are these numbers. Returns None if
        they cannot be written in that form.
        """
        first_coordinates = np.array(np.unravel_index(view.start, self.shape))
        displacements = [
            _coordinate_offsets(self.shape, view.start, offsets) for offsets in view.offsets
        ]
        # Bound the coordinates that the view reaches, first by its offsets, then by its picks.
        lowest = first_coordinates + sum(displacement.min(1) for displacement in displacements)
        highest = first_coordinates + sum(displacement.max(1) for displacement in displacements)
        picks = []
        for pick in view.picks:
            if pick.fill_value is not None:  # it moves no element
                continue
            axis = _picked_axis(self.shape, pick.stride)
            # A dynamic index must move by whole steps along one axis.
            step, remainder = divmod(pick.stride, math.prod(self.shape[axis + 1 :]))
            if remainder:
                return None
            (highest if step > 0 else lowest)[axis] += step * (pick.choices - 1)
            picks.append((axis, step, pick))
        if np.any(lowest < 0) or np.any(highest >= self.shape):  # one axis carries over to the next
            return None

        def flat_index(role: tuple[int, ...]) -> View:
            """Returns each element's row-major index within the axes of one role."""
            strides = np.zeros(len(self.shape), int)
            for n, axis in enumerate(role):
                strides[axis] = math.prod(self.shape[later] for later in role[n + 1 :])
            role_picks = (
                pick._replace(stride=int(step * strides[n]))
                for n, step, pick in picks
                if strides[n]
            )
            return View(
                tuple(strides @ displacement for displacement in displacements),
                int(strides @ first_coordinates),
                tuple(role_picks),
            )

        return [*map(flat_index, self.axes)]

    def find(self, view: View, axes: Axes) -> list[View] | None:
        """Like `locate`, but only for a view that a matmul can use as stored submatrices.

        The matrix, row and column indices must each vary only along the view's axes of that role.
        Rows and columns must be static, and no row may repeat.
        """
        located = self.locate(view)
        if located is None:
            return None
        _, rows, columns = located
        if rows.picks or columns.picks:
            return None
        if any(moving_axes(index) - set(role) for index, role in zip(located, axes, strict=True)):
            return None
        row_numbers = elements(rows, axes.inputs)
        return located if len(np.unique(row_numbers)) == row_numbers.size else None

    def find_cuts(self, view: View, axes: Axes) -> tuple[int, list[int]] | None:
        """Where to cut a view that joins several matrices into one, so that `find` finds the parts.

        Returns an axis of the view and the indices at which a new matrix begins; None if there is
        no such axis, or if cutting would not help.
        """
        if (located := self.locate(view)) is None:
            return None
        cuts = {}
        for axis in (*axes.inputs, *axes.outputs):
            # The matrix index of each position along this axis, relative to the first position.
            matrices = located[0].offsets[axis]
            starts = (np.flatnonzero(np.diff(matrices)) + 1).tolist()
            if starts and len(starts) + 1 == len(np.unique(matrices)):  # each is contiguous
                cuts[axis] = starts
        # Cutting helps only if the part before all first cuts can be multiplied as it is stored.
        first_ends = [cuts[axis][0] if axis in cuts else None for axis in range(len(view.shape))]
        first_part = view.cut([slice(end) for end in first_ends])
        if cuts and first_part and self.find(first_part, axes):
            return next(iter(cuts.items()))
        return None


def moving_axes(view: View) -> set[int]:
    """Returns the axes along which a view's index changes, as opposed to broadcast axes."""
    return {axis for axis, offsets in enumerate(view.offsets) if offsets.any()} | view.picked_axes


def elements(view: View, axes: Sequence[int]) -> Any:
    """Returns a view's flat indices along `axes`, with all other axes at position 0.

    The result is a NumPy array, or a JAX array if the view has dynamic indices.
    """
    flat = np.array(view.start)
    for axis in axes:
        flat = np.add.outer(flat, view.offsets[axis])
    # Add the dynamic indices. Those that are arrays are reduced to `axes` like the offsets.
    for indices, stride, *_ in view.picks:
        if indices.ndim:
            others = [axis for axis in range(indices.ndim) if axis not in axes]
            indices = indices.transpose(*axes, *others)[..., *[0] * len(others)]
        flat = jnp.asarray(flat, jnp.int32) + indices * stride
    return flat


def _split_axes(shape: Sequence[int], view: View) -> list[int]:
    """Splits a parameter's axes at the view's strides, such as features into (heads, size)."""
    # The row-major strides of the parameter's axes, and its size. A stride of the view joins them
    # only if it nests with all of them; the ratios of neighbors are then the new axis sizes.
    boundaries = {math.prod(shape[axis:]) for axis in range(len(shape) + 1)}
    strides = [abs(int(offsets[1])) for offsets in view.offsets if len(offsets) > 1]
    strides += [abs(pick.stride) for pick in view.picks]
    for stride in filter(None, strides):
        if all(stride % boundary == 0 or boundary % stride == 0 for boundary in boundaries):
            boundaries.add(stride)
    descending = sorted(boundaries, reverse=True)
    return [outer // inner for outer, inner in itertools.pairwise(descending)] or [1]


def _coordinate_offsets(shape: Sequence[int], start: int, offsets: np.ndarray) -> np.ndarray:
    """Converts flat offsets from `start` to coordinate differences, ``[axes, offsets]``."""
    coordinates = np.array(np.unravel_index(start + offsets, shape))
    return coordinates - coordinates[:, :1]


def _picked_axis(shape: Sequence[int], stride: int) -> int:
    """Returns the axis of a row-major `shape` that a step of `stride` elements moves along."""
    return next((n for n in range(len(shape)) if math.prod(shape[n + 1 :]) <= abs(stride)), 0)
