"""Finds the axes along which layers or experts are stacked, from names and shapes alone.

That is all that an optimizer sees in both `init` and `update`, since nnx and many trainers strip
flax's annotations in between. Stacking gives all arrays of a subtree an axis of the same length,
and its matrices at least three dimensions. Unstacked attention has such arrays too, but
[width, heads, size] and [heads, size, width] do not begin alike.
"""

import math
import re
from collections import defaultdict
from collections.abc import Mapping

Shape = tuple[int, ...]

_CONTAINER = re.compile(r"(\w+_)?(layers|blocks|stacked|experts)|scan\w*", re.IGNORECASE)
_NUMBERED = re.compile(r"(layers?|blocks?|experts?)?_?\d+", re.IGNORECASE)
_MIN_WIDTH = 128  # hardly any model has as many layers
_WINDOWS = [(size, size) for size in (1, 3, 5, 7)]  # the usual ones of convolutions


def find_stacking_axes(shapes: Mapping[str, Shape]) -> dict[str, set[int]]:
    """Returns the stacking axes of each array.

    Args:
        shapes: the shapes of all arrays but embeddings, by names such as "layers/up/kernel".
    """
    remaining = {name: list(range(len(shape))) for name, shape in shapes.items()}

    def visit(names: list[str], depth: int) -> None:
        keys = {name: name.split("/") for name in names}
        children = defaultdict(list)
        for name in names:
            if len(keys[name]) > depth:
                children[keys[name][depth]].append(name)
        is_container = depth > 0 and bool(_CONTAINER.fullmatch(keys[names[0]][depth - 1]))
        is_container &= not any(map(_NUMBERED.fullmatch, children))

        unstacked = {name: tuple(shapes[name][i] for i in remaining[name]) for name in names}
        found = _find_common_axis(unstacked) if is_container else None
        found = found or _find_leading_axis(unstacked, is_whole_model=depth == 0)
        if found:
            axis, length = found
            for name in names:
                if unstacked[name][axis : axis + 1] == (length,):
                    del remaining[name][axis]
        for members in children.values():
            visit(members, depth + 1)

    visit(list(shapes), 0)
    return {name: set(range(len(shapes[name]))) - set(axes) for name, axes in remaining.items()}


def _find_common_axis(shapes: dict[str, Shape]) -> tuple[int, int] | None:
    """Finds the position and length of the axis of layers in a container of them."""
    if all(len(shape) < 3 for shape in shapes.values()):
        return None
    if all(_is_convolution(name, shape) for name, shape in shapes.items() if len(shape) > 2):
        return None
    # MaxText stacks along the second axis, others along the first.
    lengths = [set(each) for each in zip(*shapes.values(), strict=False)][:2]
    common = [(axis, min(each)) for axis, each in enumerate(lengths) if len(each) == 1]
    # A freeze mask may leave only arrays of [width, layers, ...], which agree on both axes.
    if len(common) == 2 and all(map(_starts_with_width, shapes.values())):
        return common[1]
    longest = max(max(shape) for shape in shapes.values() if len(shape) > 2)
    # The longest axis of a real model is a width.
    return common[0] if common and common[0][1] < longest else None


def _starts_with_width(shape: Shape) -> bool:
    """Tells whether the first axis is too long to be one of layers or experts."""
    return shape[0] > shape[1] and shape[0] >= max(_MIN_WIDTH, sorted(shape)[-2])


def _find_leading_axis(shapes: dict[str, Shape], is_whole_model: bool) -> tuple[int, int] | None:
    """Finds a leading axis that stacks matrices where no name says so."""
    stacks = [x for name, x in shapes.items() if len(x) > 2 and not _is_convolution(name, x)]
    if len({shape[0] for shape in stacks}) != 1:
        return None
    length = stacks[0][0]
    # A lone array among other modules may be attention's output, [heads, size, width].
    has_witness = sum(len(x) > 1 and x[0] == length for x in shapes.values()) > 1
    # A model is wider than it is deep, which rules out [width, heads, size].
    is_short = any(length <= _shorter_side(shape[1:]) for shape in stacks)
    return (0, length) if is_short and (has_witness or is_whole_model) else None


def _shorter_side(shape: Shape) -> int:
    """Returns the shorter side of the most nearly square matrix that has this shape's elements."""
    return max(min(math.prod(shape[:i]), math.prod(shape[i:])) for i in range(len(shape)))


def _is_convolution(name: str, shape: Shape) -> bool:
    """Tells whether an array looks like one unstacked kernel of flax or equinox, or its bias."""
    has_window = shape[-2:] in _WINDOWS or (len(shape) == 4 and shape[:2] in _WINDOWS)
    return len(shape) <= 4 and (has_window or "conv" in name.lower())
