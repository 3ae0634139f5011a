"""Convolutions and pooling, of arrays [batch, channels, ...]."""

import math
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ... import depthwise
from .layers import per_channel
from .signature import Array, Operator

AutoPad = Literal["NOTSET", "VALID", "SAME_UPPER", "SAME_LOWER"]
Sizes = tuple[int, ...]


class _Window(NamedTuple):
    """How a window moves along one axis."""

    size: int
    stride: int
    dilation: int
    front: int  # padding
    back: int

    @property
    def reach(self) -> int:
        return (self.size - 1) * self.dilation + 1

    def padded_by(self, total: int, auto_pad: str) -> "_Window":
        """Pads by `total`; an odd element goes to the back for SAME_UPPER, else to the front."""
        front = total // 2 if auto_pad == "SAME_UPPER" else total - total // 2
        return self._replace(front=front, back=total - front)


def _describe(sizes: Sizes, strides: Sizes, dilations: Sizes, pads: Sizes) -> list[_Window]:
    """Returns the windows of a node's attributes, of which all but the first may be empty."""
    ones, pads = (1,) * len(sizes), pads or (0,) * 2 * len(sizes)
    columns = sizes, strides or ones, dilations or ones, pads[: len(sizes)], pads[len(sizes) :]
    return [_Window(*fields) for fields in zip(*columns, strict=True)]


def _pad_automatically(
    windows: list[_Window], x: Array, auto_pad: str, most_left_over: int = 1
) -> list[_Window]:
    """Pads for SAME. A long stride needs no padding, and may leave the last elements over.

    If more than `most_left_over` are, ONNX Runtime moves the windows, and TensorFlow does not.
    """
    if not auto_pad.startswith("SAME"):
        return windows
    padded = []
    for window, n in zip(windows, x.shape[2:], strict=True):
        # SAME has ceil(n / stride) windows; this is how far the last reaches beyond the input.
        total = (n - 1) // window.stride * window.stride + window.reach - n
        if total < -most_left_over:
            raise ValueError(
                f"runtimes disagree on {auto_pad} with a stride of {window.stride} for a window "
                f"of {window.reach}; export it with explicit `pads`"
            )
        padded.append(window.padded_by(max(total, 0), auto_pad))
    return padded


def _convolve(
    xp: Any,
    x: Array,
    kernel: Array,
    bias: Array = None,
    *,
    auto_pad: AutoPad = "NOTSET",
    dilations: Sizes = (),
    group: int = 1,
    kernel_shape: Sizes = (),
    pads: Sizes = (),
    strides: Sizes = (),
) -> Array:
    windows = _describe(kernel.shape[2:], strides, dilations, pads)
    windows = _pad_automatically(windows, x, auto_pad, most_left_over=2)
    y = depthwise.convolve(
        x,
        kernel,
        window_strides=[window.stride for window in windows],
        padding=[(window.front, window.back) for window in windows],
        rhs_dilation=[window.dilation for window in windows],
        feature_group_count=group,
    )
    return y if bias is None else y + per_channel(bias, y.ndim)


def _convolve_transposed(
    xp: Any,
    x: Array,
    kernel: Array,
    bias: Array = None,
    *,
    auto_pad: Literal["NOTSET", "VALID"] = "NOTSET",
    dilations: Sizes = (),
    group: int = 1,
    kernel_shape: Sizes = (),
    output_padding: Sizes = (),
    pads: Sizes = (),
    strides: Sizes = (),
) -> Array:
    windows = _describe(kernel.shape[2:], strides, dilations, pads)
    extras = output_padding or (0,) * len(windows)
    # [in, out / groups, ...] becomes the mirrored [out, in / groups, ...].
    grouped = kernel.reshape(group, -1, *kernel.shape[1:]).swapaxes(1, 2)
    mirrored = jnp.flip(grouped.reshape(-1, *grouped.shape[2:]), range(2, kernel.ndim))
    # The strides spread the input, and the node's `pads` cut off from a full convolution.
    y = depthwise.convolve(
        x,
        mirrored,
        window_strides=[1] * len(windows),
        padding=[
            (window.reach - 1 - window.front, window.reach - 1 - window.back + extra)
            for window, extra in zip(windows, extras, strict=True)
        ],
        lhs_dilation=[window.stride for window in windows],
        rhs_dilation=[window.dilation for window in windows],
        feature_group_count=group,
    )
    return y if bias is None else y + per_channel(bias, y.ndim)


