"""Samples from an .npz file with an array for each input of a graph.

The file has one of two forms:

    rows     one large call, which is cut along the batch axis of each input
    calls    a stack of whole calls, so that arrays have one more axis than their inputs

In both, an array that is no sample, such as a scalar, goes to every call as it is.
"""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from ...onnx_graphs.graph import Input
from . import _array_file, _batching
from ._batching import Samples
from ._texts import MASK

Shapes = Mapping[str, tuple[int, ...]]

_MOST_ROWS, _MOST_MASKED_ROWS = 1024, 5000  # Those with a mask may be of few tokens each.
# Of large samples fewer are read: 111 images of 3 x 224 x 224, like the hundred of a folder.
_MOST_ELEMENTS, _LEAST_ROWS = 2**24, 32


def read(path: Path, inputs: Sequence[Input]) -> Samples:
    """Reads a random choice of the samples, and cuts it into batches."""
    headers = _array_file.read_headers(path)
    members = {x.name: x.name for x in inputs}  # the names in the file
    if len(headers) == len(inputs) == 1:  # whatever its name
        members = {inputs[0].name: next(iter(headers))}
    shapes = {name: headers[x].shape for name, x in members.items() if x in headers}
    # An array with one axis more than its input shows that the file holds whole calls.
    stacked = [x for x in inputs if x.shape and len(shapes.get(x.name, ())) == len(x.shape) + 1]
    axes = {}
    if len(shapes) == len(inputs):
        axes = _find_call_axes(inputs, shapes) if stacked else _find_batch_axes(inputs, shapes)
    numbers = {shapes[name][axis] for name, axis in axes.items()}
    if len(numbers) != 1 or 0 in numbers:
        found = ", ".join(f"{name} {list(x.shape)}" for name, x in headers.items())
        raise ValueError(
            f"{path}: must have {', '.join(map(str, inputs))}, with the same number of samples on "
            f"their batch axes, or of whole calls on one more first axis, got {found or 'nothing'}."
        )
    (given,) = numbers

    largest = max(math.prod(shapes[name]) // given for name in axes)  # elements of one sample
    most = _MOST_MASKED_ROWS if MASK in axes and not stacked else _MOST_ROWS
    most = min(most, max(_MOST_ELEMENTS // max(largest, 1), _LEAST_ROWS))
    rows = _batching.choose(range(given), most)
    arrays = {}
    for name, member in members.items():
        is_numeric = headers[member].dtype.kind in "biuf"
        if is_numeric and name in axes:
            arrays[name] = _array_file.read_rows(path, member, rows, axes[name])
        elif is_numeric:
            arrays[name] = _array_file.read_whole(path, member)
        if not is_numeric or not np.isfinite(arrays[name]).all():
            raise ValueError(f"{path}: {name} must be finite numbers; leave out the other samples.")

    sampled = {name: arrays[name] for name in axes}
    if stacked:
        batches = [{name: x[i, ...] for name, x in sampled.items()} for i in range(len(rows))]
        used = len(batches)
    else:
        batches = _cut_rows(sampled, axes, [x for x in inputs if x.name in axes])
        name, axis = next(iter(axes.items()))
        used = sum(batch[name].shape[axis] for batch in batches)
    return Samples([arrays | batch for batch in batches], used, given)


def _cut_rows(
    arrays: dict[str, np.ndarray], axes: Mapping[str, int], inputs: Sequence[Input]
) -> list[dict[str, np.ndarray]]:
    fixed_rows = _batching.find_fixed_rows(inputs, axes)
    lengths = _batching.find_lengths(arrays) if _batching.has_open_lengths(inputs) else None
    if lengths is not None:
        return _batching.cut_without_padding(arrays, lengths, fixed_rows)
    return _batching.cut_evenly(arrays, axes, fixed_rows)[:_MOST_ROWS]


def _find_call_axes(inputs: Sequence[Input], shapes: Shapes) -> dict[str, int]:
    """Finds the arrays that differ from call to call; these lie on their first axis."""
    return {x.name: 0 for x in inputs if len(shapes[x.name]) > len(x.shape or ())}


def _find_batch_axes(inputs: Sequence[Input], shapes: Shapes) -> dict[str, int]:
    """Finds the axis of the samples in each array that has one; nothing if the arrays do not fit.

    The first input with an open first axis tells the number of samples, and the name of their axis.
    """
    arrays = [x for x in inputs if shapes[x.name] and x.shape != ()]
    if not arrays:
        return {}
    lead = next((x for x in arrays if not x.shape or isinstance(x.shape[0], str)), arrays[0])
    number, batch_name = shapes[lead.name][0], lead.shape[0] if lead.shape else None
    axes = {}
    for each in arrays:
        shape = shapes[each.name]
        sizes = each.shape or ("any",) * len(shape)
        # Of the axes as long as the number of samples, an open one of the batch's name is best.
        fitting = [axis for axis, n in enumerate(shape[: len(sizes)]) if n == number]
        is_open = [axis for axis in fitting if isinstance(sizes[axis], str)]
        named = [axis for axis in is_open if sizes[axis] == batch_name]
        if named or is_open:
            axes[each.name] = (named or is_open)[0]
        elif shape == sizes and each is not lead:  # such as a first state
            continue
        elif 0 in fitting:  # The graph prescribes its batch size.
            axes[each.name] = 0
        else:
            return {}
    return axes
