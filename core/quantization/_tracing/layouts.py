"""Layouts, which arrange a parameter as matrices ``[..., in, out]`` and locate views in them.

The stack axes index the matrices, such as layers or experts. A matrix's rows are its inputs, and
its columns are its outputs.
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
        """Returns the layout of a table whose embeddings are its columns, given a lookup's `view`.

        For ``table[:, ids]`` on a table [64, 1000], axis 0 is the inputs and axis 1 the outputs, so
        that each token gets scales of its own. Returns None for other lookups, such as
        ``table[ids]``.
        """
        last = len(shape) - 1
        indexed_axes = _dynamically_indexed_axes(shape, view)
        # The axes that the view steps through statically lie within one embedding.
        stepped_axes = set()
        for displacement in _displacements(shape, view):
            stepped_axes.update(_changing_axes(displacement))
        if last not in indexed_axes or last in stepped_axes or not stepped_axes:
            return None
        inputs = tuple(sorted(stepped_axes))
        stack = tuple(axis for axis in range(last) if axis not in inputs)
        return cls(tuple(shape), Axes(stack, inputs, (last,)))

    @classmethod
    def of_matrices(cls, shape: Sequence[int]) -> "Layout":
        """A parameter that is ``[..., in, out]`` already."""
        last = len(shape) - 1
        return cls(tuple(shape), Axes(tuple(range(last - 1)), (last - 1,), (last,)))

    @classmethod
    def of_product(cls, shape: Sequence[int], view: View, axes: Axes) -> "Layout | None":
        """Infers which axes of a parameter are the stack, inputs and outputs, from one matmul.

        For ``x @ w[layer].T`` with `w` of shape [12, 256, 64], axis 0 is the stack, axis 2 the
        inputs and axis 1 the outputs.

        Args:
            shape: the parameter's shape.
            view: the matmul's weight operand, here ``w[layer].T``.
            axes: the roles of the view's axes in the matmul.

        Returns:
            The layout, or None if the view does not consist of submatrices of any.
        """
        # Split the parameter's axes where the view does, so that each part can have a single role.
        sizes = _split_axes(shape, view)
        displacements = _displacements(sizes, view)

        def moved_by(view_axes: Sequence[int]) -> list[int]:
            """The parameter's axes that change along some axes of the view, each once."""
            moved = [_changing_axes(displacements[axis]) for axis in view_axes]
            return [*dict.fromkeys(itertools.chain(*moved))]

        stack, inputs, outputs = map(moved_by, axes)
        assigned_axes = stack + inputs + outputs
        if len(set(assigned_axes)) < len(assigned_axes):  # an axis in two roles
            return None
        # Axes that the view holds fixed, such as that of layers, join the stack.
        fixed_axes = [axis for axis in range(len(sizes)) if axis not in assigned_axes]
        if not outputs:
            # The view is one column, such as `w[:, 0]`, so a statically fixed axis is the outputs.
            indexed_axes = _dynamically_indexed_axes(sizes, view)
            outputs = [axis for axis in fixed_axes if axis not in indexed_axes]
            fixed_axes = [axis for axis in fixed_axes if axis in indexed_axes]
        layout = cls(tuple(sizes), Axes((*fixed_axes, *stack), tuple(inputs), tuple(outputs)))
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
        order = (*self.axes.stack, *self.axes.inputs, *self.axes.outputs)
        return parameter.reshape(self.shape).transpose(order).reshape(self.matrices)

    def restore(self, matrices: Any) -> Any:
        """Undoes `arrange`, but returns the layout's `shape`, which may split the parameter's."""
        order = (*self.axes.stack, *self.axes.inputs, *self.axes.outputs)
        unmerged = matrices.reshape([self.shape[axis] for axis in order])
        return unmerged.transpose(np.argsort(order))

    def locate(self, view: View) -> list[View] | None:
        """Returns the matrix index, row index and column index of each element of a view.

        In a stack of matrices [3, 4, 5], the element (i, j) of ``w[2, :, 1:3]`` has the matrix 2,
        the row i and the column 1 + j. Each of the three is returned as a `View`, whose flat
        indices are these numbers. Returns None if they cannot be written in that form.
        """
        first_coordinates = np.array(np.unravel_index(view.start, self.shape))
        displacements = _displacements(self.shape, view)

        # Coordinates are sums of displacements only if no axis carries over to the next. So bound
        # the coordinates that the view reaches, first by its offsets, then by its dynamic indices.
        lowest = first_coordinates + sum(displacement.min(1) for displacement in displacements)
        highest = first_coordinates + sum(displacement.max(1) for displacement in displacements)
        moving_picks = []
        for pick in view.picks:
            if pick.fill_value is not None:  # it only flags indices that are out of bounds
                continue
            axis = _picked_axis(self.shape, pick.stride)
            axis_stride = math.prod(self.shape[axis + 1 :])
            step, remainder = divmod(pick.stride, axis_stride)
            if remainder:  # it moves along more than one axis
                return None
            farthest_move = step * (pick.choices - 1)
            if step > 0:
                highest[axis] += farthest_move
            else:
                lowest[axis] += farthest_move
            moving_picks.append((axis, step, pick))
        if np.any(lowest < 0) or np.any(highest >= self.shape):
            return None

        def flat_index(role_axes: tuple[int, ...]) -> View:
            """Returns each element's row-major index within the axes of one role."""
            strides = np.zeros(len(self.shape), int)  # zero for the axes of other roles
            for n, axis in enumerate(role_axes):
                strides[axis] = math.prod(self.shape[later] for later in role_axes[n + 1 :])
            offsets = tuple(strides @ displacement for displacement in displacements)
            start = int(strides @ first_coordinates)
            picks = tuple(
                pick._replace(stride=int(step * strides[axis]))
                for axis, step, pick in moving_picks
                if strides[axis]
            )
            return View(offsets, start, picks)

        return [*map(flat_index, self.axes)]

    def find(self, view: View, axes: Axes) -> list[View] | None:
        """Locates a matmul's weight operand among the matrices, if it consists of submatrices.

        Only then can the matmul use the quantized matrices as they are stored. For a matrix `w` of
        [in, out], ``x @ w[:, :8]`` qualifies, but ``x @ w.T`` sums over the stored columns.

        Args:
            view: the weight operand.
            axes: the roles of the view's axes in the matmul.

        Returns:
            The matrix, row and column indices of the view's elements, as from `locate`; or None.
        """
        located = self.locate(view)
        if located is None:
            return None
        _, rows, columns = located
        if rows.picks or columns.picks:  # only the choice of the matrix may be dynamic
            return None
        # The row index may vary only along the view's input axes, and likewise for the other roles.
        for index, role_axes in zip(located, axes, strict=True):
            if not moving_axes(index) <= set(role_axes):
                return None
        row_numbers = elements(rows, axes.inputs)
        repeats_rows = len(np.unique(row_numbers)) < row_numbers.size
        return None if repeats_rows else located

    def find_cuts(self, view: View, axes: Axes) -> tuple[int, list[int]] | None:
        """Finds where to split a matmul's weight operand that joins several stored matrices.

        If a stack [2, 4, 5] is multiplied as one matrix [8, 5], the result is (0, [4]): split axis
        0 of the view at index 4. `axes` are the roles of the view's axes in the matmul.

        Returns None if there is no such axis, or if the parts would not be submatrices either.
        """
        if (located := self.locate(view)) is None:
            return None
        matrix_indices, _, _ = located
        cuts_by_axis = {}
        for axis in (*axes.inputs, *axes.outputs):
            matrix_by_position = matrix_indices.offsets[axis]  # [0, 0, 0, 0, 1, 1, 1, 1] above
            cuts = (np.flatnonzero(np.diff(matrix_by_position)) + 1).tolist()
            is_each_contiguous = len(cuts) + 1 == len(np.unique(matrix_by_position))
            if cuts and is_each_contiguous:
                cuts_by_axis[axis] = cuts

        # Splitting helps only if the first part can be multiplied as it is stored.
        first_slices = [slice(None)] * len(view.shape)
        for axis, cuts in cuts_by_axis.items():
            first_slices[axis] = slice(cuts[0])
        first_part = view.cut(first_slices)
        if cuts_by_axis and first_part and self.find(first_part, axes):
            return next(iter(cuts_by_axis.items()))
        return None


