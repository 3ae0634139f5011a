"""The values that `Reader` passes in place of arrays, from a parameter to its matmul."""

import dataclasses
import enum
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .views import View


class Dropout(enum.Enum):
    """The last operation of DropConnect that a weight has passed; see `dropconnect`."""

    SCALED = enum.auto()
    MASKED = enum.auto()


@dataclasses.dataclass(frozen=True, eq=False)
class WeightView:
    """A parameter after rearranging or slicing, which `Reader` tracks in place of an array."""

    name: str
    view: View
    like: Any  # the type that the program expects
    floats: jax.Array | None  # the values of the view; None for a stored weight
    is_frozen: bool = False  # it has passed `stop_gradient`
    # Of a stored weight that has passed a custom derivative: its values, which take its gradients.
    gradient_source: jax.Array | None = None
    # If set, `floats` or `gradient_source` are the values after it, which have no quantized form.
    dropout: Dropout | None = None

    @property
    def values(self) -> Any:
        """The weight's array after the DropConnect operations that it has passed."""
        return self.gradient_source if self.floats is None else self.floats

    def is_whole(self, shape: Sequence[int]) -> bool:
        """Tells whether this is all of a parameter of that shape, in its own order."""
        if self.dropout or self.view.picks or self.view.shape != tuple(shape):
            return False
        return all(map(np.array_equal, self.view.offsets, View.whole(shape).offsets))


@dataclasses.dataclass(frozen=True, eq=False)
class Concatenation:
    """Matrices that are concatenated for one matmul, as the gates of an LSTM may be."""

    parts: tuple["WeightView | Concatenation", ...]
    axis: int
    like: Any


def is_tracked(value: Any) -> bool:
    """Whether a value is a `WeightView` or a `Concatenation`, and not an array."""
    return isinstance(value, WeightView | Concatenation)


def map_views(change: Callable[[WeightView], Any], values: Sequence[Any]) -> list[Any]:
    """Applies `change` to each `WeightView` among some values, also within concatenations."""

    def visit(value: Any) -> Any:
        if isinstance(value, Concatenation):
            return dataclasses.replace(value, parts=tuple(map(visit, value.parts)))
        return change(value) if isinstance(value, WeightView) else value

    return [*map(visit, values)]


def list_views(values: Sequence[Any]) -> list[WeightView]:
    """Lists the views among some values, in the order of `map_views`."""
    views: list[WeightView] = []
    map_views(views.append, values)
    return views


def replace_at(values: Sequence[Any], replacements: Mapping[int, Any]) -> list[Any]:
    """Returns a copy of a list with the entries at some positions replaced."""
    return [replacements.get(position, value) for position, value in enumerate(values)]


def is_matrix(value: Any) -> bool:
    """Whether a value is a tracked weight that extends along two or more axes.

    Broadcast axes and those of size 1 do not count. Rows that are looked up by an array of indices
    are no matrix. A `Concatenation` always is one, since its parts are.
    """
    if not isinstance(value, WeightView):
        return isinstance(value, Concatenation)
    varying_axes = sum(bool(offsets.any()) for offsets in value.view.offsets)
    return varying_axes > 1 and not value.view.picked_axes


def multiply_parts(options: Any, place: int, axis: int, x: Any, *parts: Any) -> jax.Array:
    """Computes a `dot_general` of `x` with concatenated matrices, by one matmul for each part.

    So each part can stay quantized on its own. If A and B are joined along their outputs, the
    result is ``concatenate([x @ A, x @ B], -1)``. Along their inputs, it is ``x1 @ A + x2 @ B``,
    where x1 and x2 are the matching slices of `x`.

    Args:
        options: the params of the `dot_general` equation.
        place: 0 if the concatenation is the left operand, 1 if it is the right one.
        axis: the axis along which the parts are concatenated.
        x: the other operand.
        *parts: the matrices.
    """
    dimensions = options["dimension_numbers"]
    contracted, batch = dimensions  # each has the axes of the left and of the right operand
    is_x_left = place == 1
    x_place = 0 if is_x_left else 1

    def multiply(x: Any, part: Any) -> jax.Array:
        left, right = (x, part) if is_x_left else (part, x)
        dtype = options["preferred_element_type"]
        return jax.lax.dot_general(left, right, dimensions, options["precision"], dtype)

    # The axes that the two operands have in common, in corresponding order.
    paired_axes = (*contracted[place], *batch[place])
    x_paired_axes = (*contracted[x_place], *batch[x_place])

    if axis not in paired_axes:
        # The result's axes are the batch axes, then the left and the right operand's free axes.
        first_free_axis = x.ndim - len(contracted[0]) if is_x_left else len(batch[0])
        earlier_free_axes = [n for n in range(axis) if n not in paired_axes]
        result_axis = first_free_axis + len(earlier_free_axes)
        return jnp.concatenate([multiply(x, part) for part in parts], result_axis)

    x_axis = x_paired_axes[paired_axes.index(axis)]
    ends = [*itertools.accumulate(part.shape[axis] for part in parts)]
    x_parts = jnp.split(x, ends[:-1], x_axis)
    products = [*map(multiply, x_parts, parts)]
    if axis in contracted[place]:
        return sum(products[1:], products[0])
    return jnp.concatenate(products, batch[place].index(axis))