def _round_up(windows: list[_Window], x: Array) -> list[_Window]:
    """Pads for a last window that reaches beyond the end, unless it would begin in the padding."""
    longer = []
    for window, n in zip(windows, x.shape[2:], strict=True):
        last = math.ceil((n + window.front + window.back - window.reach) / window.stride)
        if last * window.stride >= n + window.front:
            last -= 1
        longer.append(window._replace(back=last * window.stride + window.reach - n - window.front))
    return longer


def _reduce(x: Array, windows: list[_Window], neutral: Any, combine: Any) -> Array:
    """Combines the elements of each window, along one axis after the other.

    With channels last, as the convolutions around it have them, nothing is transposed in memory.
    XLA's CPU then takes a quarter of the time that it needs for all axes at once.
    """
    x = jnp.moveaxis(x, 1, -1)
    for axis, window in enumerate(windows, start=1):
        of_axes = [window if i == axis else _Window(1, 1, 1, 0, 0) for i in range(x.ndim)]
        sizes, strides, dilations, fronts, backs = zip(*of_axes, strict=True)
        start, padding = np.array(neutral, x.dtype), list(zip(fronts, backs, strict=True))
        x = jax.lax.reduce_window(
            x, start, combine, sizes, strides, padding, window_dilation=dilations
        )
    return jnp.moveaxis(x, -1, 1)


def _max_pool(
    xp: Any,
    x: Array,
    *,
    kernel_shape: Sizes,
    auto_pad: AutoPad = "NOTSET",
    ceil_mode: int = 0,
    dilations: Sizes = (),
    pads: Sizes = (),
    storage_order: int = 0,
    strides: Sizes = (),
) -> Array:
    windows = _pad_automatically(_describe(kernel_shape, strides, dilations, pads), x, auto_pad)
    least = jnp.iinfo(x.dtype).min if jnp.issubdtype(x.dtype, jnp.integer) else -math.inf
    return _reduce(x, _round_up(windows, x) if ceil_mode else windows, least, jax.lax.max)


def _average_pool(
    xp: Any,
    x: Array,
    *,
    kernel_shape: Sizes,
    auto_pad: AutoPad = "NOTSET",
    ceil_mode: int = 0,
    count_include_pad: int = 0,
    dilations: Sizes = (),
    pads: Sizes = (),
    strides: Sizes = (),
) -> Array:
    given = _pad_automatically(_describe(kernel_shape, strides, dilations, pads), x, auto_pad)
    windows = _round_up(given, x) if ceil_mode else given
    sums = _reduce(x, windows, 0, jax.lax.add)
    # The number of elements in each window is the outer product of those on each axis.
    on_axes = []
    for window, stated, n, number in zip(windows, given, x.shape[2:], sums.shape[2:], strict=True):
        # Padding may count, but never what rounding up has added.
        first, end = (-stated.front, n + stated.back) if count_include_pad else (0, n)
        on_axes.append(_count_taps(window, number, first, end))
    counts = math.prod(np.ix_(*on_axes))
    return sums / np.asarray(counts, x.dtype)


def _count_taps(window: _Window, number: int, first: int, end: int) -> list[int]:
    """Counts, for each of `number` windows on an axis, its elements in ``[first, end)``."""
    starts = [window.stride * index - window.front for index in range(number)]
    offsets = [window.dilation * tap for tap in range(window.size)]
    return [sum(first <= start + offset < end for offset in offsets) for start in starts]


OPERATORS: dict[str, Operator] = {
    "AveragePool": _average_pool,
    "Conv": _convolve,
    "ConvTranspose": _convolve_transposed,
    "GlobalAveragePool": lambda xp, x: x.mean(tuple(range(2, x.ndim)), keepdims=True),
    "GlobalMaxPool": lambda xp, x: x.max(tuple(range(2, x.ndim)), keepdims=True),
    "MaxPool": _max_pool,
}