def moving_axes(view: View) -> set[int]:
    """Returns the axes along which a view's index changes, as opposed to broadcast axes."""
    return {axis for axis, offsets in enumerate(view.offsets) if offsets.any()} | view.picked_axes


def elements(view: View, axes: Sequence[int]) -> Any:
    """Returns a view's flat indices along `axes`, with all other axes at position 0.

    For the whole of a [2, 3] array, the axes (0, 1) give [[0, 1, 2], [3, 4, 5]], and (0,) gives
    [0, 3]. The result is a NumPy array, or a JAX array if the view has dynamic indices.
    """
    flat = np.array(view.start)
    for axis in axes:
        flat = np.add.outer(flat, view.offsets[axis])
    for pick in view.picks:
        indices = pick.indices  # a scalar, or an array with the axes of the view
        if indices.ndim:
            other_axes = [axis for axis in range(indices.ndim) if axis not in axes]
            first_of_others = [0] * len(other_axes)
            indices = indices.transpose(*axes, *other_axes)[..., *first_of_others]
        flat = jnp.asarray(flat, jnp.int32) + indices * pick.stride
    return flat


def _split_axes(shape: Sequence[int], view: View) -> list[int]:
    """Returns a parameter's shape with its axes split wherever a view splits them.

    A parameter [64, 32] that is viewed as [4, 64, 8], with 4 heads of size 8, gives [64, 4, 8].
    """
    # A shape is equivalent to its size and its row-major strides: {2048, 32, 1} for [64, 32].
    strides = {math.prod(shape[axis:]) for axis in range(len(shape) + 1)}
    view_strides = [abs(int(offsets[1])) for offsets in view.offsets if len(offsets) > 1]
    view_strides += [abs(pick.stride) for pick in view.picks]
    for new in filter(None, view_strides):
        # Each stride must divide the next larger one, since their ratio is the size of an axis.
        if all(new % stride == 0 or stride % new == 0 for stride in strides):
            strides.add(new)
    descending = sorted(strides, reverse=True)
    return [outer // inner for outer, inner in itertools.pairwise(descending)] or [1]


def _displacements(shape: Sequence[int], view: View) -> list[np.ndarray]:
    """Returns how the coordinates in a parameter of `shape` change along each axis of a view.

    Each array is ``[parameter axes, length of the view's axis]``, relative to the view's first
    element. Axis 0 of a transposed [2, 3] matrix gives [[0, 0, 0], [0, 1, 2]].
    """
    displacements = []
    for offsets in view.offsets:
        coordinates = np.array(np.unravel_index(view.start + offsets, shape))
        displacements.append(coordinates - coordinates[:, :1])
    return displacements


def _changing_axes(displacement: np.ndarray) -> list[int]:
    """Lists the parameter's axes that change, given ``[parameter axes, positions]`` of changes."""
    return np.flatnonzero(displacement.any(1)).tolist()


def _dynamically_indexed_axes(shape: Sequence[int], view: View) -> set[int]:
    """Returns the axes of a parameter that a view indexes dynamically, as by layer or by token."""
    return {_picked_axis(shape, pick.stride) for pick in view.picks if pick.stride}


def _picked_axis(shape: Sequence[int], stride: int) -> int:
    """Returns the axis of a row-major `shape` that a step of `stride` elements moves along.

    In the shape [3, 4, 5], a stride of 20 moves along axis 0, and one of 5 or 10 along axis 1.
    """
    for axis in range(len(shape)):
        axis_stride = math.prod(shape[axis + 1 :])
        if axis_stride <= abs(stride):
            return axis
    return 0
