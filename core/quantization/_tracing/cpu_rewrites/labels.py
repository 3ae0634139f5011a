"""Labels of axes, as in an einsum, which follow an array through transposes and reshapes.

An axis has a tuple of labels: several where a reshape has merged axes, none where it has size 1.

An array's "layout" is the labels of each of its axes. A reshape may split a label into `parts`, and
the "finest" labels are those with every split label replaced by its parts. `producers` maps each
variable of a jaxpr to the equation that computes it.
"""

import dataclasses
import itertools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Literal

_ELEMENTWISE = frozenset(
    {"add", "sub", "mul", "div", "neg", "max", "min", "and", "or", "not", "select_n"}
    | {"eq", "ne", "lt", "le", "gt", "ge", "convert_element_type", "stop_gradient", "copy"}
)
# Equations that are searched backward for broadcasts. All masks of `jax.nn.dot_product_attention`
# together take 9. A search that ends early costs speed only.
_MAX_DEPTH = 12


@dataclasses.dataclass(eq=False)
class Label:
    """An index that runs over `size` values; a reshape that splits it gives it two `parts`."""

    size: int
    parts: tuple["Label", ...] = ()


Labels = tuple[Label, ...]
Layout = tuple[Labels, ...]  # the labels of each axis
Producers = Mapping[Any, JaxprEqn]  # the equation that computes each variable


def shape_of(variable: Any) -> tuple[int, ...]:
    """Returns the shape of a variable or literal of a jaxpr."""
    return variable.aval.shape


def new_labels(size: int) -> Labels:
    """Returns the labels of an axis that no other array has yet."""
    return (Label(size),) if size > 1 else ()


def finest(*axes: Iterable[Label]) -> Labels:
    """Concatenates the labels of some axes, replacing each split label with its parts."""
    found: list[Label] = []
    for label in itertools.chain(*axes):
        found += finest(label.parts) if label.parts else [label]
    return tuple(found)


def count(labels: Iterable[Label]) -> int:
    """Returns the size of an axis with these labels."""
    return math.prod(label.size for label in labels)


