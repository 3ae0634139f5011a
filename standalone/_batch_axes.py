"""Finds the axis of the samples in the arrays of one large call.

It is not always the first: PyTorch's recurrent layers and Transformers take [time, batch, ...].
Shuffled along time, sequences would be noise, on which a network seems to lose little. Where no
axis is named for the batch, the network shows which it is: samples do not influence each other.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ..core.onnx_graphs.graph import Input
from ._texts import Batch

Shapes = Mapping[str, tuple[int, ...]]
Axes = dict[str, int]  # of the samples, in each array that has any

_BATCH_NAME = re.compile(r"((n|num)_?)?batch(es|[_ ]?(size|dim))?", re.IGNORECASE)
# Two groups of rows in no regular order, which a stride or a dilation could keep apart.
_GROUPS = np.array([0, 1, 1, 0, 1, 0, 0, 1])
PROBE_ROWS = 2 * len(_GROUPS)  # those rows, and others to replace them
_NOISE = 1e-4  # A change of less than this share of the largest output may be rounding.


def find_named(inputs: Sequence[Input], shapes: Shapes) -> Axes:
    """Finds the axes by one that the graph calls its batch, if several samples lie on it."""
    for each in inputs:
        for axis, (size, n) in enumerate(zip(each.shape or (), shapes[each.name], strict=False)):
            if isinstance(size, str) and _BATCH_NAME.fullmatch(size) and n > 1:
                return _match(inputs, shapes, each, axis)
    return {}


def list_candidates(inputs: Sequence[Input], shapes: Shapes) -> list[Axes]:
    """Lists the ways to cut the arrays: along the first axis of one, then along its open ones."""
    arrays = [x for x in inputs if shapes[x.name] and x.shape != ()]
    if not arrays:
        return []
    lead = next((x for x in arrays if not x.shape or isinstance(x.shape[0], str)), arrays[0])
    sizes = _stated_sizes(lead, shapes)[: len(shapes[lead.name])]
    axes = [axis for axis, size in enumerate(sizes) if axis == 0 or isinstance(size, str)]
    return [found for axis in axes if (found := _match(inputs, shapes, lead, axis))]


def are_independent(
    run: Callable[[Batch], Any], arrays: Batch, axes: Axes, fixed_rows: int | None
) -> bool:
    """Tells whether no output changes with both of two groups of samples.

    Args:
        run: the network.
        arrays: all its inputs, with a few samples on `axes`.
        axes: on trial.
        fixed_rows: the size that the graph prescribes on them, if any.
    """
    number = next(arrays[name].shape[axis] for name, axis in axes.items())
    groups = np.resize(_GROUPS, fixed_rows or len(_GROUPS))

    def run_with(is_replaced: np.ndarray) -> list[np.ndarray]:
        rows = (np.arange(len(groups)) + is_replaced * (number // 2)) % number
        outputs = run(arrays | {name: arrays[name].take(rows, x) for name, x in axes.items()})
        return [np.asarray(x, np.float64) for x in jax.tree.leaves(outputs)]

    results = run_with(np.zeros_like(groups)), run_with(groups == 0), run_with(groups == 1)
    for before, *after in zip(*results, strict=True):
        noise = _NOISE * np.max(abs(before), where=np.isfinite(before), initial=0)
        first, second = (~np.isclose(x, before, 0, noise, equal_nan=True) for x in after)
        if np.any(first & second):
            return False
    return True


def _match(inputs: Sequence[Input], shapes: Shapes, lead: Input, lead_axis: int) -> Axes:
    """Finds the axes that go with one axis of the input `lead`; nothing if an array has none."""
    number, batch_name = shapes[lead.name][lead_axis], _stated_sizes(lead, shapes)[lead_axis]
    axes = {}
    for each in (x for x in inputs if shapes[x.name] and x.shape != ()):
        shape, sizes = shapes[each.name], _stated_sizes(each, shapes)
        # Of the axes as long as the number of samples, an open one of the batch's name is best.
        fitting = [axis for axis, n in enumerate(shape[: len(sizes)]) if n == number]
        is_open = [axis for axis in fitting if isinstance(sizes[axis], str)]
        best = [axis for axis in is_open if sizes[axis] == batch_name] or is_open
        if each is lead or lead_axis in best:
            axes[each.name] = lead_axis
        elif best:
            axes[each.name] = best[0]
        elif shape == sizes:  # such as a first state
            continue
        elif 0 in fitting:  # The graph prescribes its batch size.
            axes[each.name] = 0
        else:
            return {}
    return axes


def _stated_sizes(each: Input, shapes: Shapes) -> tuple[int | str, ...]:
    return each.shape or ("any",) * len(shapes[each.name])
