"""Layouts: a parameter as a stack of matrices ``[..., in, out]``, and where a view lies in them."""

import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from .views import View


class Axes(NamedTuple):
    """The axes of a view, or of a reshaped parameter, by their role in a product."""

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
    def of_matrices(cls, shape: Sequence[int]) -> "Layout":
        """A parameter that is ``[..., in, out]`` already."""
        last = len(shape) - 1
        return cls(tuple(shape), Axes(tuple(range(last - 1)), (last - 1,), (last,)))

    @classmethod
    def of_product(cls, shape: Sequence[int], view: View, axes: Axes) -> "Layout | None":
        """The layout in which a product takes a view of a parameter; None if there is none."""
        cuts = {math.prod(shape[axis:]) for axis in range(len(shape) + 1)}
        strides = [abs(int(offsets[1])) for offsets in view.offsets if len(offsets) > 1]
        for stride in filter(None, (*strides, *(abs(pick.stride) for pick in view.picks))):
            if all(stride % cut == 0 or cut % stride == 0 for cut in cuts):
                cuts.add(stride)
        sizes = [a // b for a, b in itertools.pairwise(sorted(cuts, reverse=True))] or [1]
        moves = [_moves(sizes, view.start, offsets) for offsets in view.offsets]
        stack, inputs, outputs = (
            [
                *dict.fromkeys(
                    n for axis in role for n in np.flatnonzero(moves[axis].any(1)).tolist()
                )
            ]
            for role in axes
        )
        if len({*stack, *inputs, *outputs}) < len(stack + inputs + outputs):
            return None
        picked = {_picked_axis(sizes, pick.stride) for pick in view.picks}
        rest = [n for n in range(len(sizes)) if n not in (*stack, *inputs, *outputs)]
        if not outputs:  # with a single column, the remaining axes are outputs, not a stack
            outputs, rest = [n for n in rest if n not in picked], [n for n in rest if n in picked]
        layout = cls(tuple(sizes), Axes((*rest, *stack), tuple(inputs), tuple(outputs)))
        return layout if layout.find(view, axes) else None

    @property
    def matrices(self) -> tuple[int, ...]:
        """The shape ``[..., in, out]``."""
        stack, inputs, outputs = ([self.shape[axis] for axis in role] for role in self.axes)
        return *stack, math.prod(inputs), math.prod(outputs)

    def arrange(self, parameter: Any) -> Any:
        """The matrices of a parameter."""
        return parameter.reshape(self.shape).transpose(sum(self.axes, ())).reshape(self.matrices)

    def restore(self, matrices: Any) -> Any:
        """Undoes `arrange`, up to a reshape."""
        order = sum(self.axes, ())
        return matrices.reshape([self.shape[axis] for axis in order]).transpose(np.argsort(order))

    def locate(self, view: View) -> list[View] | None:
        """The matrix, row and column index of each element, each as a view of integers."""
        first = np.array(np.unravel_index(view.start, self.shape))
        moves = [_moves(self.shape, view.start, offsets) for offsets in view.offsets]
        least = first + sum(move.min(1) for move in moves)
        most = first + sum(move.max(1) for move in moves)
        picks = []
        for pick in view.picks:
            axis = _picked_axis(self.shape, pick.stride)
            step, rest = divmod(pick.stride, math.prod(self.shape[axis + 1 :]))
            if rest:
                return None
            (most if step > 0 else least)[axis] += step * (pick.choices - 1)
            picks.append((axis, step, pick))
        if np.any(least < 0) or np.any(most >= self.shape):  # one axis carries over to the next
            return None

        def count(role: tuple[int, ...]) -> View:
            units = np.zeros(len(self.shape), int)
            for n, axis in enumerate(role):
                units[axis] = math.prod(self.shape[later] for later in role[n + 1 :])
            own = (
                pick._replace(stride=int(step * units[n])) for n, step, pick in picks if units[n]
            )
            return View(tuple(units @ move for move in moves), int(units @ first), tuple(own))

        return [*map(count, self.axes)]

    def find(self, view: View, axes: Axes) -> list[View] | None:
        """`locate`, if the view's product is a product with these matrices or their submatrices."""
        found = self.locate(view)
        if found is None or found[1].picks or found[2].picks:
            return None
        if any(moving_axes(own) - set(role) for own, role in zip(found, axes, strict=True)):
            return None
        rows = elements(found[1], axes.inputs)
        return found if len(np.unique(rows)) == rows.size else None


def moving_axes(view: View) -> set[int]:
    """The axes along which the elements of a view differ."""
    return {axis for axis, offsets in enumerate(view.offsets) if offsets.any()} | view.picked_axes


def elements(view: View, axes: Sequence[int]) -> Any:
    """Flat indices along `axes`, at index 0 of the others; static unless there are picks."""
    found = np.array(view.start)
    for axis in axes:
        found = np.add.outer(found, view.offsets[axis])
    for indices, stride, _ in view.picks:
        if indices.ndim:
            others = [axis for axis in range(indices.ndim) if axis not in axes]
            indices = indices.transpose(*axes, *others)[..., *[0] * len(others)]
        found = jnp.asarray(found, jnp.int32) + indices * stride
    return found


def _moves(shape: Sequence[int], start: int, offsets: np.ndarray) -> np.ndarray:
    """The displacement of each offset along each axis of a shape, ``[axes, offsets]``."""
    places = np.array(np.unravel_index(start + offsets, shape))
    return places - places[:, :1]


def _picked_axis(shape: Sequence[int], stride: int) -> int:
    return next((n for n in range(len(shape)) if math.prod(shape[n + 1 :]) <= abs(stride)), 0)
