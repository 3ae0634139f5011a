"""Samples from an .npz file with an array for each input of a graph.

The file has one of two forms:

    rows     one large call, which is cut along the batch axis of each input
    calls    a stack of whole calls, so that arrays have one more axis than their inputs

In both, an array that is no sample, such as a scalar, goes to every call as it is.
"""

import math
import zipfile
import zlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ..core.files import text_file
from ..core.onnx_graphs.graph import Input
from . import _batch_axes, _batching
from ._batch_axes import Axes, Shapes
from ._batching import Samples
from ._texts import MASK, Batch

_MOST_ROWS, _MOST_MASKED_ROWS = 1024, 5000  # Those with a mask may be of few tokens each.
# Of large samples fewer are used: 111 images of 3 x 224 x 224, like the hundred of a folder.
_MOST_ELEMENTS, _LEAST_ROWS = 2**24, 32


def read(path: Path, inputs: Sequence[Input], run: Callable[[Batch], Any] | None = None) -> Samples:
    """Reads a random choice of the samples, and cuts it into batches.

    `run` is the network, if its batch axis may be another than the first without being named.
    """
    stored = _load(path, [x.name for x in inputs])
    whole = {x.name: stored[x.name] for x in inputs if x.name in stored}
    if len(stored) == len(inputs) == 1:  # whatever its name
        whole = {inputs[0].name: next(iter(stored.values()))}
    shapes = {name: x.shape for name, x in whole.items()}
    # An array with one axis more than its input shows that the file holds whole calls.
    stacked = [x for x in inputs if x.shape and len(shapes.get(x.name, ())) == len(x.shape) + 1]
    axes = {}
    if len(shapes) == len(inputs) and stacked:
        axes = _find_call_axes(inputs, shapes)
    elif len(shapes) == len(inputs):
        axes = _choose_batch_axes(path, whole, inputs, shapes, run)
    numbers = {shapes[name][axis] for name, axis in axes.items()}
    if len(numbers) != 1 or 0 in numbers:
        found = ", ".join(f"{name} {list(x.shape)}" for name, x in stored.items())
        raise ValueError(
            f"{path}: the calibration file must contain an array for each model input "
            f"({', '.join(map(str, inputs))}), got {found or 'no arrays'}. All arrays must have "
            "the same batch size, or stack the same number of model calls along a new leading axis."
        )
    (given,) = numbers

    largest = max(math.prod(shapes[name]) // given for name in axes)  # elements of one sample
    most = _MOST_MASKED_ROWS if MASK in axes and not stacked else _MOST_ROWS
    most = min(most, max(_MOST_ELEMENTS // max(largest, 1), _LEAST_ROWS))
    rows = _batching.choose(range(given), most)
    arrays = _take_rows(path, whole, axes, rows)

    sampled = {name: arrays[name] for name in axes}
    if stacked:
        batches = [{name: x[i, ...] for name, x in sampled.items()} for i in range(len(rows))]
        used = len(batches)
    else:
        batches = _cut_rows(sampled, axes, [x for x in inputs if x.name in axes])
        name, axis = next(iter(axes.items()))
        used = sum(batch[name].shape[axis] for batch in batches)
    return Samples([arrays | batch for batch in batches], used, given)


def _load(path: Path, names: Sequence[str]) -> Batch:
    """Reads the arrays of these names, or all arrays if the file lacks one of them."""
    try:
        with path.open("rb") as content, np.load(content) as file:
            has_all = set(names) <= set(file)
            return {name: np.asarray(file[name]) for name in file if name in names or not has_all}
    except (EOFError, TypeError, ValueError, zipfile.BadZipFile, zlib.error) as error:
        raise ValueError(
            f"{path}: not a readable .npz file. Save the calibration samples as arrays of numbers, "
            "with `numpy.savez`."
        ) from error


def _take_rows(path: Path, whole: Batch, axes: Axes, rows: Sequence[int]) -> Batch:
    """Takes some rows of the arrays that hold samples, and the others whole."""
    arrays = {}
    for name, array in whole.items():
        arrays[name] = array.take(rows, axes[name]) if name in axes else array
        if array.dtype.kind not in "biuf" or not np.isfinite(arrays[name]).all():
            raise ValueError(
                f"{path}: all values in the array {name} must be finite numbers. Remove the "
                "calibration samples that contain NaN, infinity or non-numeric data."
            )
    return arrays


def _choose_batch_axes(
    path: Path,
    whole: Batch,
    inputs: Sequence[Input],
    shapes: Shapes,
    run: Callable[[Batch], Any] | None,
) -> Axes:
    """Takes the axes named for the batch, else the first on which samples are independent."""
    if named := _batch_axes.find_named(inputs, shapes):
        return named
    candidates = _batch_axes.list_candidates(inputs, shapes)
    if run is None or not candidates:
        return next(iter(candidates), {})
    are_mixed = False
    for axes in candidates:
        number = next(shapes[name][axis] for name, axis in axes.items())
        fixed_rows = _batching.find_fixed_rows(inputs, axes)
        if number < 2 * (fixed_rows or 1):  # too few to hold a batch out
            continue
        if fixed_rows == 1:
            return axes
        rows = _batching.choose(range(number), _batch_axes.PROBE_ROWS)
        arrays = _take_rows(path, whole, axes, rows)
        try:
            if _batch_axes.are_independent(run, arrays, axes, fixed_rows):
                return axes
        except ValueError:  # The network takes no such shapes.
            continue
        are_mixed = True
    if are_mixed:
        text_file.tell(
            path,
            "the calibration samples are shuffled along an axis whose rows influence each other in "
            "the model, so it may not be a batch axis. If it is a time axis, the calibration and "
            "the reported divergence are wrong. In that case, stack the complete inputs of several "
            "model calls along a new leading axis.",
        )
    return candidates[0]


def _cut_rows(
    arrays: dict[str, np.ndarray], axes: Mapping[str, int], inputs: Sequence[Input]
) -> list[dict[str, np.ndarray]]:
    fixed_rows = _batching.find_fixed_rows(inputs, axes)
    are_rows_of_tokens = _batching.has_open_lengths(inputs) and not any(axes.values())
    lengths = _batching.find_lengths(arrays) if are_rows_of_tokens else None
    if lengths is not None:
        return _batching.cut_without_padding(arrays, lengths, fixed_rows)
    return _batching.cut_evenly(arrays, axes, fixed_rows)[:_MOST_ROWS]


def _find_call_axes(inputs: Sequence[Input], shapes: Shapes) -> dict[str, int]:
    """Finds the arrays that differ from call to call; these lie on their first axis."""
    return {x.name: 0 for x in inputs if len(shapes[x.name]) > len(x.shape or ())}