def regroup(layout: Layout, shape: Sequence[int]) -> Layout | None:
    """Returns the axis labels after a reshape to `shape`, splitting labels where necessary.

    Reshaping axes (a,), (b,) of sizes [2, 12] to [6, 4] splits b into b1 of size 3 and b2 of size
    4, and gives (a, b1), (b2,). Returns None if an axis would end inside a label without dividing
    its size, as for [2, 3] to [3, 2].
    """
    unassigned, axes = list(finest(*layout)), []
    if count(unassigned) != math.prod(shape):
        return None
    for size in shape:
        axis: list[Label] = []
        while (remaining_size := size // count(axis)) > 1:
            label = unassigned.pop(0)
            if remaining_size % label.size == 0:
                axis.append(label)
            elif label.size % remaining_size == 0:
                # The label ends beyond this axis. Splitting it in place updates all other layouts.
                label.parts = Label(remaining_size), Label(label.size // remaining_size)
                unassigned = [*label.parts, *unassigned]
            else:
                return None
        axes.append(tuple(axis))
    return tuple(axes)


def is_reshape(equation: JaxprEqn) -> bool:
    """Tells whether an equation keeps the elements of its operand in their order."""
    name = equation.primitive.name
    return name == "squeeze" or (name == "reshape" and equation.params["dimensions"] is None)


def layout_of_operand(operand: Any, layout: Layout) -> Layout:
    """Derives the layout of an elementwise equation's operand from the result's `layout`.

    An axis of size 1 is broadcast, and has no labels: for a result with the layout (a,), (b,), an
    operand of shape [1, n] gets (), (b,). A scalar gets no axes.
    """
    return tuple(
        axis if size > 1 else () for axis, size in zip(layout, shape_of(operand), strict=False)
    )


def find_source(variable: Any, layout: Layout, producers: Producers) -> tuple[Any, Layout]:
    """Returns the array that a variable is a broadcast or transpose of, with its layout.

    For ``x.T`` with the layout (a,), (b,), that is `x` with (b,), (a,).
    """
    while equation := _producer(variable, producers):
        if equation.primitive.name == "transpose":
            layout = _layout_before_transpose(layout, equation)
        elif equation.primitive.name == "broadcast_in_dim":
            kept = tuple(layout[axis] for axis in equation.params["broadcast_dimensions"])
            layout = layout_of_operand(equation.invars[0], kept)
        else:
            break
        variable = equation.invars[0]
    return variable, layout


def find_constant(variable: Any, producers: Producers) -> float | None:
    """Returns the value of a variable that is a broadcast or cast scalar literal; else None."""
    while equation := _producer(variable, producers):
        if equation.primitive.name not in ("broadcast_in_dim", "convert_element_type"):
            return None
        variable = equation.invars[0]
    return float(variable.val) if isinstance(variable, Literal) and not shape_of(variable) else None


def find_varying(
    variable: Any, layout: Layout, producers: Producers, depth: int = _MAX_DEPTH
) -> Labels:
    """Finds the labels along which a variable may vary; along the others it is repeated.

    A padding mask that is broadcast to [batch, heads, queries, keys] varies only along the batch
    and the keys, so a kernel needs no more of it. The search goes backward through at most `depth`
    elementwise operations and repeats. Where it stops, all labels are assumed to vary.
    """
    variable, layout = find_source(variable, layout, producers)
    equation, labels = _producer(variable, producers), finest(*layout)
    if equation is None or not depth or not labels:
        return labels
    if equation.primitive.name in _ELEMENTWISE:
        varying: list[Label] = []
        for operand in equation.invars:
            operand_layout = layout_of_operand(operand, layout)
            varying += find_varying(operand, operand_layout, producers, depth - 1)
            # Once all labels vary, the other operands can add none.
            if set(finest(varying)) == set(finest(labels)):
                break
        return tuple(varying)
    if equation.primitive.name == "reshape" and equation.params["dimensions"] is None:
        operand = equation.invars[0]
        operand_producer = _producer(operand, producers)
        # `jnp.repeat` is a broadcast and then a reshape that merges the new axis.
        is_repeat = (
            operand_producer is not None and operand_producer.primitive.name == "broadcast_in_dim"
        )
        if is_repeat and (unmerged := regroup(layout, shape_of(operand))):
            return find_varying(operand, unmerged, producers, depth - 1)
    return labels


def find_memory_order(variable: Any, layout: Layout, producers: Producers) -> Labels:
    """Returns a variable's labels in the order that they had before any transposes.

    Queries that are transposed from [batch, time, heads, size] to [batch, heads, time, size] give
    the former order. A kernel that reads them in that order needs no copy. The search goes backward
    through transposes, reshapes and elementwise operations.
    """
    for _ in range(_MAX_DEPTH):
        equation = _producer(variable, producers)
        if equation is None or not equation.invars:
            break
        name, operand = equation.primitive.name, equation.invars[0]
        operand_shape = shape_of(operand)
        if name == "transpose":
            layout = _layout_before_transpose(layout, equation)
        elif is_reshape(equation) and _splits_no_label(layout, operand_shape):
            layout = regroup(layout, operand_shape) or ()
        elif name not in _ELEMENTWISE or operand_shape != shape_of(variable):
            break
        variable = operand
    return finest(*layout)


def rearrange(x: jax.Array, layout: Layout, varying: Collection[Label], to: Layout) -> jax.Array:
    """Reshapes and transposes `x` from `layout` to `to`, keeping only the `varying` labels.

    Along the other labels, `x` only repeats its values, so they shrink to size 1. An array [2, 3]
    with the layout (a,), (b,) that varies only along b becomes [3, 1] in the layout (b,), (a,).
    """
    labels = finest(*layout)
    varying = set(finest(varying))
    x = jax.lax.reshape(x, [label.size for label in labels])  # one axis for each label

    kept = [label for label in labels if label in varying]
    if len(kept) < len(labels):  # XLA moves this slice before the broadcast that it undoes
        ends = [label.size if label in varying else 1 for label in labels]
        x = jax.lax.slice(x, [0] * len(labels), ends)
        x = x.reshape([label.size for label in kept])

    new_axes = [[label for label in finest(axis) if label in kept] for axis in to]
    permutation = [kept.index(label) for label in itertools.chain(*new_axes)]
    x = jax.lax.transpose(x, permutation)
    return jax.lax.reshape(x, [count(axis) for axis in new_axes])


def _layout_before_transpose(layout: Layout, transpose: JaxprEqn) -> Layout:
    """Returns the layout of a transpose's operand, given that of its result."""
    inverse_permutation = np.argsort(transpose.params["permutation"])
    return tuple(layout[axis] for axis in inverse_permutation)


def _splits_no_label(layout: Layout, shape: Sequence[int]) -> bool:
    """Tells whether a reshape to `shape` only merges whole labels into each axis.

    Labels of sizes 2, 3 and 4 allow [6, 4] and [2, 12], but not [4, 6].
    """
    ends = np.cumprod([1, *(label.size for label in finest(*layout))])
    return set(np.cumprod(shape)) <= set(ends)


def _producer(variable: Any, producers: Producers) -> JaxprEqn | None:
    return None if isinstance(variable, Literal) else producers.get(variable)
